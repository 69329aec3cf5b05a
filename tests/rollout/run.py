#!/usr/bin/env python3
"""An upgrade and a rollback of three real pods under load, for every kind of limit, judged by the upstream's count.

Usage: tests/rollout/run.py RELEASED_QUOTUM CURRENT_QUOTUM [whole_limit]

The pods are replaced one at a time, and then all at once, so that only their state directories carry the usage. No limit may
ever be exceeded, and every limit must be usable after each step. The only exception is that of docs/failures.md: after all
pods have restarted, a pod that takes over lets callers spend the current minute again. At the end, every pod must report
exactly the upstream's totals for a budget and a caller's day that are never used up.

The current pods have the default settings. With `whole_limit`, the released pods have that preset, and otherwise none.
"""

import hashlib
import itertools
import math
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from pods import GATEWAY_KEY, PODS, Fleet, Program, until
from upstream import (
    LATE,
    LATE_SECONDS,
    OUTPUT_TOKENS,
    OVERRUN_REQUESTS,
    Arrival,
    Upstream,
    most_above_refill,
    most_in_any_interval,
    most_in_fixed_window,
    most_in_flight,
)

STEPS = 11
# The pods take over quota within this time (docs/guarantees.md), so a wrong takeover has shown by then.
TAKEOVER_SECONDS = 10


@dataclass
class Limit:
    name: str
    settings: dict[str, object]
    # The upstream's measure of the requests, and its highest allowed value.
    measure: Callable[[list[Arrival]], float]
    allowed: int
    # The value that the measure must reach after each step.
    required: float
    # The pods that get its requests. A single one has to fetch the quota of the others.
    pods: tuple[int, ...] = tuple(PODS)


def windowed(name: str, count: int, seconds: int, required: int, pods: tuple[int, ...] = tuple(PODS)) -> Limit:
    limits = [{"unit": "requests", "amount": count, "window": f"{seconds}s"}]
    return Limit(name, {"limits": limits}, partial(most_in_fixed_window, seconds=seconds), count, required, pods)


SLIDING = {"unit": "requests", "amount": 10, "window": "4s", "kind": "sliding"}
# One request needs a third of the bucket, which is more than one pod can hold.
BUCKET = {
    "unit": "output_tokens",
    "amount": 3 * OUTPUT_TOKENS,
    "window": "3s",
    "kind": {"bucket": {"burst": 3 * OUTPUT_TOKENS}},
}


def of_provider(name: str, count: int, seconds: int, required: int) -> Limit:
    """Returns a limit that `provider` makes a token bucket, which holds `count` requests."""
    limits = [{"unit": "output_tokens", "amount": count * OUTPUT_TOKENS, "window": f"{seconds}s"}]
    measure = partial(most_above_refill, per_second=count / seconds)
    return Limit(name, {"provider": "anthropic", "limits": limits}, measure, count, required)


# A request costs one cent.
PRICE = {"input": 0, "output": 10_000 / OUTPUT_TOKENS}
BUDGET = {"unit": "usd", "amount": 0.06, "kind": "day"}
DAILY = {"unit": "requests", "amount": 6, "kind": "day", "at_once": True}
# The deployment and the user whose limits are never used up.
COUNTED = "counted"

OF_DEPLOYMENTS = [
    windowed("fixed", 6, 2, required=6),
    windowed("fixed-at-one-pod", 6, 2, required=6, pods=(1,)),
    # These three are used up early, and must stay so.
    windowed("ten-minutes", 6, 600, required=0),
    Limit("daily", {"limits": [DAILY]}, partial(most_in_fixed_window, seconds=86_400), 6, required=0),
    Limit(
        "dollars", {"budget_id": "dollars", "limits": [BUDGET]}, partial(most_in_fixed_window, seconds=86_400), 6, required=0
    ),
    Limit("sliding", {"limits": [SLIDING]}, partial(most_in_any_interval, seconds=4), 10, required=6),
    # One request measures a little under 1, because the bucket refills while it is under way.
    Limit("bucket", {"limits": [BUCKET], "reserve": "bound"}, partial(most_above_refill, per_second=1), 3, required=0.5),
    of_provider("provider", 33, 16, required=2),
    Limit("slots", {"max_parallel_requests": 2}, most_in_flight, 2, required=2),
]
# A busy bucket has no savings that a pod could pass on or store twice. So each of these is idle until its step, and is
# emptied after that step and every later one.
IDLE_BUCKETS = [of_provider(f"idle-bucket-{step}", 33, 30, required=0) for step in range(STEPS)]
# Each step adds a user to each of these. Earlier users keep sending.
OF_CALLERS = [
    windowed("minute", 6, 60, required=6),
    windowed("hour", 6, 3_600, required=6),
    Limit("budget", {"limits": [BUDGET]}, partial(most_in_fixed_window, seconds=86_400), 6, required=6),
    Limit("caller-slots", {"max_parallel_requests": 2}, most_in_flight, 2, required=2),
]


def accounts(limit: Limit, steps: int) -> list[str]:
    """Returns a limit's accounts after this many steps: its deployment, or its users, of which the last is the newest."""
    has_users = limit in OF_CALLERS and "limits" in limit.settings
    return [f"{limit.name}-{step}" for step in range(steps)] if has_users else [limit.name]


class Rollout:
    def __init__(self, folder: Path, network: str) -> None:
        self.upstream, self.steps, self.stopped = Upstream(), 0, threading.Event()
        # The (account, pod) pairs with a rejection since the latest step.
        self.rejected: set[tuple[str, int]] = set()
        # The times from which callers can spend their minute again.
        self.new_minutes: list[float] = []
        self.counter = threading.Thread(target=self.counted_client, daemon=True)
        self.totals = ""
        common = {"upstream": self.upstream.base, "price": PRICE, "wait": "200ms"}
        deployments = [{"model": limit.name, **common, **limit.settings} for limit in OF_DEPLOYMENTS + IDLE_BUCKETS]
        rules = [{"each": "user", "only": accounts(limit, STEPS), **limit.settings} for limit in OF_CALLERS]
        key = {"sha256": hashlib.sha256(GATEWAY_KEY.encode()).hexdigest(), "gateway": {"user": "x-user"}}
        deployments.append({"model": "open", "unlimited": True, **common})
        deployments.append({"model": LATE, "limits": [BUCKET], **common})
        deployments.append({"model": COUNTED, "id": COUNTED, "limits": [{**BUDGET, "amount": 1_000}], **common})
        rules.append({"each": "user", "only": [COUNTED], "limits": [{**DAILY, "amount": 100_000}]})
        self.fleet = Fleet(folder, deployments, {"callers": rules, "keys": [key]}, network)

    def client(self, limit: Limit, pod: int) -> None:
        """Keeps sending to one pod. Every second request is for the limit's newest account."""
        for turn in itertools.count():
            known, rejected = accounts(limit, max(self.steps, 1)), self.rejected
            account = known[turn // 2 % len(known) if turn % 2 else -1]
            status = self.fleet.send(pod, "open" if limit in OF_CALLERS else limit.name, account, {"x-user": account})
            if status == 429:
                rejected.add((account, pod))
            if self.stopped.wait(0 if status == 200 else 0.25):
                return

    def counted_client(self) -> None:
        """Keeps sending requests that fit, to each pod in turn."""
        for pod in itertools.cycle(PODS):
            self.fleet.send(pod, COUNTED, COUNTED, {"x-user": COUNTED})
            if self.stopped.wait(0.1):
                return

    def empty(self, bucket: Limit) -> bool:
        """Sends to each pod until it rejects a request. Returns whether any was served."""
        since = time.time()
        for pod in PODS:
            for _ in range(2 * bucket.allowed):
                status = self.fleet.send(pod, bucket.name, bucket.name, {"x-user": bucket.name})
                if status != 200:
                    break
        return bool(self.upstream.of(bucket.name, since))

    def step(self, title: str, pods: list[int], program: Program, min_seconds: float = 0, has_state: bool = True) -> None:
        self.fleet.stop(pods)
        for pod in [] if has_state else pods:
            self.fleet.clear_state(pod)
        if len(pods) == len(PODS):
            self.new_minutes.append(time.time())
        self.fleet.start(pods, program)
        self.check_step(title, is_full_restart=len(pods) == len(PODS), min_seconds=min_seconds)

    def quick_step(self, title: str, program: Program, min_seconds: float = 0) -> None:
        self.fleet.replace_in_quick_succession(1, 2, program)
        self.check_step(title, is_full_restart=False, min_seconds=min_seconds)

    def check_step(self, title: str, is_full_restart: bool, min_seconds: float) -> None:
        since, self.rejected = time.time(), set()
        self.steps += 1
        with ThreadPoolExecutor(STEPS) as pool:
            list(pool.map(self.empty, IDLE_BUCKETS[: self.steps]))
        for limit in OF_DEPLOYMENTS + OF_CALLERS if self.steps == 1 else []:
            for pod in limit.pods:
                threading.Thread(target=self.client, args=(limit, pod), daemon=True).start()
        for limit in OF_DEPLOYMENTS + OF_CALLERS:
            # After all pods have restarted, callers can lose the rest of their minute (docs/failures.md).
            if limit.name != "minute" or not is_full_restart:
                until(f"{limit.name} is fully used after: {title}", partial(self.is_used, limit, since))
            if "limits" in limit.settings:
                until(f"every pod rejects {limit.name} after: {title}", partial(self.is_rejected, limit))

        time.sleep(max(0, since + min_seconds - time.time()))
        self.check_limits()
        for pod, reason in itertools.product(PODS, ["version", "payload", "fragment"]):
            dropped = self.fleet.count(pod, f'quotum_frames_rejected_total{{reason="{reason}"}}')
            assert dropped == 0, f"pod {pod} has dropped {dropped} frames for their {reason}"
        print(f"{title}: every limit holds and is usable", flush=True)

    def is_used(self, limit: Limit, since: float) -> bool:
        arrivals = self.upstream.of(accounts(limit, self.steps)[-1], since)
        # A new user's requests are simply counted, because its long window may end in between.
        return (len(arrivals) if accounts(limit, 1) != [limit.name] else limit.measure(arrivals)) >= limit.required

    def is_rejected(self, limit: Limit) -> bool:
        return all(pair in self.rejected for pair in itertools.product(accounts(limit, self.steps), limit.pods))

    def measure(self, limit: Limit, account: str) -> float:
        arrivals = self.upstream.of(account)
        restarts = self.new_minutes if limit.name == "minute" else []
        periods = itertools.pairwise([0, *restarts, math.inf])
        return max(limit.measure([each for each in arrivals if start <= each.arrived < end]) for start, end in periods)

    def check_limits(self) -> None:
        for limit in OF_DEPLOYMENTS + IDLE_BUCKETS + OF_CALLERS:
            for account in accounts(limit, self.steps):
                measured = self.measure(limit, account)
                assert measured <= limit.allowed, (
                    f"the upstream counts {measured} for {account}, but the limit is {limit.allowed}. "
                    f"Its latest requests arrived at {[each.arrived for each in self.upstream.of(account)[-30:]]}. "
                    f"All pods restarted at {self.new_minutes}."
                )
        assert not self.fleet.errors, "\n".join(self.fleet.errors[:10])

    def check_late_overrun(self) -> None:
        """Pod 0 reports an overrun after its slice has closed. The released pods repay it with their shares."""
        until("a long request is served", lambda: self.fleet.send(0, LATE, LATE, {"x-user": LATE}) == 200)
        until("the bucket has been refilled", lambda: self.fleet.send(0, LATE, "repaid", {"x-user": LATE}) == 200)
        seconds = self.upstream.of("repaid")[0].arrived - self.upstream.of(LATE)[0].arrived - LATE_SECONDS
        print(f"a late overrun of {OVERRUN_REQUESTS} s of refill closed a full bucket for {seconds:.1f} s", flush=True)
        # The bucket holds three requests and gains one a second. A slow machine can only prolong this.
        assert seconds >= OVERRUN_REQUESTS - 3, "the overrun was forgiven"

    def has_exact_totals(self, pod: int) -> bool:
        midnight = time.time() // 86_400 * 86_400
        arrivals = self.upstream.of(COUNTED)
        # A request that was under way at midnight may count in either day.
        possible = range(
            sum(each.sent >= midnight for each in arrivals), sum(each.arrived >= midnight for each in arrivals) + 1
        )
        cents = round(self.fleet.used(pod, f"deployment={COUNTED}") * 100, 3)
        requests = self.fleet.used(pod, f"each=user&value={COUNTED}")
        self.totals = f"the upstream counts {possible[-1]} requests, and pod {pod} reports {requests} and {cents:g} cents"
        return cents in possible and requests in possible

    def check_totals(self) -> None:
        self.stopped.set()
        self.counter.join()
        for pod in PODS:
            try:
                until("the totals are exact", partial(self.has_exact_totals, pod))
            finally:
                print(self.totals, flush=True)

    def run(self, released: Program, current: Program) -> None:
        self.step("three released pods start", list(PODS), released)
        self.counter.start()
        # No running pod has then seen the day's usage.
        self.step("all released pods restart", list(PODS), released)

        # A pod without state, as in a Deployment, has no record of its own that the day was used.
        self.step("pod 0 is upgraded without its state", [0], current, has_state=False)
        self.check_late_overrun()
        self.quick_step("pod 2 stops right after pod 1 is upgraded, and is upgraded too", current, TAKEOVER_SECONDS)
        for pod in PODS:
            self.step(f"pod {pod} is rolled back without its state", [pod], released, has_state=False)
        self.quick_step("pods 1 and 2 are upgraded in quick succession", current)
        self.quick_step("pods 1 and 2 are rolled back in quick succession", released)

        self.step("all pods are upgraded at once", list(PODS), current, TAKEOVER_SECONDS)
        self.step("all pods are rolled back at once", list(PODS), released)

        for bucket in IDLE_BUCKETS:
            until(f"{bucket.name} is refilled", partial(self.empty, bucket))
        self.check_totals()
        self.check_limits()
        for limit in OF_DEPLOYMENTS + IDLE_BUCKETS + OF_CALLERS:
            total = sum(len(self.upstream.of(account)) for account in accounts(limit, self.steps))
            most = max(self.measure(limit, account) for account in accounts(limit, self.steps))
            print(f"{limit.name:18}{total:5} requests, at most {most:.2g} of {limit.allowed}")
            assert total > 0, f"no request of {limit.name} was served"


def main(arguments: list[str]) -> None:
    if len(arguments) < 2 or arguments[2:] not in ([], ["whole_limit"]):
        sys.exit(__doc__)
    has_preset = "whole_limit" in arguments[2:]
    released = Program(arguments[0], {"QUOTUM_PRESET": "whole_limit"} if has_preset else {})
    current = Program(arguments[1], {})

    with tempfile.TemporaryDirectory() as folder:
        rollout = Rollout(Path(folder), network="127.59" if has_preset else "127.58")
        try:
            rollout.run(released, current)
        except AssertionError as error:
            sys.exit(f"{rollout.fleet.logs()}\nFAILED: {error}")
        finally:
            rollout.stopped.set()
            rollout.fleet.close()


if __name__ == "__main__":
    main(sys.argv[1:])
