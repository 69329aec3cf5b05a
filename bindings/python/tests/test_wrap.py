"""`Limiter.wrap` with the real SDKs. What is charged is compared with the stub's own records."""

from __future__ import annotations

import asyncio
import gc
import gzip
import json
import os
import pickle
import re
import socket
import subprocess
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path

import anthropic
import httpx2
import openai
import pytest

from fleet import Stub
from machine import free_ports, in_a_window_with, until
from quotum import Denied, Limiter, Quota

MODEL = "gpt-4o"
MESSAGES = [{"role": "user", "content": "What is a token?"}]
CAP = 1_000
ASK = {"model": MODEL, "messages": MESSAGES, "max_tokens": CAP}


@pytest.fixture(scope="module")
def stub():
    stub = Stub()
    yield stub
    stub.close()


@pytest.fixture(autouse=True)
def own_node(monkeypatch):
    monkeypatch.setenv("QUOTUM_NODE", uuid.uuid4().hex)
    in_a_window_with(15.0, 600.0)


def new_limiter(tokens=100_000, **settings):
    return Limiter({MODEL: [Quota("tokens", tokens, 600.0), Quota("requests", 1_000, 600.0)]}, **settings)


@pytest.fixture(params=["alone", "owner", "worker"])
def limiter(request, tmp_path):
    with new_limiter() as first, new_limiter() as second:
        if request.param != "alone":
            first.join(state_dir=tmp_path)
            second.join(state_dir=tmp_path)
        yield second if request.param == "worker" else first


def charged(limiter):
    used = {standing.quota.unit: standing.used for standing in limiter.standings(MODEL)}
    return used["tokens"], used["requests"]


class Upstream:
    """Makes clients of the stub, and finds their requests in its records."""

    def __init__(self, stub):
        self.stub, self.id = stub, uuid.uuid4().hex

    def client(self, kind, fault=None, **settings):
        base = self.stub.base.removesuffix("/v1") if "Anthropic" in kind.__name__ else self.stub.base
        headers = {"x-stub-id": self.id, "x-stub-completion-tokens": "20", **({"x-stub-fault": fault} if fault else {})}
        return kind(**{"base_url": base, "api_key": "test", "default_headers": headers, "max_retries": 0, **settings})

    def records(self):
        return [record for record in self.stub.ledger() if record["id"] == self.id]

    def used(self):
        records = until(lambda: all(record["completion_tokens"] is not None for record in self.records()) and self.records())
        return sum(record["prompt_tokens"] + record["completion_tokens"] for record in records), len(records)


@pytest.fixture
def upstream(stub):
    return Upstream(stub)


def mocked(respond, kind=openai.OpenAI, **settings):
    http = httpx2.Client(transport=httpx2.MockTransport(respond))
    return kind(**{"base_url": "http://127.0.0.1/v1", "api_key": "test", "http_client": http, **settings})


USAGE = {"usage": {"prompt_tokens": 7, "completion_tokens": 5, "total_tokens": 12}}


def test_openai_is_charged_what_the_upstream_counted(limiter, upstream):
    client = limiter.wrap(upstream.client(openai.OpenAI))
    assert client.chat.completions.create(**ASK).usage.completion_tokens == 20
    # The usage chunk that quotum requested for itself is not passed to the caller.
    assert all(chunk.choices for chunk in client.chat.completions.create(**ASK, stream=True))
    *_, last = client.chat.completions.create(**ASK, stream=True, stream_options={"include_usage": True})
    assert last.usage.completion_tokens == 20
    client.completions.create(model=MODEL, prompt="Hello", max_tokens=CAP)
    client.responses.create(model=MODEL, input="Hello")
    assert list(client.responses.create(model=MODEL, input="Hello", stream=True))
    client.with_options(timeout=30.0).embeddings.create(model=MODEL, input="Hello")
    assert client.models.list().data
    assert charged(limiter) == upstream.used()
    assert charged(limiter)[1] == 7


def test_anthropic_is_charged_what_the_upstream_counted(limiter, upstream):
    client = limiter.wrap(upstream.client(anthropic.Anthropic))
    assert client.messages.create(**ASK).usage.output_tokens == 20
    with client.messages.stream(**ASK) as stream:
        assert stream.get_final_message().usage.output_tokens == 20
    client.beta.messages.create(**ASK)
    assert charged(limiter) == upstream.used()


def create(client):
    return client.messages.create if "Anthropic" in type(client).__name__ else client.chat.completions.create


@pytest.mark.parametrize("kind", [openai.AsyncOpenAI, anthropic.AsyncAnthropic])
def test_async_clients_are_charged_what_the_upstream_counted(limiter, upstream, kind):
    async def ask():
        async with limiter.wrap(upstream.client(kind)) as client:
            await asyncio.gather(*(create(client)(**ASK) for _ in range(3)))
            assert [chunk async for chunk in await create(client)(**ASK, stream=True)]
        assert client.is_closed()

    asyncio.run(ask())
    assert charged(limiter) == upstream.used()


@pytest.mark.parametrize("kind", [openai.OpenAI, anthropic.Anthropic])
@pytest.mark.parametrize("how", ["closed", "dropped"])
def test_an_abandoned_stream_is_charged_its_prompt_and_the_text_so_far(limiter, upstream, kind, how):
    stream = create(limiter.wrap(upstream.client(kind, "stall")))(**ASK, stream=True)
    next(stream)
    assert charged(limiter)[0] > CAP
    if how == "closed":
        stream.close()
    del stream
    gc.collect()
    assert upstream.records()[0]["prompt_tokens"] <= charged(limiter)[0] < CAP / 2


def test_a_first_burst_reserves_default_max_tokens_each_and_is_not_charged_for_that(limiter, upstream):
    client = limiter.wrap(upstream.client(openai.OpenAI, "stall"))
    streams = [create(client)(**{**ASK, "max_tokens": 8_192}, stream=True) for _ in range(5)]
    assert charged(limiter)[0] // 4_096 == 5
    for stream in streams:
        stream.close()
    assert charged(limiter)[0] < 1_000


def test_a_stream_that_is_dropped_unread_is_settled(limiter, upstream):
    client = limiter.wrap(upstream.client(openai.OpenAI, "stall"))
    create(client)(**ASK, stream=True)
    gc.collect()
    assert 0 < charged(limiter)[0] < CAP / 2


def test_a_request_that_is_cancelled_in_the_connection_pool_is_refunded(limiter, upstream):
    async def cancel():
        entered = []

        async def enter(request):
            entered.append(request)

        http = httpx2.AsyncClient(limits=httpx2.Limits(max_connections=1), event_hooks={"request": [enter]})
        async with limiter.wrap(upstream.client(openai.AsyncOpenAI, "hang", http_client=http)) as client:
            tasks = [asyncio.create_task(create(client)(**ASK)) for _ in range(3)]
            await asyncio.to_thread(until, lambda: len(entered) == 3 and upstream.records())
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    asyncio.run(cancel())
    assert charged(limiter)[1] == len(upstream.records()) == 1


def test_a_timeout_of_a_transport_without_events_stays_charged():
    def time_out(request):
        raise httpx2.ReadTimeout("", request=request)

    limiter = new_limiter()
    with pytest.raises(openai.APITimeoutError):
        create(limiter.wrap(mocked(time_out, max_retries=0)))(**ASK)
    assert charged(limiter)[0] > CAP


def test_the_default_class_can_be_named(upstream):
    limiter = new_limiter(classes={"prod": 9})
    create(limiter.wrap(upstream.client(openai.OpenAI), priority="default"))(**ASK)
    assert charged(limiter) == upstream.used()


def test_a_cancelled_stream_is_settled(limiter, upstream):
    async def cancel():
        async with limiter.wrap(upstream.client(openai.AsyncOpenAI, "stall")) as client:
            stream = await client.chat.completions.create(**ASK, stream=True)
            started = asyncio.Event()

            async def read():
                async for _ in stream:
                    started.set()

            task = asyncio.create_task(read())
            await started.wait()
            task.cancel()
            await asyncio.wait([task])
            assert 0 < charged(limiter)[0] < CAP / 2

    asyncio.run(cancel())


@pytest.mark.parametrize(
    ("fault", "stream", "error", "tokens"),
    [
        ("400", False, openai.BadRequestError, range(1)),
        ("429", False, openai.RateLimitError, range(1)),
        ("500", False, openai.InternalServerError, range(1, 100)),
        ("500", True, openai.InternalServerError, range(1, 100)),
        ("error-event", True, openai.APIError, range(1, 500)),
        ("cut", True, (openai.APIError, httpx2.TransportError), range(1, 500)),
        # The provider may go on to generate all of it.
        ("hang", False, openai.APITimeoutError, range(CAP, CAP + 100)),
    ],
)
def test_a_failure_is_charged_what_the_upstream_may_have_used(limiter, upstream, fault, stream, error, tokens):
    client = limiter.wrap(
        upstream.client(openai.OpenAI, fault, timeout=httpx2.Timeout(30, read=0.1 if fault == "hang" else 30))
    )
    with pytest.raises(error):
        list(client.chat.completions.create(**ASK, stream=stream))
    assert charged(limiter)[0] in tokens and charged(limiter)[1] == 1


def test_a_request_that_could_not_connect_is_refunded(limiter, upstream):
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        client = upstream.client(openai.OpenAI, base_url=f"http://127.0.0.1:{deaf.getsockname()[1]}/v1")
        with pytest.raises(openai.APIConnectionError):
            limiter.wrap(client).chat.completions.create(**ASK)
    assert charged(limiter) == (0, 0)


@pytest.mark.parametrize("kind", [openai.OpenAI, anthropic.Anthropic])
def test_each_retry_of_the_sdk_needs_a_reservation(kind):
    limiter, seen = Limiter({MODEL: Quota("requests", 2, 600.0)}), []

    def fail(request):
        seen.append(request)
        return httpx2.Response(503, headers={"retry-after-ms": "1"})

    with pytest.raises(Denied):
        create(limiter.wrap(mocked(fail, kind, max_retries=5)))(**ASK)
    assert len(seen) == 2


@pytest.mark.parametrize("kind", [openai.OpenAI, openai.AsyncOpenAI, anthropic.Anthropic, anthropic.AsyncAnthropic])
def test_a_rejection_is_raised_without_a_retry(limiter, upstream, kind, monkeypatch):
    monkeypatch.setattr(kind, "_sleep_for_retry", lambda *_, **__: pytest.fail("it was retried"))
    limiter.acquire(MODEL, 99_990)
    client = limiter.wrap(upstream.client(kind, max_retries=5))
    with pytest.raises(Denied, match="too little left") as raised:
        asyncio.run(create(client)(**ASK))
    denied = raised.value
    assert isinstance(denied, (anthropic if "Anthropic" in kind.__name__ else openai).RateLimitError)
    assert (denied.deployment, denied.reason, denied.status_code) == (MODEL, "exhausted", 429) and denied.retry_after > 0
    assert pickle.loads(pickle.dumps(denied)).retry_after == denied.retry_after
    assert upstream.records() == []


@pytest.mark.parametrize("kind", [openai.OpenAI, anthropic.Anthropic])
def test_a_model_without_limits_is_not_sent_unless_a_deployment_is_named(upstream, kind):
    limiter, client = new_limiter(), upstream.client(kind)
    with pytest.raises(KeyError, match='no deployment "other"'):
        create(limiter.wrap(client))(**{**ASK, "model": "other"})
    create(limiter.wrap(client, MODEL))(**{**ASK, "model": "other"})
    assert charged(limiter) == upstream.used()


def test_the_client_keeps_its_type_and_settings_and_the_original_is_unchanged(upstream):
    limiter, seen = new_limiter(), []
    # The stub acts as a forward proxy, so the request arrives only if the setting is kept.
    http = httpx2.Client(proxy=f"http://{upstream.stub.address}", event_hooks={"request": [seen.append]}, headers={"x-a": "b"})
    original = upstream.client(openai.OpenAI, base_url="http://provider.invalid/v1", http_client=http, timeout=17.0)
    client = limiter.wrap(original)
    assert type(client) is openai.OpenAI
    assert list(client.chat.completions.create(**ASK, stream=True))
    assert client.chat.completions.with_raw_response.create(**ASK).elapsed
    assert [(request.extensions["timeout"]["read"], request.headers["x-a"]) for request in seen] == [(17.0, "b")] * 2
    del client
    gc.collect()
    original.chat.completions.create(**ASK)
    assert charged(limiter)[1] == 2


def test_a_compressed_response_is_read():
    limiter = new_limiter()
    body = gzip.compress(json.dumps(USAGE).encode())
    headers = {"content-encoding": "gzip", "content-type": "application/json"}
    client = limiter.wrap(mocked(lambda _: httpx2.Response(200, headers=headers, content=iter([body]))))
    assert client.chat.completions.create(**ASK).usage.total_tokens == 12
    assert charged(limiter) == (12, 1)


def test_other_hosts_and_endpoints_are_metered():
    limiter = new_limiter()
    http = httpx2.Client(transport=httpx2.MockTransport(lambda _: httpx2.Response(200, json=USAGE)))
    azure = openai.AzureOpenAI(azure_endpoint="http://127.0.0.1", api_key="test", api_version="1", http_client=http)
    limiter.wrap(azure).chat.completions.create(**ASK)
    limiter.wrap(azure).audio.transcriptions.create(model=MODEL, file=b"sound")
    local = {"base_url": "http://127.0.0.1", "http_client": http}
    limiter.wrap(anthropic.AnthropicBedrock(api_key="test", aws_region="a", **local)).messages.create(**ASK)
    vertex = limiter.wrap(anthropic.AnthropicVertex(access_token="test", region="a", project_id="b", **local))
    vertex.messages.create(**ASK)
    assert charged(limiter) == (48, 4)
    vertex.messages.count_tokens(model=MODEL, messages=MESSAGES)
    limiter.wrap(azure).files.create(file=b"text", purpose="batch")
    assert charged(limiter) == (48, 4)


def test_stream_options_can_be_left_out():
    bodies = []
    client = mocked(lambda request: bodies.append(json.loads(request.content)) or httpx2.Response(200, text="data: [DONE]\n\n"))
    for stream_options in (True, False):
        list(new_limiter().wrap(client, stream_options=stream_options).chat.completions.create(**ASK, stream=True))
    assert [body.get("stream_options") for body in bodies] == [{"include_usage": True}, None]


def test_with_a_wait_a_burst_is_served_as_responses_end(upstream):
    with new_limiter(30_000, wait=20.0) as limiter:
        limiter.join()
        client = limiter.wrap(upstream.client(openai.OpenAI))
        # 40 reservations of more than 1,000 tokens do not fit at once.
        with ThreadPoolExecutor(40) as pool:
            slow = {"x-stub-first-byte-ms": "1000"}
            list(pool.map(lambda _: client.chat.completions.create(**ASK, extra_headers=slow), range(40)))
        assert charged(limiter) == upstream.used()


class Clock:
    """A fake clock for the wrapper. A request hook advances it to simulate waiting for a connection."""

    ahead = 0.0

    def time(self):
        return time.time() + self.ahead


@pytest.mark.parametrize("kind", [openai.OpenAI, anthropic.AsyncAnthropic])
@pytest.mark.parametrize("delay", [0.0, 600.0])
def test_a_request_that_is_delayed_past_its_window_is_reserved_again(limiter, upstream, kind, delay, monkeypatch):
    clock, is_async = Clock(), "Async" in kind.__name__
    monkeypatch.setattr("quotum._wrap.time", clock)
    # Only a second reservation notices that the limit was overdrawn meanwhile.
    overdraws = []

    def wait(_):
        clock.ahead = delay
        for permit in overdraws:
            permit.settle(200_000)

    async def wait_async(request):
        wait(request)

    def ask():
        http = (httpx2.AsyncClient if is_async else httpx2.Client)(event_hooks={"request": [wait_async if is_async else wait]})
        response = create(limiter.wrap(upstream.client(kind, http_client=http, max_retries=2)))(**ASK)
        return asyncio.run(response) if is_async else response

    ask()
    assert charged(limiter) == upstream.used()
    overdraws.append(limiter.acquire(MODEL, 1, requests=0))
    with pytest.raises(Denied) if delay else nullcontext():
        ask()
    assert charged(limiter)[1] == len(upstream.records()) == (1 if delay else 2)


def test_a_rejection_is_counted_once(upstream, monkeypatch):
    [port] = free_ports(1)
    monkeypatch.setenv("QUOTUM_ADMIN_LISTEN", f"127.0.0.1:{port}")
    with new_limiter() as limiter:
        limiter.join()
        limiter.acquire(MODEL, 99_990)
        with pytest.raises(Denied):
            create(limiter.wrap(upstream.client(openai.OpenAI)))(**ASK)
        [limit] = httpx2.get(f"http://127.0.0.1:{port}/status").json()["limits"]
        assert limit["refused"] == {"exhausted": 1}


def test_a_wait_without_join_is_reported(upstream, capfd):
    limiter = new_limiter(wait=30.0)
    limiter.acquire(MODEL, 99_990)
    with pytest.raises(Denied):
        create(limiter.wrap(upstream.client(openai.OpenAI)))(**ASK)
    assert capfd.readouterr().err.count("`wait` is not used by this limiter. Call join()") == 1


def test_invalid_arguments_are_reported(upstream):
    limiter, client = new_limiter(), upstream.client(openai.OpenAI)
    for error, text, arguments, keywords in [
        (TypeError, "openai or anthropic", (object(),), {}),
        (TypeError, "openai or anthropic", (client.chat,), {}),
        (ValueError, "already wrapped", (limiter.wrap(client),), {}),
        (KeyError, "no deployment", (client, "other"), {}),
        (ValueError, "classes", (client,), {"priority": "batch"}),
        (ValueError, "learned", (client,), {"reserve": "least"}),
    ]:
        with pytest.raises(error, match=text):
            limiter.wrap(*arguments, **keywords)


def test_the_documented_examples_run(stub, tmp_path):
    root = Path(__file__).parents[3]
    # tests/sdk/long/test_recipes.py runs the recipes for frameworks.
    guide, _ = (root / "docs/python.md").read_text().split("\n## Frameworks\n")
    pages = guide + (root / "bindings/python/README.md").read_text()
    examples = re.findall(r"^```py\n(.*?)^```", pages, re.M | re.S)
    assert examples
    for example in examples:
        environment = {**os.environ, "OPENAI_BASE_URL": stub.base, "OPENAI_API_KEY": "test"}
        command = [sys.executable, "-c", example.replace("/tmp/", f"{tmp_path}/")]
        subprocess.run(command, check=True, env=environment, cwd=tmp_path)


def test_no_sdk_is_imported():
    check = "import sys, quotum._wrap; assert not {'openai', 'anthropic', 'httpx', 'httpx2'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", check], check=True)


@pytest.mark.parametrize("kind", [openai.OpenAI, openai.AsyncOpenAI])
def test_a_responses_websocket_is_refused_only_for_wrapped_clients(upstream, kind):
    original = upstream.client(kind)
    wrapped = new_limiter().wrap(original)
    for client in (wrapped, wrapped.with_options(timeout=1.0)):
        with pytest.raises(openai.OpenAIError, match="cannot limit the turns on a WebSocket"):
            client.responses.connect()
    assert original.responses.connect() is not None


GREENLETS = """
from gevent import monkey; monkey.patch_all()
import gevent, openai, quotum, sys
limiter = quotum.Limiter({"m": {"max_parallel_requests": 1}}, wait=30)
limiter.join()
client = limiter.wrap(openai.OpenAI(base_url=sys.argv[1], api_key="test", default_headers={"x-stub-first-byte-ms": "20"}))
ask = lambda: client.chat.completions.create(model="m", messages=[{"role": "user", "content": "Hi"}], max_tokens=5)
gevent.joinall([gevent.spawn(ask) for _ in range(15)], raise_error=True)
"""


def test_a_waiting_greenlet_lets_the_holder_of_its_slot_run(stub):
    subprocess.run([sys.executable, "-c", GREENLETS, stub.base], check=True, timeout=120)
