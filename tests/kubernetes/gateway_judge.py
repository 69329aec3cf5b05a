"""Load and verdicts of the Envoy Gateway scenario, from Envoy's counters and from what its clients receive."""

import collections
import contextlib
import http.client
import random
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from gateway_parts import LISTENERS, ControlPlane, Envoy
from judge import report
from namespace import Namespace
from traffic import HOST

WINDOW = 60
ROUTES = ("global", "client")
# Each route of each listener gets about RATE requests a second, from CLIENTS clients, sent by SENDERS threads.
RATE, CLIENTS, SENDERS = 10, 30, 3


@dataclass(frozen=True)
class Admission:
    """A request that quotum admitted under a rule. Only those get a 200 with x-ratelimit headers."""

    listener: str
    route: str
    client: str
    window: int
    limit: int  # The highest that the control plane had published for the route when the response arrived.


class GatewayJudge:
    def __init__(self, namespace: Namespace, plane: ControlPlane, envoy: Envoy, problems: list[str]) -> None:
        self.namespace, self.plane, self.envoy = namespace, plane, envoy
        self.limits = dict.fromkeys(ROUTES, 0)
        self.admissions: list[Admission] = []
        self.problems = problems
        self._title = ""
        self._restarts: set[str] = set()

    def expect(self, condition: object, problem: str) -> None:
        if not condition:
            self.problems.append(f"{self._title}: {problem}")

    def _send(self, listener: str, route: str, stop: threading.Event) -> None:
        while not stop.wait(random.expovariate(RATE / SENDERS)):
            client = f"client-{random.randrange(CLIENTS)}" if route == "client" else ""
            with contextlib.closing(http.client.HTTPConnection(HOST, self.envoy.ports[listener], timeout=30)) as connection:
                sent = time.time()
                connection.request("GET", f"/{route}", headers={"x-client": client})
                response = connection.getresponse()
            if response.status == 200 and (reset := response.getheader("x-ratelimit-reset")):
                window = int(sent // WINDOW)
                if time.time() // WINDOW != window:  # Only the response shows on which side of the boundary it was decided.
                    window = round((sent + int(reset)) / WINDOW) - 1
                self.admissions.append(Admission(listener, route, client, window, self.limits[route]))

    @contextlib.contextmanager
    def _load(self) -> Iterator[None]:
        stop, targets = threading.Event(), [(listener, route) for listener in LISTENERS for route in ROUTES] * SENDERS
        with ThreadPoolExecutor(len(targets)) as pool:
            senders = [pool.submit(self._send, *target, stop) for target in targets]
            try:
                yield
            finally:
                stop.set()
        for sender in senders:
            sender.result()

    @contextlib.contextmanager
    def step(self, title: str, is_limited: bool = True, has_errors: bool = False) -> Iterator[None]:
        """Runs the body under load. No request is in flight before or after it, so the counters match the responses.

        `is_limited`: a rule applies throughout. `has_errors`: calls may fail for other reasons than the timeout.
        """
        self._title, began, known = title, time.time(), len(self.problems)
        before = {name: self.envoy.counters(name) for name in LISTENERS}
        first, responses = len(self.admissions), self.plane.count("sent")
        with self._load():
            yield
        took, lines = time.time() - began, []
        for name in LISTENERS:
            count = {key: value - before[name][key] for key, value in self.envoy.counters(name).items()}
            calls, failed = count["ok"] + count["over_limit"] + count["error"], count["error"] - count["timeout"]
            unlimited = count["ok"] - sum(each.listener == name for each in self.admissions[first:])
            self.expect(count["ok"] + count["over_limit"] > calls / 2 or has_errors, f"most calls of `{name}` failed")
            self.expect(not unlimited or not is_limited, f"{unlimited} calls of `{name}` got OK without a rule")
            self.expect(not failed or has_errors, f"{failed} calls of `{name}` failed before the timeout")
            lines.append(
                f"\n    {name}: {calls} calls, {count['ok']} OK, {count['over_limit']} over the limit, "
                f"{count['timeout']} timeouts ({count['timeout'] / max(calls, 1):.2%}), {failed} other errors, "
                f"{count['failure_mode_allowed']} let through by failing open"
            )
        responses = self.plane.count("sent") - responses
        self.expect(responses < 10 + 3 * took, f"the control plane sent {responses} snapshots")
        self.expect(all(pod.is_ready for pod in self.namespace.pods()), "a pod is not ready")
        # The log of a container's first run ends in .0.log.
        restarts = {log.name for log in self.namespace.folder.glob("logs/*.log") if not log.name.endswith(".0.log")}
        self.expect(restarts == self._restarts, f"containers were restarted: {sorted(restarts - self._restarts)}")
        self._restarts = restarts
        verdict = "FAILED" if self.problems[known:] else "ok"
        report(self.namespace.name, f"{title} ({took:.0f} s): {verdict}; {responses} snapshots sent{''.join(lines)}")

    def finish(self) -> None:
        """Checks every window. A run proves nothing unless each kind of limit was nearly reached."""
        self._title = "all windows"
        counts: collections.Counter[tuple[str, str, str, int]] = collections.Counter()
        peaks: dict[tuple[str, str], dict[int, float]] = {(name, route): {} for name in LISTENERS for route in ROUTES}
        for each in self.admissions:
            key, windows = (each.listener, each.route, each.client, each.window), peaks[each.listener, each.route]
            counts[key] += 1
            windows[each.window] = max(windows.get(each.window, 0), counts[key] / each.limit)
        for (name, route), windows in peaks.items():
            peak = max(windows.values(), default=0)
            self.expect(peak <= 1, f"OK responses of `{name}` reached {peak:.1%} of the {route} limit")
            self.expect(peak >= 0.8, f"OK responses of `{name}` reached only {peak:.1%} of the {route} limit")
            figures = " ".join(f"{100 * share:.0f}" for _, share in sorted(windows.items()))
            report(self.namespace.name, f"{name}, {route}: highest count of OK responses per window, % of the limit: {figures}")
