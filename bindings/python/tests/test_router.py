"""The callback with a real `litellm.Router` and no server: nested calls, synchronous methods and changing models."""

from __future__ import annotations

import asyncio
import contextvars
import json
import os
import re
import subprocess
import sys
import textwrap
import uuid
from pathlib import Path

import pytest

os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"

import litellm
from litellm.integrations.custom_logger import CustomLogger
from litellm.types.router import Deployment

import quotum.litellm
from machine import free_ports, in_a_window_with, until
from mock_upstream import MockUpstream, Response, completion

CHAT = {"messages": [{"role": "user", "content": "Hello."}], "max_tokens": 500}


class Program:
    """A callback, a router, and an upstream whose chats use 110 tokens and whose embeddings use 7."""

    def __init__(self):
        self.callback, self.upstream, self.received = quotum.litellm.Callback(), MockUpstream(self.respond), []

    def respond(self, request):
        self.received.append(account := request.path.split("/")[1])
        if account == "broken":
            return Response({"error": {"message": "No."}}, 400)
        if request.path.endswith("/embeddings"):
            vectors = [{"object": "embedding", "index": 0, "embedding": [0.5]}]
            return Response({"object": "list", "model": "e", "data": vectors, "usage": {"prompt_tokens": 7, "total_tokens": 7}})
        whole = completion(10, 100)
        if not request.json().get("stream"):
            return Response(whole)
        text = {"index": 0, "delta": {"content": "ok"}, "finish_reason": "stop"}
        events = "".join(f"data: {json.dumps(whole | it)}\n\n" for it in ({"choices": [text], "usage": None}, {"choices": []}))
        return Response(f"{events}data: [DONE]\n\n".encode(), headers={"content-type": "text/event-stream"})

    def entry(self, number, name=None, terms=None, **params):
        params = {"model": "openai/gpt-4o", "api_base": f"{self.upstream.origin}/{number}", "api_key": "none", **params}
        about = {"id": number, "quotum": {"wait": 0.02, **(terms or {})}}
        return {"model_name": name or number, "litellm_params": params, "model_info": about}

    def route(self, *entries, **settings):
        self.router = litellm.Router(model_list=list(entries), num_retries=0, **settings)
        return self.router

    def used(self):
        return {limit["limit_id"]: limit["quotas"][0]["used"] for limit in json.loads(self.callback.pod.status())["limits"]}


@pytest.fixture
def program(monkeypatch):
    monkeypatch.setenv("QUOTUM_NODE", uuid.uuid4().hex)
    for name in ("input", "success", "failure", "_async_success", "_async_failure"):
        monkeypatch.setattr(litellm, f"{name}_callback", [])
    program = Program()
    monkeypatch.setattr(litellm, "callbacks", [program.callback])
    in_a_window_with(20.0, 86_400.0)
    with program.upstream:
        yield program
    program.callback.pod.leave()


class BeforeSending(CustomLogger):
    """Runs one of these functions inside each call, where a semantic cache looks up its embedding."""

    def __init__(self, *inner):
        super().__init__()
        self.inner = list(inner)

    async def async_pre_call_deployment_hook(self, kwargs, call_type):
        if self.inner:
            await self.inner.pop(0)(kwargs)


@pytest.mark.parametrize(
    ("inner", "expected"),
    [
        ("another model", {"judge": 110}),
        ("the same model", {"chat": 220}),
        ("the same trace", {"chat": 220}),
        ("no router", {}),
        ("an embedding", {"embedder": 7}),
        ("a failure", {}),
        ("five at once", {"judge": 550}),
        ("forty in turn", {"judge": 4_400}),
        ("a synchronous one", {"judge": 110}),
    ],
)
@pytest.mark.parametrize("streams", [False, True])
def test_a_call_inside_a_call_is_charged_to_its_own_deployment(program, inner, expected, streams):
    embedder = program.entry("embedder", model="openai/text-embedding-3-small", tpd=100)
    router = program.route(embedder, *(program.entry(name, tpd=100_000) for name in ("chat", "judge", "broken")))

    async def in_turn(_):
        for _ in range(40):
            await router.acompletion("judge", **CHAT)

    calls = {
        "another model": lambda _: router.acompletion("judge", **CHAT),
        "the same model": lambda _: router.acompletion("chat", **CHAT),
        "the same trace": lambda outer: router.acompletion("chat", **CHAT, litellm_trace_id=outer["litellm_trace_id"]),
        "no router": lambda _: litellm.acompletion(**program.entry("free")["litellm_params"], **CHAT),
        "an embedding": lambda outer: router.aembedding("embedder", "Hello.", metadata=dict(outer["metadata"])),
        "a failure": lambda _: asyncio.gather(router.acompletion("broken", **CHAT), return_exceptions=True),
        "five at once": lambda _: asyncio.gather(*(router.acompletion("judge", **CHAT) for _ in range(5))),
        "forty in turn": in_turn,
        "a synchronous one": lambda _: asyncio.sleep(0, router.completion("judge", **CHAT)),
    }
    litellm.callbacks.append(BeforeSending(calls[inner]))

    async def main():
        response = await router.acompletion("chat", **CHAT, stream=streams)
        if streams:
            [_ async for _ in response]
        used = {"chat": 110, "judge": 0, "embedder": 0, "broken": 0, **expected}
        await asyncio.to_thread(until, lambda: program.used() == used, 10.0, f"{used} instead of {program.used()}")

    asyncio.run(main())


def test_each_round_of_an_agent_loop_is_charged(program):
    entry = program.entry("chat", tpd=100_000)
    program.route(entry)
    hooks, kwargs = program.callback, {**CHAT, "model": "chat", "model_info": entry["model_info"], "litellm_call_id": "one"}

    async def main():
        await hooks.async_pre_call_hook(None, None, kwargs, "acompletion")
        for _ in range(3):
            await hooks.async_pre_call_deployment_hook(kwargs, "acompletion")
            hooks.log_pre_api_call("chat", [], kwargs)
            await hooks.async_post_call_success_deployment_hook(kwargs, completion(10, 100), "acompletion")

    asyncio.run(main())
    assert program.used() == {"chat": 330}


@pytest.mark.parametrize(
    ("logged", "charged"),
    [({}, 330), ({"cache_hit": True}, 0), ({"call_type": "aget_responses"}, 0), ({"call_type": "aretrieve_batch"}, 0)],
)
def test_usage_without_a_reservation_is_charged_once_even_beyond_the_limit(program, caplog, logged, charged):
    program.route(program.entry("chat", tpd=150))
    program.callback._poll(False)
    assert program.used() == {"chat": 0}
    for _ in range(3):
        event = {"standard_logging_object": {"model_id": "chat", "call_type": "anew", **completion(10, 100)["usage"], **logged}}
        asyncio.run(program.callback.async_log_success_event(event, None, None, None))
        program.callback.log_success_event(event, None, None, None)
    assert program.used() == {"chat": charged}
    assert ("without a limit check" in caplog.text) is bool(charged)


def send(router, how, model="chat"):
    async def in_a_loop():
        return router.completion(model, **CHAT)

    return {
        "completion": lambda: router.completion(model, **CHAT),
        "in an event loop": lambda: asyncio.run(in_a_loop()),
        "acompletion": lambda: asyncio.run(router.acompletion(model, **CHAT)),
        "stream": lambda: list(router.completion(model, **CHAT, stream=True)),
        "embedding": lambda: router.embedding(model, "Hello."),
    }[how]()


@pytest.mark.parametrize("how", ["completion", "in an event loop", "acompletion", "stream", "embedding"])
def test_all_deployments_of_a_model_are_used_up_and_no_more(program, how, caplog):
    router = program.route(program.entry("east", "chat", rpd=1), program.entry("west", "chat", rpd=5))
    for _ in range(6):
        send(router, how)
    for model in ("chat", "chat", "east"):
        with pytest.raises(litellm.RateLimitError, match="quotum"):
            send(router, how, model)
    assert sorted(program.received) == ["east"] + ["west"] * 5
    assert "without a limit check" not in caplog.text


@pytest.mark.parametrize("how", ["completion", "stream"])
def test_a_synchronous_call_is_settled_and_releases_its_slot(program, how):
    terms = {"max_parallel_requests": 1, "wait": 10}
    entries = [program.entry(name, terms=terms, tpd=10_000) for name in ("chat", "broken")]
    router = program.route(*entries, fallbacks=[{"broken": ["chat"]}])
    send(router, how, "broken")
    for _ in range(3):
        send(router, how)
    until(lambda: program.used() == {"chat": 440, "broken": 0}, 10.0, str(program.used()))


def test_a_synchronous_call_falls_back_when_its_model_is_full(program):
    router = program.route(program.entry("chat", rpd=2), program.entry("spare", rpd=2), fallbacks=[{"chat": ["spare"]}])
    for _ in range(4):
        send(router, "completion")
    with pytest.raises(litellm.RateLimitError, match="quotum"):
        send(router, "completion")
    assert program.received == ["chat", "chat", "spare", "spare"]


def test_added_and_deleted_models_are_noticed_without_a_request(program):
    router, poll = program.route(), program.callback._poll
    assert not poll(False) and poll(True)
    assert program.used() == {}
    router.add_deployment(Deployment(**program.entry("chat", rpd=5)))
    poll(True)
    send(router, "completion")
    # LiteLLM reports a synchronous call's result from another thread.
    until(lambda: program.callback.pod.metrics().count("quotum_upstream_responses_total{"), 10.0, "the settlement")
    router.delete_deployment("chat")
    poll(True)
    assert program.used() == {"chat": 1}, "a model that is being replaced keeps its usage"
    poll(True), poll(True)
    assert program.used() == {}
    # The counters of past traffic stay, as in the proxy, so that the next scrape still sees them.
    left = {line.split("{")[0] for line in program.callback.pod.metrics().splitlines() if '"chat"' in line}
    assert left == {"quotum_tokens_total", "quotum_upstream_responses_total"}


def test_a_model_without_an_id_keeps_its_name_when_its_limit_changes(program):
    router, names = program.route(), []
    for limit in (5, 6):
        router.set_model_list([program.entry("chat", rpd=limit) | {"model_info": {}}])
        program.callback._poll(True)
        names.append(list(program.used()))
    assert names[0] == names[1]


@pytest.mark.parametrize("checks", [[], ["enforce_model_rate_limits"]])
def test_only_both_of_litellms_own_checks_cause_a_warning(program, caplog, checks):
    program.route(program.entry("chat", tpm=1_000), routing_strategy="usage-based-routing-v2", optional_pre_call_checks=checks)
    program.callback._poll(True)
    assert ("enforce_model_rate_limits" in caplog.text) is bool(checks)


def test_an_idle_program_joins_and_its_forks_share_the_limit(program, version):
    source = f"""
        import litellm, multiprocessing
        from machine import until
        router = litellm.Router(model_list=[{program.entry("chat", rpd=5)}], num_retries=0)
        from quotum.litellm import handler
        litellm.callbacks = [handler]
        until(lambda: handler.pod.seat == "owner")

        def send(_):
            try:
                router.completion("chat", **{CHAT})
            except litellm.RateLimitError:
                pass

        with multiprocessing.get_context("fork").Pool(2) as pool:
            pool.map(send, range(4))
        send(0), send(0)
    """
    address = f"127.0.0.1:{free_ports(1)[0]}"
    env = os.environ | {"QUOTUM_SEEDS": address, "QUOTUM_GOSSIP_LISTEN": address}
    command = [version / "bin/python", "-c", textwrap.dedent(source)]
    subprocess.run(command, env=env, cwd=os.path.dirname(__file__), check=True, timeout=120)
    assert len(program.received) == 5


def test_the_guides_example_runs(program):
    page = (Path(__file__).parents[3] / "docs/litellm-reference.md").read_text()
    [example] = re.findall(r"^```py\n(.*?)^```", page, re.M | re.S)
    settings = {
        "OPENAI_BASE_URL": f"{program.upstream.origin}/guide",
        "OPENAI_API_KEY": "test",
        "QUOTUM_NODE": uuid.uuid4().hex,
    }
    subprocess.run([sys.executable, "-c", example], check=True, env=os.environ | settings)
    assert program.received == ["guide"]


@pytest.mark.before_python(3, 12)  # Later versions collect no garbage inside ContextVar.set.
@pytest.mark.parametrize("correlates", [False, True])
def test_a_streams_finalizer_sets_context_variables_only_for_log_correlation(program, monkeypatch, correlates):
    """Python crashes if it runs such a finalizer while it sets another context variable."""
    monkeypatch.setattr(litellm, "request_correlation_in_logs", correlates)

    async def abandon():
        params = program.entry("chat")["litellm_params"]
        stream = await litellm.acompletion(**params, **CHAT, stream=True)
        context = contextvars.copy_context() if correlates else contextvars.Context()
        before = dict(context)
        context.run(stream.__del__)
        await stream.aclose()
        return dict(context) != before

    assert asyncio.run(abandon()) == correlates
