"""Tests that three pods enforce one shared limit for real Envoys."""

from __future__ import annotations

import socket
import tempfile
import threading
import time
import unittest
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from fleet import RULES, Client, Envoy, Pod, Upstream, free_port

TENANTS = 50
LIMIT = 100
BUDGET = 1_000


def wait_until(condition: Callable[[], bool], what: str, timeout: float = 60) -> None:
    deadline = time.monotonic() + timeout
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(what)
        time.sleep(0.05)


def enter_a_window(seconds: int, length: int = 60) -> None:
    """Waits for the next window if fewer than `seconds` remain, so that a test's count stays in one window.

    Also skips the start of a window, because the pods' clock can lag by up to 4 ms.
    """
    wait_until(lambda: 0.1 < time.time() % length < length - seconds, "the next window did not start", timeout=seconds + 60)


def allowed_since(start: float) -> int:
    """Returns a tenant's limit in all windows since this Unix time. On a busy machine, a test can outlast its minute."""
    return LIMIT * int(time.time() // 60 - (start - 0.1) // 60 + 1)


class WithPods(unittest.TestCase):
    def setUp(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.path = Path(folder.name)
        (self.path / "rules").mkdir()
        for domain in ("llm", "estimates"):
            (self.path / "rules" / f"{domain}.yaml").write_text(RULES.replace("DOMAIN", domain))
        gossip = [free_port(socket.SOCK_DGRAM) for _ in range(3)]
        self.pods = [Pod(self.path, number, gossip) for number in range(3)]
        for pod in self.pods:
            self.addCleanup(pod.kill)
        wait_until(lambda: all(pod.is_healthy() for pod in self.pods), "the pods are not ready")


class Replaced(WithPods):
    def offer(self, tenant: str, hits: int) -> int:
        """Sends `hits` requests to the pods in turn, and returns how many were admitted."""
        return sum(self.pods[turn % 3].admits("hourly", tenant, 1) for turn in range(hits))

    def test_hourly_limits_survive_replacing_every_pod(self) -> None:
        enter_a_window(60, length=3_600)
        tenants = [f"t{number}" for number in range(10)]
        self.assertEqual([self.offer(tenant, 60) for tenant in tenants], [60] * 10)
        for pod in self.pods:
            pod.replace()
            wait_until(pod.is_healthy, "a new pod is not ready")
        rest = [self.offer(tenant, 60) for tenant in tenants]
        self.assertLessEqual(max(rest), 40)
        new = [self.offer(f"new{number}", 110) for number in range(10)]
        self.assertLessEqual(max(new), 100)
        print(
            f"after all pods were replaced: {sum(rest) / 400:.2f} of the remaining quota, {sum(new) / 1000:.2f} of new limits"
        )
        self.assertGreaterEqual(sum(rest), 0.95 * 400, rest)
        self.assertGreaterEqual(sum(new), 0.95 * 1_000, new)


class Envoys(WithPods):
    def setUp(self) -> None:
        super().setUp()
        self.upstream = Upstream()
        self.addCleanup(self.upstream.server_close)
        self.addCleanup(self.upstream.shutdown)
        self.envoys = [Envoy(self.path, f"envoy-{name}", self.pods, self.upstream.server_port) for name in "ab"]
        for envoy in self.envoys:
            self.addCleanup(envoy.end)
        wait_until(lambda: all(self.responds(envoy) for envoy in self.envoys), "the Envoys do not respond")

    def responds(self, envoy: Envoy) -> bool:
        try:
            with Client(envoy) as client:
                return client.ask("/", "nobody") == 200
        except OSError:
            return False

    def offer(self, tenants: list[str], times: int, path: str = "/") -> Counter[int]:
        """Sends `times` requests per tenant through both Envoys concurrently. Returns the count of each status."""
        statuses: Counter[int] = Counter()

        def ask(envoy: Envoy, part: int) -> None:
            with Client(envoy) as client:
                for turn in range(part, times, 4):
                    statuses.update(client.ask(path, tenant) for tenant in tenants[turn % 7 :] + tenants[: turn % 7])

        threads = [threading.Thread(target=ask, args=(self.envoys[part % 2], part)) for part in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        return statuses

    def test_the_limit_is_enforced_across_pods_when_one_dies(self) -> None:
        enter_a_window(40)
        start = time.time()
        tenants = [f"t{number}" for number in range(TENANTS)]
        statuses = self.offer(tenants, 5 * LIMIT)
        used = [self.upstream.seen[tenant] for tenant in tenants]
        self.assertLessEqual(max(used), allowed_since(start))
        self.assertGreaterEqual(sum(used), 0.97 * LIMIT * TENANTS, used)
        self.assertEqual(set(statuses), {200, 429})

        enter_a_window(15)
        start = time.time()
        self.pods[0].kill()
        late = [f"late{number}" for number in range(5)]
        killed = time.monotonic()
        wait_until(
            lambda: set(self.offer(late, 4)) <= {200, 429} or time.monotonic() > killed + 3, "the wait after the kill timed out"
        )
        statuses = self.offer(late, 2 * LIMIT)
        self.assertLessEqual(set(statuses), {200, 429}, "requests still fail 3 s after the pod was killed")
        self.assertLessEqual(max(self.upstream.seen[tenant] for tenant in late), allowed_since(start))
        new = [f"new{number}" for number in range(10)]
        self.offer(new, 5 * LIMIT)
        used = [self.upstream.seen[tenant] for tenant in new]
        self.assertLessEqual(max(used), allowed_since(start))
        print(f"after a pod was killed, new tenants got {sum(used) / LIMIT / len(new):.2f} of their limits")
        self.assertGreaterEqual(sum(used), 0.3 * LIMIT * len(new), used)

    def test_hourly_limits_are_enforced_under_faults(self) -> None:
        """One pod is killed and replaced, and another is paused and resumed."""
        enter_a_window(100, length=3_600)
        tenants = [f"t{number}" for number in range(10)]
        self.offer(tenants, LIMIT // 2, "/hourly")

        def new(fault: str, minimum: float) -> None:
            fault_time = time.monotonic()
            wait_until(
                lambda: bool(self.offer(["probe"], 4)) and time.monotonic() > fault_time + 3,
                "the wait after the fault timed out",
            )
            names = [f"{fault}, {number}" for number in range(20)]
            statuses = self.offer(names, 2 * LIMIT, "/hourly")
            self.assertLessEqual(set(statuses), {200, 429}, f"requests still fail 3 s after the fault: {fault}")
            used = sum(self.upstream.seen[name] for name in names) / LIMIT / len(names)
            print(f"{fault}: new tenants got {used:.2f} of their limits")
            self.assertGreaterEqual(used, minimum)

        self.pods[0].kill()
        new("one is dead", 0.6)
        self.pods[0].start()
        wait_until(self.pods[0].is_healthy, "a new pod is not ready")
        self.pods[1].set_paused(True)
        new("one is new, and one stands still", 0.3)
        self.pods[1].set_paused(False)
        new("all go on", 0.6)
        self.offer(tenants, LIMIT, "/hourly")
        # The probe's limit is per minute, and this test may run into the next minute.
        over = {tenant: seen for tenant, seen in self.upstream.seen.items() if seen > LIMIT and tenant != "probe"}
        self.assertEqual(over, {})

    def test_estimates_are_refunded_and_late_charges_apply_on_all_pods(self) -> None:
        enter_a_window(20)
        clients = [self.enterContext(Client(envoy)) for envoy in self.envoys]
        statuses = [clients[turn % 2].ask("/estimated", "e", estimate=100, unused=90) for turn in range(120)]
        passed = statuses.count(200)
        print(f"reserved 100, used 10, of {BUDGET}: {passed} requests")
        self.assertTrue(82 <= passed <= 91, passed)
        statuses = []

        def all_charges_arrived() -> bool:
            """Envoy reports a response's usage only after the client has received the response."""
            return sum(pod.charge_count("llm", 300) for pod in self.pods) >= len(statuses)

        for turn in range(12):
            statuses.append(clients[turn % 2].ask("/told", "s", used=300))
            wait_until(all_charges_arrived, "a charge did not arrive")
        # One pod's debt may not yet have reached the pod that holds the remaining quota.
        self.assertIn(statuses, [[200] * passed + [429] * (12 - passed) for passed in (4, 5)])


if __name__ == "__main__":
    unittest.main()
