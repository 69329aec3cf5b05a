"""`async with`, day windows and classes, in a limiter alone and in a worker that is not the owner."""

from __future__ import annotations

import asyncio
import time
import uuid
from contextlib import ExitStack

import httpx2
import openai
import pytest

from machine import free_ports, in_a_window_with, until
from quotum import Denied, Limiter, Quota


@pytest.fixture(params=["alone", "worker"])
def build(request, tmp_path, monkeypatch):
    monkeypatch.setenv("QUOTUM_NODE", uuid.uuid4().hex)
    in_a_window_with(15.0, 600.0)
    with ExitStack() as stack:

        def build(limits, **settings):
            if request.param == "alone":
                return Limiter({"gpt": limits}, **settings)
            for _ in ("owner", "worker"):
                limiter = stack.enter_context(Limiter({"gpt": limits}, **settings))
                limiter.join(state_dir=tmp_path)
            return limiter

        yield build


def test_async_with_reserves_and_ends_the_permit(build):
    limiter = build(Quota("tokens", 1_000, 600.0))

    async def spend():
        async with limiter.acquire_async("gpt", 400) as permit:
            permit.settle(1)
        async with await limiter.acquire_async("gpt", 400) as permit:
            permit.settle(10)
        with await limiter.acquire_async("gpt", 400) as permit:
            permit.settle(100)
        with pytest.raises(ZeroDivisionError):
            async with limiter.acquire_async("gpt", 500) as permit:
                raise ZeroDivisionError
        assert permit.settled
        with pytest.raises(Denied):
            async with limiter.acquire_async("gpt", 500):
                pytest.fail("a request over the limit was admitted")
        alice = limiter.callers("user", Quota("tokens", 100, 600.0)).caller("alice")
        async with alice.acquire_async(50) as permit:
            permit.settle(5)
        assert alice.standings()[0].used == 5

    asyncio.run(spend())
    assert limiter.standings("gpt")[0].used == 611


def test_tpd_and_rpd_are_utc_days_that_can_be_used_at_once(build):
    limiter = build({"tpd": 100_000, "rpd": 2})
    limiter.acquire("gpt", 100_000).settle(1)
    limiter.acquire("gpt", 1)
    with pytest.raises(Denied) as denied:
        limiter.acquire("gpt", 1)
    assert denied.value.unit == "requests"
    assert Quota("tokens", 100_000, kind="day") in [standing.quota for standing in limiter.standings("gpt")]


@pytest.mark.parametrize(("zone", "east"), [(None, 0), ("Asia/Kolkata", 19_800), ("-08:00", -28_800)])
def test_a_day_ends_at_midnight_in_its_time_zone(build, zone, east):
    quota = Quota("tokens", 100_000, kind="day", time_zone=zone)
    [standing] = build(quota).standings("gpt")
    assert standing.quota == quota
    assert standing.resets_in == pytest.approx(86_400 - (time.time() + east) % 86_400, abs=60)


def test_at_once_releases_a_long_window_at_its_start(build):
    assert build(Quota("tokens", 100_000, 30 * 86_400, at_once=True)).acquire("gpt", 100_000)


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"kind": "day", "time_zone": "Mars/Olympus"}, "not a time zone"),
        ({"time_zone": "UTC"}, 'kind="day"'),
        ({"kind": "day", "window": 60.0}, "day"),
        ({"kind": "day", "burst": 5}, "burst"),
        ({"kind": "daily"}, '"day"'),
    ],
)
def test_invalid_day_settings_are_reported(settings, text):
    with pytest.raises(ValueError, match=text):
        Quota("tokens", 100_000, **settings)


@pytest.mark.parametrize("wrapped", [False, True])
def test_a_class_cannot_take_the_share_of_another(wrapped):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    # With the default wait, a rejected request would be served in the next window.
    settings = {"classes": {"prod": 9, "batch": 1}, "wait": 0.02}
    owner, limiter = (Limiter({"gpt": Quota("requests", 100, 2.0)}, **settings) for _ in range(2))
    for worker in (owner, limiter):
        worker.join(seeds=[address], listen=address, insecure=True)
    until(lambda: limiter.ready)
    http = httpx2.Client(transport=httpx2.MockTransport(lambda _: httpx2.Response(200, json={})))
    client = openai.OpenAI(base_url="http://127.0.0.1/v1", api_key="test", http_client=http)

    def admitted(priority, count):
        embeddings = limiter.wrap(client, priority=priority).embeddings.with_raw_response
        for done in range(count):
            try:
                embeddings.create(model="gpt", input="a") if wrapped else limiter.acquire("gpt", 1, priority=priority)
            except Denied:
                return done
        return count

    # A share is kept for a class that had demand in an earlier window.
    for _ in range(2):
        admitted("prod", 90), admitted("batch", 100)
        in_a_window_with(2.0, 2.0)
    batch, prod = admitted("batch", 100), admitted("prod", 5)
    assert batch < 100 and prod == 5, (batch, prod)
    with pytest.raises(ValueError, match='"batch", "prod"'):
        limiter.acquire("gpt", 1, priority="bulk")


def test_a_guaranteed_share_is_available_in_the_first_window():
    quota = Quota("requests", 100, 100 * 86_400, at_once=True)
    limiter = Limiter({"gpt": quota}, classes={"prod": {"weight": 9, "guaranteed": "40%"}, "batch": 1})
    for priority, count in [("batch", 60), ("prod", 40)]:
        for _ in range(count):
            limiter.acquire("gpt", 1, priority=priority).settle(1)
        with pytest.raises(Denied):
            limiter.acquire("gpt", 1, priority=priority)


@pytest.mark.parametrize(
    ("classes", "text"),
    [
        ({"a": {"guaranteed": 0.5}}, "classes.a.guaranteed: `0.5` is not a share"),
        ({"a": {"guarantee": "5%"}}, "classes.a.guarantee: unknown field"),
        ({"a": {"weight": -1}}, "classes.a.weight: -1 is out of range"),
        ({"a": {"guaranteed": "60%"}, "b": {"guaranteed": "60%"}}, "add up to 120%"),
    ],
)
def test_an_invalid_guarantee_is_reported(classes, text):
    with pytest.raises(ValueError, match=text):
        Limiter({"gpt": {"tpm": 1_000}}, classes=classes)


def test_a_request_that_is_too_large_is_not_blamed_on_a_margin(build):
    with pytest.raises(Denied, match="at most 1000 at once$"):
        build({"tpm": 1_000}).acquire("gpt", 1_001)
