"""Every way in which a request can end frees its slot in a real LiteLLM proxy, and only once the upstream's has ended."""

from __future__ import annotations

import json
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import httpx
import pytest

from fleet import Proxy, Stub, config, deployment
from machine import free_ports, starting, until

MESSAGES = [{"role": "user", "content": "Say something."}]
CHAT = ("/v1/chat/completions", {"model": "gpt", "messages": MESSAGES})
ENDPOINTS = {
    "chat": CHAT,
    "completions": ("/v1/completions", {"model": "text", "prompt": "Say something."}),
    "responses": ("/v1/responses", {"model": "gpt", "input": "Say something."}),
    "messages": ("/v1/messages", {"model": "claude", "messages": MESSAGES, "max_tokens": 50}),
    "messages to OpenAI": ("/v1/messages", {"model": "gpt", "messages": MESSAGES, "max_tokens": 50}),
    "chat to Anthropic": ("/v1/chat/completions", {"model": "claude", "messages": MESSAGES}),
}
each_endpoint = pytest.mark.parametrize(("path", "body"), ENDPOINTS.values(), ids=ENDPOINTS)

AUTH = """
from litellm.proxy._types import UserAPIKeyAuth

async def check(request, api_key):
    return UserAPIKeyAuth(api_key=api_key, max_parallel_requests=1 if api_key == "sk-one" else None)
"""

# Calls another model while an attempt is open, as a semantic cache or a guardrail does, or delays the end of an attempt.
NESTED = """
import asyncio
from litellm.integrations.custom_logger import CustomLogger

class Nested(CustomLogger):
    async def async_pre_call_deployment_hook(self, kwargs, call_type):
        from litellm.proxy.proxy_server import llm_router

        if kwargs.get("user") == "nested":
            await llm_router.acompletion(model="free", messages=[{"role": "user", "content": "Is this allowed?"}])

    async def async_post_call_success_deployment_hook(self, request_data, response, call_type):
        await asyncio.sleep(0.1 if request_data.get("user") == "slow" else 0)

handler = Nested()
"""


class Pod:
    def __init__(self, version):
        self.stub, self.client = Stub(), httpx.Client(trust_env=False, timeout=60.0)
        self.admin, nowhere = free_ports(2)
        base = self.stub.base

        def one(number, base=base, wait=0, **params):
            params = {"model": number, "max_parallel_requests": 1, **params}
            return deployment(base, number=number, about={"quotum": {"wait": wait}}, **params)

        written = config(
            one("gpt"),
            one("text", name="text-completion-openai/stub"),
            one("claude", base.removesuffix("/v1"), name="anthropic/claude-stub"),
            one("patient", wait=60),
            one("dead", f"http://127.0.0.1:{nowhere}/v1"),
            one("backed"),
            *(one(number, model="busy", wait=60) for number in ["east", "west"]),
            deployment(base, number="free", model="free"),
            router={
                "num_retries": 0,
                "allowed_fails": 1_000,
                "fallbacks": [{"dead": ["gpt"]}, {"backed": ["free"]}],
                "routing_groups": [{"group_name": "group", "models": ["busy"], "routing_strategy": "least-busy"}],
            },
            callbacks=["quotum.litellm.handler", "nested.handler"],
            cache=True,
            cache_params={"type": "local", "mode": "default_off"},
        )
        written["general_settings"]["custom_auth"] = "auth.check"
        environment = {"QUOTUM_ADMIN_LISTEN": f"127.0.0.1:{self.admin}", "QUOTUM_PARALLEL": "fleet"}
        self.proxy = Proxy(written, environment, modules={"auth": AUTH, "nested": NESTED}, version=version)

    def count(self, field):
        status = self.client.get(f"http://127.0.0.1:{self.admin}/status").json()
        limits = [limit["slots"] for limit in status["limits"] if "slots" in limit] + status.get("caller_slots", [])
        return sum(limit[field] for limit in limits)

    def upstream(self):
        """Returns how many requests are open at the upstream."""
        return self.client.get(f"http://{self.stub.address}/_open").json()["open"]

    def post(self, path, body, key="sk-many", **stub):
        return self.client.post(self.proxy.url + path, json=body, headers=headers(key, stub))

    @contextmanager
    def connected(self, path, body, key="sk-many", **stub):
        """Sends a request, and disconnects at the end of the block."""
        text = json.dumps(body)
        fields = {**headers(key, stub), "host": "localhost", "content-type": "application/json", "content-length": len(text)}
        head = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
        with socket.create_connection(("127.0.0.1", self.proxy.port), timeout=60.0) as connection:
            connection.sendall(f"POST {path} HTTP/1.1\r\n{head}\r\n{text}".encode())
            yield connection

    @contextmanager
    def occupied(self, model, key="sk-many"):
        with self.connected(CHAT[0], {**CHAT[1], "model": model, "stream": True}, key, fault="stall") as connection:
            assert b" 200 " in connection.recv(4_096)
            yield

    def until_free(self):
        """Waits until no slot is held, and checks that the upstream's request has ended by then."""
        until(lambda: self.count("in_flight") == 0, what="the release")
        # The stub may take a moment to notice a closed connection, but not as long as the responses in these tests.
        until(lambda: self.upstream() == 0, 0.5, "the end of the upstream's request")

    def close(self):
        self.proxy.close()
        self.stub.close()
        self.client.close()


def headers(key, stub):
    return {"authorization": f"Bearer {key}", **{f"x-stub-{name.replace('_', '-')}": str(it) for name, it in stub.items()}}


@pytest.fixture(scope="module")
def running(version):
    with starting():
        pod = Pod(version)
        try:
            pod.proxy.wait()
        except BaseException:
            pod.close()
            raise
    with closing(pod):
        yield pod
        assert "is not as quotum knows it" not in pod.proxy.log.read_text()


@pytest.fixture
def pod(running):
    yield running
    running.until_free()


@each_endpoint
def test_a_sequential_caller_needs_one_slot(pod, path, body):
    for _ in range(3):
        assert pod.post(path, body, "sk-one").status_code == 200
        # Like an SDK, this sends its next request as soon as it has read a stream's last event.
        with pod.connected(path, {**body, "stream": True}, "sk-one") as connection:
            text = b""
            while not any(last in text for last in (b"[DONE]", b"message_stop", b"response.completed")):
                text += connection.recv(65_536)
                assert text.startswith(b"HTTP/1.1 200"), text
            assert pod.count("in_flight") == 0
            assert pod.post(path, body, "sk-one").status_code == 200


@each_endpoint
@pytest.mark.parametrize("fault", ["400", "500", "cut", "error-event"])
def test_an_error_frees_the_slots(pod, path, body, fault):
    for stream in [True] if fault in ("cut", "error-event") else [False, True]:
        try:
            response = pod.post(path, {**body, "stream": stream}, "sk-one", fault=fault)
        except httpx.RemoteProtocolError:
            pod.until_free()
        else:
            assert response.status_code != 429, response.text
            assert pod.count("in_flight") == 0


@each_endpoint
@pytest.mark.parametrize("when", ["before the response", "in the stream", "without a stream"])
def test_after_a_disconnect_the_slots_are_held_until_the_upstream_request_ends(pod, path, body, when):
    slow = {"body_ms": 3_000} if when == "in the stream" else {"first_byte_ms": 1_000, "body_ms": 2_000}
    with pod.connected(path, {**body, "stream": when != "without a stream"}, "sk-one", **slow) as connection:
        until(lambda: pod.upstream() == 1, what="the upstream's request")
        if when == "in the stream":
            assert b" 200 " in connection.recv(4_096)
        assert pod.count("in_flight") == 2
    pod.until_free()


def test_a_timeout_frees_the_slots(pod):
    assert pod.post(CHAT[0], {**CHAT[1], "timeout": 0.2}, "sk-one", fault="hang").status_code == 408
    assert pod.count("in_flight") == 0


def test_a_cache_hit_and_an_unlogged_stream_free_the_slots(pod):
    for more in [{"cache": {"use-cache": True}}, {"no-log": True}]:
        for stream in [False, False, True, True]:
            assert pod.post(CHAT[0], {**CHAT[1], **more, "stream": stream}, "sk-one").status_code == 200
            assert pod.count("in_flight") == 0


@pytest.mark.parametrize("stream", [False, True])
def test_retries_and_fallbacks_reuse_the_slots(pod, stream):
    before = len(pod.stub.ledger())
    assert pod.post(CHAT[0], {**CHAT[1], "num_retries": 1, "stream": stream}, "sk-one", fault="500").status_code == 500
    assert len(pod.stub.ledger()) == before + 2
    with pod.occupied("dead", "sk-one"):
        # The key's slot and the fallback's.
        assert pod.count("in_flight") == 2


def test_a_call_inside_an_attempt_leaves_its_slot_alone(pod):
    with pod.connected(CHAT[0], {**CHAT[1], "user": "nested", "stream": True}, fault="stall") as connection:
        assert b" 200 " in connection.recv(4_096)
        assert pod.count("in_flight") == 1


def test_a_full_deployment_rejects_or_falls_back(pod):
    with pod.occupied("gpt"), pod.occupied("backed"):
        rejected = pod.post(*CHAT)
        assert (rejected.status_code, rejected.headers["retry-after"]) == (429, "1")
        assert rejected.headers["x-quotum-limit"] == "parallel_requests=1;deployment=gpt"
        assert pod.post(CHAT[0], {**CHAT[1], "model": "backed"}).headers["x-litellm-model-id"] == "free"


def test_a_key_at_its_limit_is_rejected(pod):
    with pod.occupied("free", "sk-one"):
        assert pod.count("in_flight") == 1
        assert pod.post(*CHAT, "sk-one").status_code == 429
        assert pod.post(*CHAT).status_code == 200


@pytest.mark.parametrize("stream", [False, True])
def test_a_client_that_disconnects_leaves_the_queue(pod, stream):
    with pod.occupied("patient"):
        before = len(pod.stub.ledger())
        with pod.connected(CHAT[0], {**CHAT[1], "model": "patient", "stream": stream}, "sk-one"):
            until(lambda: pod.count("waiting") == 1, what="the queue")
        until(lambda: (pod.count("waiting"), pod.count("in_flight")) == (0, 1), what="an empty queue")
    pod.until_free()
    assert len(pod.stub.ledger()) == before


@pytest.mark.parametrize(("model", "slots"), [("patient", 1), ("busy", 2)])
def test_litellms_own_count_rejects_no_queued_request(pod, model, slots):
    before = len(pod.stub.ledger())

    def ask(number):
        return pod.post(CHAT[0], {**CHAT[1], "model": model, "user": "slow", "stream": number % 2 == 0}, first_byte_ms=20)

    with ThreadPoolExecutor(12) as pool:
        assert [response.text for response in pool.map(ask, range(24)) if response.status_code != 200] == []
    assert most_open(pod.stub.ledger()[before:]) == slots


def most_open(records):
    starts = [(record["arrived_unix_ms"] + 1, 1) for record in records]
    ends = [(record["arrived_unix_ms"] + record["service_us"] / 1_000, -1) for record in records]
    changes = [change for _, change in sorted(starts + ends)]
    return max(sum(changes[:number]) for number in range(len(changes)))
