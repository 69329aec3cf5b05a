"""The callback's slots with LiteLLM's real router, and with its middleware around a minimal ASGI application.

`proxies/test_slot_release.py` tests more endings in a real proxy, which takes longer to start.
"""

from __future__ import annotations

import asyncio
import gc
import json
import os
import uuid
from contextlib import closing
from types import SimpleNamespace

import pytest

# Otherwise LiteLLM downloads its price list when it is imported.
os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"

import litellm
from litellm.integrations.custom_logger import CustomLogger

import quotum.litellm
from fleet import Stub, deployment
from machine import until
from quotum._in_flight import Middleware

ASK = {"model": "gpt", "messages": [{"role": "user", "content": "Hello."}]}
KEY = SimpleNamespace(api_key="sk-one", max_parallel_requests=1)


@pytest.fixture(scope="module")
def stub():
    with closing(Stub()) as stub:
        yield stub


@pytest.fixture
def start(stub, monkeypatch):
    started = []

    def start(parallel="fleet", wait=0, is_guest=False):
        monkeypatch.setenv("QUOTUM_NODE", uuid.uuid4().hex)
        monkeypatch.setenv("QUOTUM_PARALLEL", parallel)
        if is_guest:
            started.append(owner := quotum.litellm.Callback())
            owner.pod.declare("[]")
            until(lambda: owner.pod.seat == "owner")
        started.append(callback := quotum.litellm.Callback())
        for name in ["input_callback", "success_callback", "failure_callback"]:
            monkeypatch.setattr(litellm, name, [])
            monkeypatch.setattr(litellm, f"_async_{name}", [])
        monkeypatch.setattr(litellm, "callbacks", [callback])
        models = [deployment(stub.base, number="gpt", max_parallel_requests=1, about={"quotum": {"wait": wait}})]
        router = litellm.Router(model_list=models, num_retries=0, disable_cooldowns=True)
        monkeypatch.setattr(quotum._private, "router", lambda: router)
        monkeypatch.setattr(quotum._private, "caller_limits", lambda *_: asyncio.sleep(0, []))
        monkeypatch.setattr(quotum._private, "release_key_slot", lambda _: asyncio.sleep(0))
        return Proxy(callback, router)

    yield start
    for callback in reversed(started):
        callback.pod.leave()


class Proxy:
    """Serves a request in the way that LiteLLM's proxy does: the router runs in a task of its own."""

    def __init__(self, callback, router):
        self.callback, self.router = callback, router

    def count(self, field="in_flight"):
        status = json.loads(self.callback.pod.status())
        limits = [limit["slots"] for limit in status["limits"] if "slots" in limit] + status.get("caller_slots", [])
        return sum(limit[field] for limit in limits)

    async def until(self, field, count):
        await asyncio.to_thread(until, lambda: self.callback.pod.seat != "standing" and self.count(field) == count)

    async def serve(self, who=None, fault="", gone=None, call_type="acompletion", reads=True, **more):
        """Returns the number of slots in use when each part of the response was sent."""
        seen, incoming = [], [{"type": "http.request"}]

        async def app(scope, receive, send):
            await receive()
            data = {**ASK, **more, "litellm_call_id": uuid.uuid4().hex, "extra_headers": {"x-stub-fault": fault}}
            await self.callback.async_pre_call_hook(who or SimpleNamespace(), None, data, call_type)
            if call_type == "acompletion":
                response = await asyncio.create_task(self.router.acompletion(**data))
            else:
                chosen = await self.router.async_get_available_deployment(data["model"], data, data["messages"])
                sent = {**data, **chosen["litellm_params"], "model_info": chosen["model_info"]}
                await self.callback.async_pre_call_deployment_hook(sent, call_type)
            if more.get("stream") and reads:
                async for _ in response:
                    await send({"type": "http.response.body", "body": b'data: {"text":"data: [DONE]"}\n\n', "more_body": True})
                await send({"type": "http.response.body", "body": b"data: [DONE]\n\n", "more_body": True})
            await send({"type": "http.response.body", "body": b""})

        async def receive():
            if not incoming:
                await (gone or asyncio.Event()).wait()
            return incoming.pop() if incoming else {"type": "http.disconnect"}

        async def send(message):
            seen.append(self.count())

        await Middleware(app)({"type": "http"}, receive, send)
        return seen


@pytest.mark.parametrize("is_guest", [False, True])
def test_slots_are_held_until_just_before_the_last_event(start, is_guest):
    async def main(proxy):
        assert await proxy.serve(KEY) == [0]
        *chunks, done, end = await proxy.serve(KEY, stream=True)
        assert (set(chunks), done, end) == ({2}, 0, 0)

    asyncio.run(main(start(is_guest=is_guest)))


@pytest.mark.parametrize(
    "request_",
    [
        {"fault": "400"},
        {"fault": "500", "num_retries": 1},
        {"fault": "hang", "timeout": 0.05},
        {"fault": "cut", "stream": True},
    ],
    ids=str,
)
def test_a_failure_frees_the_slots(start, request_):
    proxy = start()
    with pytest.raises(Exception, match="litellm") as failure:
        asyncio.run(proxy.serve(KEY, **request_))
    assert "quotum:" not in str(failure.value)
    assert proxy.count() == 0


@pytest.mark.parametrize("request_", [{"fault": "hang"}, {"fault": "stall", "stream": True}], ids=str)
def test_a_running_request_keeps_others_out_until_it_is_cancelled(start, request_):
    async def main(proxy):
        running = asyncio.create_task(proxy.serve(KEY, **request_))
        await proxy.until("in_flight", 2)
        for who, scope in [(KEY, "each=key"), (None, "deployment=gpt")]:
            with pytest.raises(litellm.RateLimitError) as rejected:
                await proxy.serve(who)
            assert rejected.value.headers["x-quotum-limit"] == f"parallel_requests=1;{scope}"
        assert await proxy.serve(KEY, call_type="aget_responses") == [2]
        running.cancel()
        await proxy.until("in_flight", 0)

    asyncio.run(main(start()))


@pytest.mark.parametrize("is_guest", [False, True])
def test_a_client_that_disconnects_leaves_the_queue(start, is_guest):
    async def main(proxy):
        running, gone = asyncio.create_task(proxy.serve(fault="hang")), asyncio.Event()
        await proxy.until("in_flight", 1)
        queued = asyncio.create_task(proxy.serve(gone=gone))
        await proxy.until("waiting", 1)
        gone.set()
        with pytest.raises(litellm.RateLimitError, match="disconnected"):
            await queued
        await proxy.until("waiting", 0)
        running.cancel()

    asyncio.run(main(start(wait=3_600, is_guest=is_guest)))


def test_litellms_own_count_rejects_no_queued_request(start):
    class Slow(CustomLogger):
        async def async_post_call_success_deployment_hook(self, request_data, response, call_type):
            """Runs between quotum's release and LiteLLM's, and lets the next request start."""
            await asyncio.sleep(0.05)

    async def main(proxy):
        litellm.callbacks.append(Slow())
        await asyncio.gather(*(proxy.serve(stream=number % 2 == 0) for number in range(4)))

    asyncio.run(main(start(wait=30)))


def test_an_abandoned_stream_is_closed_before_its_slot_is_released(start, stub):
    async def main(proxy):
        gc.disable()
        assert await proxy.serve(KEY, "stall", stream=True, reads=False) == [0]
        # This blocks the event loop, so nothing can close the stream later.
        until(lambda: stub.ledger()[-1]["service_us"] is not None, what="the end of the upstream's request")

    try:
        asyncio.run(main(start()))
    finally:
        gc.enable()


def test_without_a_proxy_the_slots_are_freed_too(start):
    async def main(proxy):
        for _ in range(2):
            await proxy.router.acompletion(**ASK)
            assert proxy.count() == 0
            stream = await proxy.router.acompletion(**ASK, stream=True)
            assert proxy.count() == 1
            assert [chunk async for chunk in stream]
            await proxy.until("in_flight", 0)

    asyncio.run(main(start()))


def test_litellms_values_stay_per_process_unless_requested(start, caplog):
    async def main(proxy):
        for _ in range(2):
            assert set(await proxy.serve(KEY, stream=True)) == {0}

    asyncio.run(main(start(parallel="")))
    assert caplog.text.count("set QUOTUM_PARALLEL=fleet") == 1
    with pytest.raises(ValueError, match="QUOTUM_PARALLEL"):
        start(parallel="all")
