"""Monthly budgets through rollouts, scaling and crashes, judged by the cost of the requests that reach the upstream."""

import collections
import contextlib
import itertools
import time
import traceback
import urllib.request
from collections.abc import Callable
from pathlib import Path

from budget_fleet import BUDGET, PODS, STEADY, STEADY_BUDGET, BudgetFleet
from budget_traffic import OK, SPENT, Client, Upstream
from judge import report
from namespace import Namespace, Pod
from nodes import Cluster
from shell import Failure, wait_for

SCENARIOS = ("budget",)

# Values of `max_tokens`. A budget of one dollar covers 498 TINY, 199 SMALL or 50 LARGE requests.
TINY, SMALL, LARGE = 20, 50, 199
PARALLEL, FITTING = 200, 50

FLOOR = 98


class Steps:
    def __init__(self, namespace: Namespace) -> None:
        self.namespace, self.fleet = namespace, BudgetFleet(namespace)
        self.upstream, self.client = Upstream(), Client()
        self.problems: list[str] = []
        self.spent: list[str] = []  # The users who have no room for another SMALL request.
        self.numbers = itertools.count(1)

    def run(self) -> None:
        fleet = self.fleet
        fleet.install(self.upstream.base, self.client.key)
        self.report(f"install: a user could spend {self.spend('install', 'early', SMALL)}")
        self.burst()
        self.step("rollout", fleet.roll)
        self.step(f"kill -9 of one pod of {PODS}", lambda pods: fleet.kill(pods[:1]))
        self.step(f"scale-down from {PODS} pods to 1", lambda _: fleet.scale(1))
        self.step("kill -9 of the only pod", fleet.kill)
        self.step(f"scale-up to {PODS} pods", lambda _: fleet.scale(PODS))  # Five volumes return with old logs.
        self.step("delete pod --all", fleet.delete_all)
        self.step("kill -9 of all pods", fleet.kill)
        before = self.percent(STEADY)
        self.report(f"the steady user spent {before:.2f}% in the steps, and in all {self.spend('end', STEADY, LARGE, TINY)}")

    def report(self, text: str) -> None:
        report(self.namespace.name, text)

    def percent(self, user: str) -> float:
        return sum(self.upstream.costs(user)) / (10_000 * (STEADY_BUDGET if user == STEADY else BUDGET))

    def spend(self, title: str, user: str, *sizes: int, until: float = 100) -> str:
        """Sends sequential requests of each size until the budget is reported as spent, or more than `until` percent is used.

        Other failures are retried for long enough that a dead pod is confirmed. Returns a summary.
        """
        began, retried = time.monotonic(), collections.Counter()
        for size in sizes:
            while self.percent(user) <= until and (result := self.client.call(self.fleet.service, user, size)) != SPENT:
                if result != OK:
                    retried[result] += 1
                    if retried.total() > 180:
                        raise Failure(f"{title}: {user} is stuck at {self.percent(user):.2f}% with {dict(retried)}")
                    time.sleep(1)
        used = self.percent(user)
        if used < min(FLOOR, until):
            self.problems.append(f"{title}: {user} could spend only {used:.2f}%")
        if until == 100:
            self.spent.append(user)
        return f"{used:.2f}% in {time.monotonic() - began:.0f} s" + f" after retrying {dict(retried)}" * bool(retried)

    def burst(self) -> None:
        """The responses take so long that all calls are in flight together."""
        pods = self.namespace.pods()
        for thread in [self.client.start(pods[call % PODS].address, "burst", LARGE, 5) for call in range(PARALLEL)]:
            thread.join()
        admitted, results = len(self.upstream.costs("burst")), self.results("burst")
        self.report(f"{PARALLEL} parallel calls against a budget for {FITTING}: {admitted} admitted; responses: {results}")
        if admitted != FITTING:
            self.problems.append(f"{admitted} parallel calls were admitted instead of {FITTING}")

    def results(self, user: str, since: float = 0) -> dict[str, int]:
        results = list(self.client.results)
        return dict(collections.Counter(result for sent, _, name, result in results if name == user and sent >= since))

    def step(self, title: str, operation: Callable[[list[Pod]], None]) -> None:
        """Runs the operation under load, and then checks a new user, a half-spent one and all spent ones."""
        number, service = next(self.numbers), self.fleet.service
        fresh, half, slow = f"fresh{number}", f"half{number}", f"slow{number}"
        self.spend(title, half, SMALL, until=50)
        pods, began = self.namespace.pods(), time.time()
        with self.client.load(service, STEADY, TINY, 5), self.client.load(service, "early", SMALL, 1):
            # The load alone could leave a pod without a request in flight.
            for pod in pods:
                self.client.start(pod.address, slow, SMALL, 10)
            wait_for("a slow request from every pod", lambda: len(self.upstream.costs(slow)) >= len(pods), 30, 0.1)
            operation(pods)
            took = time.time() - began
            usable = f"a new user could spend {self.spend(title, fresh, SMALL)}"
            usable += f", a half-spent one {self.spend(title, half, SMALL)}"
        load = self.results(STEADY, began)
        self.report(f"{title} ({took:.0f} s): {usable}; responses with budget left: {load}")
        if SPENT in load or OK not in load:
            self.problems.append(f"{title}: the steady user has budget left, but got {load}")
        self.expect_rejections(title)
        self.save_status(f"step-{number}")

    def expect_rejections(self, title: str) -> None:
        for pod in self.namespace.pods():
            results = {user: self.client.call(pod.address, user, SMALL) for user in self.spent}
            if wrong := {user: result for user, result in results.items() if result != SPENT}:
                self.problems.append(f"{title}: at {pod.name}, users without budget got {wrong}")

    def save_status(self, name: str) -> None:
        folder = self.namespace.folder / "status"
        folder.mkdir(exist_ok=True)
        for pod in self.namespace.pods():
            with contextlib.suppress(OSError), urllib.request.urlopen(f"http://{pod.address}:9090/status", timeout=5) as page:
                (folder / f"{name}.{pod.name}.json").write_bytes(page.read())

    def finish(self) -> None:
        """A user's total only grows, so one check at the end covers every instant."""
        self.upstream.shutdown()
        users = sorted({user for _, user, _ in self.upstream.arrivals})
        self.problems += [f"{user} spent {self.percent(user):.2f}% of the budget" for user in users if self.percent(user) > 100]
        for name, rows in (("arrivals", self.upstream.arrivals), ("responses", self.client.results)):
            (self.namespace.folder / f"{name}.txt").write_text("".join(" ".join(map(str, row)) + "\n" for row in list(rows)))
        self.save_status("end")


def play(name: str, cluster: Cluster, out: Path) -> list[str]:
    """Runs one scenario and returns its problems."""
    began, namespace = time.monotonic(), Namespace(name, cluster, out / name)
    steps = Steps(namespace)
    try:
        steps.run()
    except Exception as error:  # The other scenarios continue.
        steps.problems.append(str(error) if isinstance(error, Failure) else traceback.format_exc())
    steps.finish()
    verdict = "FAILED" if steps.problems else "passed"
    report(name, f"{verdict} ({time.monotonic() - began:.0f} s); warnings in the pods' logs: {namespace.warnings()}")
    namespace.close()
    return steps.problems
