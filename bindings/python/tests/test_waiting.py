"""Requests that are queued in the callback, with LiteLLM's real router: fallbacks, clients that leave, and changed models.

Most tests fill a deployment's only slot, so that the test decides when a queued request gets its turn.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import threading
import uuid
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = os.environ["LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS"] = "True"

import litellm

import quotum.litellm
from machine import in_a_window_with, until
from mock_upstream import MockUpstream, Response, completion
from quotum._middleware import Middleware

CHAT = {"messages": [{"role": "user", "content": "Hello."}], "max_tokens": 500}
ONE_SLOT = {"max_parallel_requests": 1, "wait": 40}
TO_SPARE = [{"chat": ["spare"]}]


class Gateway:
    """A callback, a router, and an upstream whose accounts respond only once they are opened."""

    def __init__(self):
        self.callback, self.upstream = quotum.litellm.Callback(), MockUpstream(self.respond)
        self.received, self.keys, self.gates = [], [], defaultdict(threading.Event)

    def respond(self, request):
        self.keys.append(request.headers["authorization"].removeprefix("Bearer "))
        self.received.append(account := request.path.split("/")[1])
        if account == "broken" or not request.path.endswith("/chat/completions"):
            return Response({"error": {"message": "No."}}, 400)
        self.gates[account].wait()
        return Response(completion(10, 20))

    def entry(self, account, name=None, terms=ONE_SLOT, **params):
        self.gates.setdefault(account, threading.Event())
        params = {"model": "openai/gpt-4o", "api_base": f"{self.upstream.origin}/{account}", "api_key": "old", **params}
        return {"model_name": name or account, "litellm_params": params, "model_info": {"id": f"id-{account}", "quotum": terms}}

    def route(self, *entries, **settings):
        self.router = litellm.Router(model_list=list(entries), num_retries=0, **settings)
        self.callback._poll(True)

    def open(self, *accounts):
        for account in accounts or list(self.gates):
            self.gates[account].set()

    def status(self):
        return json.loads(self.callback.pod.status())

    def queued(self):
        return sum(limit.get("parked", 0) + limit.get("slots", {}).get("waiting", 0) for limit in self.status()["limits"])

    async def until(self, holds):
        await asyncio.to_thread(until, holds, 20.0)

    def ask(self, model="chat", how="proxy", gone=None, who=None, **more):
        """Starts a request, and returns its future."""
        if how == "sync":
            return asyncio.wrap_future(ThreadPoolExecutor(1).submit(self.router.completion, model, **CHAT, **more))
        if how == "router":
            return asyncio.create_task(self.router.acompletion(model, **CHAT, **more))
        incoming = [{"type": "http.request"}]

        async def app(scope, receive, send):
            await receive()
            self.response = quotum._refusals.current.get()
            data = {"model": model, **CHAT, **more, "litellm_call_id": uuid.uuid4().hex}
            await self.callback.async_pre_call_hook(who or SimpleNamespace(), None, data, "acompletion")
            await asyncio.create_task(self.router.acompletion(**data))

        async def receive():
            if not incoming:
                await (gone or asyncio.Event()).wait()
            return incoming.pop() if incoming else {"type": "http.disconnect"}

        return asyncio.create_task(Middleware(app)({"type": "http"}, receive, None))

    async def fill(self, *models):
        running = [self.ask(model) for model in models]
        await self.until(lambda: len(self.received) == len(models))
        return running

    async def queue(self, request):
        """Returns a request that was just started, once it is queued."""
        before = self.queued()
        await self.until(lambda: self.queued() > before or request.done())
        assert not request.done(), request.result()
        return request


@pytest.fixture
def gateway(monkeypatch):
    monkeypatch.setenv("QUOTUM_NODE", uuid.uuid4().hex)
    for name in ("input", "success", "failure", "_async_success", "_async_failure"):
        monkeypatch.setattr(litellm, f"{name}_callback", [])
    gateway = Gateway()
    monkeypatch.setattr(litellm, "callbacks", [gateway.callback])
    monkeypatch.setattr(quotum._private, "caller_limits", lambda who, *_: asyncio.sleep(0, getattr(who, "limits", [])))
    monkeypatch.setattr(quotum._private, "token_rate_limit_type", lambda: "total")
    in_a_window_with(60.0, 86_400.0)
    with gateway.upstream:
        yield gateway
        gateway.open()
    gateway.callback.pod.leave()


@pytest.mark.parametrize("strategy", ["simple-shuffle", "least-busy"])
@pytest.mark.parametrize("how", ["proxy", "router", "sync"])
@pytest.mark.parametrize("accounts", [["chat"], ["east", "west"]], ids=len)
def test_a_burst_that_fits_its_model_is_served_despite_a_small_fallback(gateway, accounts, how, strategy):
    terms = {"reserve": "bound", "wait": 40}
    entries = [gateway.entry(account, "chat", terms, tpd=4_800 // len(accounts)) for account in accounts]
    gateway.route(*entries, gateway.entry("spare", terms=terms, rpd=2), fallbacks=TO_SPARE, routing_strategy=strategy)

    async def main():
        burst = []
        # They arrive in turn, because one that loses a race after a routing strategy's pick needs a retry.
        for _ in range(12):
            burst.append(gateway.ask(how=how))
            await gateway.until(lambda: len(gateway.received) + gateway.queued() + sum(it.done() for it in burst) >= len(burst))
        gateway.open()
        await asyncio.gather(*burst)

    asyncio.run(main())
    assert (len(gateway.received), gateway.received.count("spare")) == (12, 2)
    assert gateway.status()["pod"]["open"] == 0


@pytest.mark.parametrize("fallbacks", [[{"chat": ["spare", "last"]}], [*TO_SPARE, {"spare": ["chat", "last"]}]], ids=str)
@pytest.mark.parametrize("free", ["chat", "spare", "last"])
@pytest.mark.parametrize("how", ["proxy", "router"])
def test_a_queue_drains_through_whichever_model_has_room(gateway, how, free, fallbacks):
    gateway.route(*map(gateway.entry, ("chat", "spare", "last")), fallbacks=fallbacks)

    async def main():
        running = await gateway.fill("chat", "spare", "last")
        queued = [await gateway.queue(gateway.ask(how=how)) for _ in range(3)]
        gateway.open(free)
        await asyncio.gather(*queued)
        gateway.open()
        await asyncio.gather(*running)

    asyncio.run(main())
    assert gateway.received[3:] == [free] * 3


@pytest.mark.parametrize("how", ["proxy", "router"])
def test_a_request_waits_at_its_fallback_after_its_provider_has_failed(gateway, how):
    gateway.route(gateway.entry("broken"), gateway.entry("chat"), fallbacks=[{"broken": ["chat"]}, {"chat": ["broken"]}])

    async def main():
        requests = [*await gateway.fill("chat"), await gateway.queue(gateway.ask("broken", how))]
        gateway.open()
        await asyncio.gather(*requests)

    asyncio.run(main())
    assert gateway.received == ["chat", "broken", "chat"]


@pytest.mark.parametrize("obstacle", ["cooldown", "tags", "access", "a limit of 0"])
def test_a_fallback_that_litellm_would_not_use_does_not_end_the_wait(gateway, obstacle):
    params = {"tags": {"tags": ["other"]}, "a limit of 0": {"rpd": 0}}.get(obstacle, {})
    gateway.route(
        gateway.entry("chat", tags=["own"]),
        gateway.entry("spare", terms={}, **params),
        fallbacks=TO_SPARE,
        enable_tag_filtering=obstacle == "tags",
        fallback_access_check=lambda **_: asyncio.sleep(0, obstacle != "access"),
    )
    if obstacle == "cooldown":
        gateway.router.cooldown_cache.add_deployment_to_cooldown("id-spare", Exception(), 429, 600)

    async def main():
        requests = [*await gateway.fill("chat"), await gateway.queue(gateway.ask(metadata={"tags": ["own"]}))]
        gateway.open()
        await asyncio.gather(*requests)

    asyncio.run(main())
    assert gateway.received == ["chat", "chat"]


@pytest.mark.parametrize("has_fallback", [False, True])
def test_a_request_whose_client_has_left_is_sent_nowhere(gateway, has_fallback):
    gone = asyncio.Event()
    gateway.route(
        gateway.entry("chat", terms={"reserve": "bound", "wait": 40}, tpd=1_000),
        gateway.entry("spare", terms={}),
        fallbacks=TO_SPARE if has_fallback else [],
        # The fallback becomes usable just as the client leaves.
        fallback_access_check=lambda **_: asyncio.sleep(0, gone.is_set()),
    )
    gateway.open("spare")

    async def main():
        [running], queued = await gateway.fill("chat"), await gateway.queue(gateway.ask(gone=gone))
        gone.set()
        with pytest.raises(litellm.RateLimitError, match="disconnected"):
            await queued
        await gateway.until(lambda: gateway.queued() == 0)
        gateway.open()
        await running

    asyncio.run(main())
    assert gateway.received == ["chat"]


def test_a_websockets_queued_turns_end_with_its_connection(gateway):
    gateway.route(entry := gateway.entry("chat"))
    frames = asyncio.Queue()

    async def app(scope, receive, send):
        await gateway.callback.async_pre_call_deployment_hook({"model_info": entry["model_info"], "websocket": None}, None)
        assert (await receive())["type"] == "websocket.receive"
        assert (await receive())["type"] == "websocket.disconnect"

    async def main():
        for _ in range(3):
            frames.put_nowait({"type": "websocket.receive", "text": '{"type": "response.create", "input": "Hello."}'})
        scope = {"type": "websocket", "path": "/v1/responses"}
        connection = await gateway.queue(asyncio.create_task(Middleware(app)(scope, frames.get, None)))
        frames.put_nowait({"type": "websocket.disconnect"})
        await connection

    asyncio.run(main())


async def after_change(gateway, full, entries, ask, free=()):
    """Replaces the router's models while a request is queued. Returns the request's exception, if any."""
    running, queued = await gateway.fill(*full), await gateway.queue(ask())
    gateway.router.set_model_list(entries)
    gateway.open(*free)
    await asyncio.wait([queued])
    gateway.open()
    await asyncio.gather(*running)
    return queued.exception()


@pytest.mark.parametrize("case", ["chat", "generated id", "named id", "fallback", "responses", "messages", "embedding"])
def test_a_queued_request_is_sent_with_the_rotated_key(gateway, case):
    def entries(key):
        listed = [gateway.entry(name, api_key=key) for name in ("chat", "spare")]
        return [one | {"model_info": {"quotum": ONE_SLOT}} if case == "generated id" else one for one in listed]

    gateway.route(*entries("old"), fallbacks=TO_SPARE if case == "fallback" else [])
    ask = {
        "named id": lambda: gateway.ask("id-chat"),
        "responses": lambda: asyncio.create_task(gateway.router.aresponses(model="chat", input="Hello.")),
        "messages": lambda: asyncio.create_task(gateway.router.aanthropic_messages(model="chat", **CHAT)),
        "embedding": lambda: asyncio.create_task(gateway.router.aembedding("chat", "Hello.")),
    }.get(case, gateway.ask)
    asyncio.run(after_change(gateway, ["chat", "spare"], entries("new"), ask, ["spare" if case == "fallback" else "chat"]))
    assert gateway.keys == ["old", "old", "new"]


def test_a_queued_request_is_sent_to_the_new_address(gateway):
    gateway.route(old := gateway.entry("chat"))
    moved = gateway.entry("moved", "chat", rpd=50) | {"model_info": old["model_info"]}
    assert asyncio.run(after_change(gateway, ["chat"], [moved], gateway.ask)) is None
    assert gateway.received == ["chat", "moved"]


def test_a_rotated_key_is_not_sent_to_a_requests_own_address(gateway):
    gateway.route(gateway.entry("chat"))
    own = {"api_base": gateway.entry("own")["litellm_params"]["api_base"]}
    asyncio.run(after_change(gateway, ["chat"], [gateway.entry("chat", api_key="new")], lambda: gateway.ask(**own)))
    assert "new" not in gateway.keys


@pytest.mark.parametrize("change", [None, {"model": "openai/gpt-4o-mini"}, {"rpd": 0}], ids=str)
def test_a_queued_request_is_not_sent_to_a_deployment_that_is_gone(gateway, change):
    gateway.route(gateway.entry("chat"))
    error = asyncio.run(after_change(gateway, ["chat"], [gateway.entry("chat", **change)] if change else [], gateway.ask))
    assert "changed or removed" in str(error) and gateway.response.rejection.retry_after == 1
    assert gateway.received == ["chat"] and gateway.status()["pod"]["open"] == 0


def test_a_queued_request_moves_on_from_a_removed_deployment(gateway):
    gateway.route(gateway.entry("east", "chat"), gateway.entry("west", "chat"))

    async def main():
        (east, west), queued = await gateway.fill("id-east", "id-west"), await gateway.queue(gateway.ask())
        gateway.router.set_model_list([gateway.entry("west", "chat")])
        gateway.open("east")
        await east
        gateway.open()
        await asyncio.gather(west, queued)

    asyncio.run(main())
    assert gateway.received[2:] == ["west"]


def caller(*kinds, tokens=1_200):
    """Returns a caller with these tokens a day in each kind of limit. The default covers two requests' estimates."""
    amounts = {"tokens_per_unit": tokens, "window_size": 86_400}
    return SimpleNamespace(limits=[{"key": kind, "value": "one", "rate_limit": amounts} for kind in kinds])


# Each limit holds two bounds of 256 input and 500 output tokens.
@pytest.mark.parametrize(("kinds", "tokens"), [(["team"], 1_700), (["team_itpm", "team_otpm"], 1_200)], ids=str)
def test_queued_requests_leave_their_callers_tokens_to_others_and_wait_for_them_at_their_turn(gateway, kinds, tokens):
    bound = {"reserve": "bound"}
    gateway.route(gateway.entry("other", terms=bound, rpd=50), gateway.entry("chat", terms=ONE_SLOT | bound))
    who = caller(*kinds, tokens=tokens)

    async def main():
        [running], queued = await gateway.fill("chat"), await gateway.queue(gateway.ask(who=who))
        # The running request has one reservation, and the queued one keeps only an empty one.
        await gateway.until(lambda: gateway.status()["pod"]["open"] == 2)
        others = [gateway.ask("other", who=who) for _ in range(2)]
        await gateway.until(lambda: len(gateway.received) == 3 or any(it.done() for it in others))
        gateway.open("chat")
        await running
        # Another caller's request gets the slot, although it arrives later.
        await gateway.ask()
        assert gateway.received == ["chat", "other", "other", "chat"] and not queued.done()
        gateway.open()
        await asyncio.gather(queued, *others)

    asyncio.run(main())


@pytest.mark.parametrize("kinds", [["team"], ["team", "team_otpm"]], ids=len)
@pytest.mark.parametrize("route", ["its model", "a fallback", "a fallback after a failed wait"])
def test_a_request_that_was_queued_is_charged_to_its_caller(gateway, route, kinds):
    has_failed, asked = route == "a fallback after a failed wait", []
    gateway.route(
        gateway.entry("chat", terms={**ONE_SLOT, "wait": 0.2} if has_failed else ONE_SLOT),
        gateway.entry("spare"),
        fallbacks=TO_SPARE,
        fallback_access_check=lambda **_: asyncio.sleep(0, asked.append(1) or not has_failed or len(asked) > 1),
    )

    async def main():
        running = await gateway.fill("chat", *(() if has_failed else ["spare"]))
        request = gateway.ask(who=caller(*kinds))
        if not has_failed:
            await gateway.queue(request)
        gateway.open("chat" if route == "its model" else "spare")
        await request
        gateway.open()
        await asyncio.gather(*running)

    asyncio.run(main())
    charged = dict(re.findall(r'quotum_caller_tokens_total{each="(.*)"} (.*)', gateway.callback.pod.metrics()))
    assert charged == {"team": "30", **({"team (output)": "20"} if "team_otpm" in kinds else {})}


def test_a_callers_reservation_that_the_pod_has_lost_is_made_again(gateway):
    gateway.route(gateway.entry("chat"))
    gateway.open()

    async def main():
        data = {"model": "chat", **CHAT, "litellm_call_id": "one"}
        await gateway.callback.async_pre_call_hook(caller("team"), None, data, "acompletion")
        gateway.callback.pod.ended(quotum._state.paying.get().held[0].number, "unsent")
        await gateway.router.acompletion(**data)

    asyncio.run(main())
    assert 'quotum_caller_tokens_total{each="team"} 30' in gateway.callback.pod.metrics()


async def behind_own_requests(gateway, who, **more):
    """Fills a caller's limits with two requests. Returns them, and a third that has reached the caller's queue."""
    pod, decisions = gateway.callback.pod, []

    class Recording:
        def __getattr__(self, name):
            return getattr(pod, name)

        def pay(self, *arguments):
            decisions.append(pod.pay(*arguments))
            return decisions[-1]

    running = [gateway.ask(who=who) for _ in range(2)]
    await gateway.until(lambda: len(gateway.received) == 2)
    gateway.callback._admission.pod = Recording()
    third = gateway.ask(who=who, max_completion_tokens=1_100, **more)
    await gateway.until(lambda: third.done() or not all(it.done() for it in decisions))
    return running, third


@pytest.mark.parametrize("kinds", [["team"], ["team", "team_otpm"], ["team_itpm", "team_otpm"]], ids=str)
@pytest.mark.parametrize("limits", [{}, {"rpd": 50}], ids=str)
def test_a_request_waits_for_its_callers_refunds(gateway, limits, kinds):
    gateway.route(gateway.entry("chat", terms={}, **limits))

    async def main():
        running, third = await behind_own_requests(gateway, caller(*kinds))
        assert not third.done() and len(gateway.received) == 2
        gateway.open()
        await asyncio.gather(*running, third)

    asyncio.run(main())
    assert gateway.status()["pod"]["open"] == 0
    assert not re.search(r"quotum_caller_re[fj]\S* [1-9]", gateway.callback.pod.metrics())


@pytest.mark.parametrize("terms", [{"wait": "0s"}, {"wait": "0s", "burst_wait": "100ms"}], ids=str)
@pytest.mark.parametrize("limits", [{}, {"rpd": 50}], ids=str)
def test_a_models_own_waits_end_the_wait_for_a_callers_refunds(gateway, limits, terms):
    gateway.route(gateway.entry("chat", terms=terms, **limits))

    async def main():
        running, third = await behind_own_requests(gateway, caller("team"))
        await gateway.until(third.done)
        assert "still in flight" in str(third.exception())
        gateway.open()
        await asyncio.gather(*running)

    asyncio.run(main())


def test_a_request_whose_client_leaves_its_callers_queue_is_not_sent(gateway):
    gateway.route(gateway.entry("chat", terms={}))

    async def main():
        running, third = await behind_own_requests(gateway, caller("team"), gone=(gone := asyncio.Event()))
        gone.set()
        with pytest.raises(litellm.RateLimitError, match="disconnected"):
            await third
        gateway.open()
        await asyncio.gather(*running)

    asyncio.run(main())
    assert len(gateway.received) == 2 and gateway.status()["pod"]["open"] == 0


def test_time_in_a_deployments_queue_shortens_the_wait_for_a_callers_refunds(gateway):
    gateway.route(gateway.entry("chat", terms={"reserve": "bound", "wait": 40}, rpd=50))
    payers = json.dumps([{"each": "team", "values": ["one"], "shown": "one", "tpm": 1_000, "seconds": 86_400}])
    request = (payers, "chat", json.dumps({"model": "chat", **CHAT}), ["id-chat"])

    async def main():
        await gateway.callback.pod.pay(*request)
        with pytest.raises(quotum.Denied, match="still in flight"):
            await asyncio.wait_for(gateway.callback.pod.pay(*request, waits=True, waited=39.9), 20.0)

    asyncio.run(main())


@pytest.mark.parametrize(("delay", "should_retry"), [(600.0, None), (600.5, "false"), (64_977.0, "false")])
def test_a_client_is_told_not_to_sleep_for_over_ten_minutes(delay, should_retry):
    sent = []

    async def app(scope, receive, send):
        error = quotum._refusals.refusal("chat", quotum.Denied("spent", retry_after=delay))
        assert error.headers.get("x-should-retry") == should_retry
        await send({"type": "http.response.start", "status": error.status_code, "headers": [(b"x-should-retry", b"true")]})

    asyncio.run(Middleware(app)({"type": "http"}, None, lambda message: asyncio.sleep(0, sent.append(message))))
    headers = {name.decode(): value.decode() for name, value in sent[0]["headers"]}
    assert (sent[0]["status"], headers.get("x-should-retry")) == (429, should_retry)
    assert delay <= int(headers["retry-after"]) < delay + 1


@pytest.mark.parametrize("has_fallback", [False, True])
def test_a_callers_rejection_covers_its_full_deployments(gateway, has_fallback):
    entries = gateway.entry("chat", terms={}, rpd=1), gateway.entry("spare", terms={})
    gateway.route(*entries, fallbacks=TO_SPARE if has_fallback else [])
    gateway.open()
    who = SimpleNamespace(limits=[{"key": "team", "value": "one", "rate_limit": {"requests_per_unit": 1}}])
    in_a_window_with(150.0, 86_400.0)
    in_a_window_with(10.0)

    async def main():
        await gateway.ask(who=who)
        with pytest.raises(litellm.RateLimitError, match="team"):
            await gateway.ask(who=who)
        assert (gateway.response.rejection.retry_after <= 120) == has_fallback

    asyncio.run(main())
