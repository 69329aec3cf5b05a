"""Tests of per-caller budgets in dollars, and of calendar weeks, months and years."""

from __future__ import annotations

import asyncio
import time
import uuid
from datetime import datetime, timedelta, timezone
from decimal import Decimal

import pytest

from machine import in_a_window_with
from quotum import Denied, Limiter, Quota

MONTHLY = Quota("usd", 200, kind="month")


@pytest.fixture(autouse=True)
def own_node(monkeypatch):
    monkeypatch.setenv("QUOTUM_NODE", uuid.uuid4().hex)
    in_a_window_with(15.0, 3_600.0)


@pytest.fixture(params=["alone", "owner", "worker"])
def limiter(request, tmp_path):
    """A limiter that has not joined, one that runs the pod's limiter, and one that reserves through another."""
    if request.param == "alone":
        yield Limiter({})
        return
    with Limiter({}) as owner, Limiter({}) as worker:
        owner.join(state_dir=tmp_path)
        worker.join(state_dir=tmp_path)
        yield owner if request.param == "owner" else worker


def used(caller):
    return [standing.used for standing in caller.standings()]


def test_dollars_are_reserved_settled_and_refunded(limiter):
    users = limiter.callers("user", MONTHLY)
    alice = users.caller("alice")
    permit = alice.acquire(usd=0.08)
    assert (permit.usd, used(alice), repr(permit)) == (0.08, [0.08], '<quotum.Permit $0.08 of "each user", open>')
    permit.settle(usd=0.03)
    alice.try_acquire(usd=50).refund()
    with alice.acquire(usd=Decimal("0.07")):
        pass

    async def spend():
        (await alice.acquire_async(usd=1)).settle(usd=1e-9)

    asyncio.run(spend())
    [standing] = alice.standings()
    assert (standing.quota, standing.limit, standing.used, standing.remaining) == (MONTHLY, 200, 0.100001, 199.899999)
    assert "$200.00 per month (UTC): $0.100001 used" in repr(standing)
    assert used(users.caller("bob")) == [0]


def test_a_rejection_is_in_dollars_and_charges_nothing(limiter):
    alice = limiter.callers("user", [MONTHLY, Quota("tokens", 1_000, kind="month")]).caller("alice")
    alice.acquire(900, usd=150).settle(800, usd=199.5)
    with pytest.raises(Denied, match=r"each user: the budget of \$200.00 per month \(UTC\) has too little") as spent:
        alice.acquire(100, usd=0.51)
    denied = spent.value
    assert (denied.deployment, denied.reason, denied.unit, denied.remaining) == ("each user", "exhausted", "usd", 0.5)
    assert denied.retry_after == pytest.approx(alice.standings()[1].resets_in, abs=10)
    with pytest.raises(Denied, match=r"\$201.00 can never be admitted") as large:
        alice.acquire(1, usd=201)
    assert (large.value.reason, large.value.retry_after) == ("too_large", None)
    with pytest.raises(Denied, match="1000 tokens per month") as tokens:
        alice.acquire(201, usd=0.5)
    assert repr(tokens.value.remaining) == "200"
    assert repr(used(alice)) == "[800, 199.5]"


def test_a_missing_amount_is_never_zero():
    limiter = Limiter({"gpt": {"tpm": 100}})
    alice = limiter.callers("user", [MONTHLY, Quota("tokens", 1_000, kind="day")]).caller("alice")
    permit = alice.acquire(10, usd=1)
    for call, text in [
        (lambda: alice.acquire(10), "missing cost"),
        (lambda: alice.acquire(usd=1), "missing token count"),
        (lambda: permit.settle(10), "missing cost"),
        (lambda: permit.settle(usd=1), "missing token count"),
        (lambda: limiter.acquire("gpt", 1).settle(1, usd=1), "reserved no dollars"),
    ]:
        with pytest.raises(TypeError, match=text):
            call()
    for cost in [-0.01, float("nan"), float("inf")]:
        with pytest.raises(ValueError, match="not an amount of dollars"):
            permit.settle(10, usd=cost)
    assert (permit.settled, used(alice)) == (False, [10, 1])
    limiter.callers("team", [MONTHLY, Quota("requests", 5)]).caller("a").acquire(usd=1).settle(usd=1)


@pytest.mark.parametrize("unit", ["tokens", "usd"])
def test_calendar_windows_end_at_local_midnight(limiter, unit):
    today = datetime.now(timezone(timedelta(hours=9))).replace(hour=0, minute=0, second=0, microsecond=0)
    ends = {
        "week": today + timedelta(days=7 - today.weekday()),
        "month": (today.replace(day=1) + timedelta(days=32)).replace(day=1),
        "year": today.replace(year=today.year + 1, month=1, day=1),
    }
    quotas = [Quota(unit, 5, kind=kind, time_zone="Asia/Tokyo") for kind in ends]
    standings = limiter.callers("user", quotas).caller("alice").standings()
    assert [standing.quota for standing in standings] == quotas
    for standing, end in zip(standings, ends.values(), strict=True):
        assert standing.resets_in == pytest.approx(end.timestamp() - time.time(), abs=10)


def test_a_bucket_of_dollars_has_its_burst_in_dollars(limiter):
    quota = Quota("usd", 2.5, 3_600, "bucket", burst=0.5)
    [standing] = limiter.callers("user", quota).caller("alice").standings()
    assert (quota.unit, quota.amount, standing.quota, standing.limit) == ("usd", 2.5, quota, 0.25)


@pytest.mark.parametrize(
    ("build", "text"),
    [
        (lambda: Quota("usd", 5), "longer than a minute"),
        (lambda: Quota("usd", 0, kind="day"), r"the budget is \$0"),
        (lambda: Quota("usd", -1, kind="day"), "not an amount of dollars"),
        (lambda: Quota("usd", 3e6, kind="day"), r"The maximum is \$2199023"),
        (lambda: Quota("tokens", 5, 3_600, "month"), "Omit the window"),
        (lambda: Quota("tokens", 5, kind="year", parts=2), "does not take parts"),
        (lambda: Quota("dollars", 5), "use one of: .*usd"),
        (lambda: Limiter({"gpt": MONTHLY}), r"Pass it to Limiter.callers\(\)"),
        (lambda: Limiter({"gpt": Quota("tokens", 5, kind="week")}), "only for per-caller limits"),
        (lambda: Limiter({}).callers("user", [MONTHLY, MONTHLY]), "two budgets with the same window"),
        (lambda: Limiter({}).callers("user", []), "needs 1 to 4 quotas"),
    ],
)
def test_an_invalid_limit_names_the_cause(build, text):
    with pytest.raises(ValueError, match=text):
        build()


def test_usage_survives_a_restart_with_a_state_directory(tmp_path):
    for expected in [0, 150]:
        with Limiter({}) as limiter:
            alice = limiter.callers("user", MONTHLY).caller("alice")
            limiter.join(state_dir=tmp_path)
            assert used(alice) == [expected]
            alice.acquire(usd=50).settle(usd=150)


def test_a_budget_needs_a_state_directory_before_and_after_the_join():
    with Limiter({}) as early:
        early.callers("user", MONTHLY)
        with pytest.raises(ValueError, match=r"Set join\(state_dir=...\) or QUOTUM_STATE_DIR"):
            early.join()
    with Limiter({}) as late:
        late.join()
        with pytest.raises(ValueError, match="no state directory"):
            late.callers("user", MONTHLY)
