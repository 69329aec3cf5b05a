"""Requests that are sent after the deadline of their reservation, and the message of the callback's 429."""

import asyncio
import re
import time
from types import SimpleNamespace
from unittest import mock

import pytest

from quotum import _wrap
from test_router import CHAT, BeforeSending, litellm
from test_router import program as program

# A bucket that holds one request with `max_tokens: 500` and not two, and whose slices outlast the test.
BUCKET = {"provider": "openai", "kind": "bucket", "burst": 900}


def late_count(program):
    return float(re.search(r"^quotum_late_requests_total (\S+)", program.callback.pod.metrics(), re.M)[1])


def delay_clock(monkeypatch, module):
    monkeypatch.setattr(f"quotum.{module}.time", SimpleNamespace(time=lambda: time.time() + 1))


def test_a_late_request_keeps_its_charge_in_a_spent_bucket(program, monkeypatch):
    router = program.route(program.entry("chat", terms=BUCKET, tpm=600))

    async def delay(_):
        delay_clock(monkeypatch, "_settlement")

    litellm.callbacks.append(BeforeSending(delay))

    async def main():
        await router.acompletion("chat", **CHAT)
        with pytest.raises(litellm.RateLimitError):
            await router.acompletion("chat", **CHAT)

    asyncio.run(main())
    assert program.received == ["chat"]
    assert late_count(program) == 1


@pytest.mark.parametrize("is_late", [False, True])
def test_a_synchronous_call_is_checked_when_it_is_written(program, monkeypatch, is_late):
    router = program.route(program.entry("chat", tpd=100_000))
    reserve = litellm.completion

    def delayed(*arguments, **keywords):
        if is_late:
            monkeypatch.setattr("quotum._sync.time", SimpleNamespace(time=lambda: time.time() + 86_400))
        return reserve(*arguments, **keywords)

    monkeypatch.setattr(litellm, "completion", delayed)
    router.completion("chat", **CHAT)
    assert late_count(program) == is_late
    assert program.used() == {"chat": 110}


@pytest.mark.parametrize(("until", "moves"), [(0.0, 1), (float("inf"), 0)])
def test_a_wrapped_client_moves_the_reservation_of_a_late_http2_request(until, moves):
    exchange = mock.Mock(until=until)
    attempt = _wrap._Attempt(exchange, SimpleNamespace(scheme="https", netloc=b"provider.invalid"), set())

    assert not attempt.observe("http2.send_request_headers.started")
    assert exchange.late.call_count == moves
    exchange.close.assert_not_called()


def test_a_rejection_names_the_limit_the_usage_and_the_requested_amount(program):
    router = program.route(program.entry("east", "chat", terms={"provider": "openai"}, tpd=900))

    async def main():
        await router.acompletion("chat", **CHAT)
        await router.acompletion("chat", **CHAT)

    message = r"quotum: Rate limit reached for chat \(deployment east\) on tokens per day: Limit 900, Used 500, Requested 500\."
    with pytest.raises(litellm.RateLimitError, match=message + " Please try again in .* All of max_tokens counts"):
        asyncio.run(main())


def test_a_request_that_reserves_again_is_rejected_under_its_own_model(program, monkeypatch):
    router = program.route(program.entry("east", "chat", tpd=100_000))

    async def overdraw(_):
        monkeypatch.setattr("quotum._settlement.time", SimpleNamespace(time=lambda: time.time() + 86_400))
        program.callback.pod.charge("east", "[]", (200_000, 0, 0, 200_000))

    litellm.callbacks.insert(0, BeforeSending(overdraw))
    with pytest.raises(litellm.RateLimitError, match=r"Rate limit reached for chat \(deployment east\)"):
        asyncio.run(router.acompletion("chat", **CHAT))
