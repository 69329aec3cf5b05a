"""Pass and fail checks, based on the upstream's request count in each window, or on its token bucket."""

import collections
import contextlib
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass

from fleets import EDGE_SECONDS
from shell import sleep_until, wait_for
from traffic import REQUESTS, Traffic

# A request with any other result is lost.
ANSWERS = ("200", "429")


def report(scenario: str, text: str) -> None:
    print(f"{time.strftime('%T')} [{scenario}] {text}\n", end="", flush=True)


@dataclass
class Step:
    title: str
    # With --utilisation, each window that starts after `floor_after` must reach `floor` percent.
    floor: int = 0
    floor_after: float = 0
    is_lossless: bool = False


class Judge:
    """Divides a scenario into steps. Every window belongs to at least one step."""

    def __init__(self, name: str, traffic: Traffic, window: int, utilisation: bool, has_bucket: bool = False) -> None:
        self.name, self.traffic, self.window, self.utilisation = name, traffic, window, utilisation
        self.has_bucket = has_bucket
        self.problems: list[str] = []
        self._first = self._next = self._window_at(time.time())
        self._pending: list[threading.Thread] = []

    def _window_at(self, instant: float) -> int:
        return int(instant // self.window)

    def _percent(self, first: int, last: int) -> dict[int, float]:
        counts = collections.Counter(map(self._window_at, list(self.traffic.arrivals)))
        return {number: 100 * counts[number] / REQUESTS for number in range(first, last + 1)}

    def _highest_level(self, first: int, last: int) -> float:
        """Returns the highest usage in these windows, as a percentage of a window's limit or of the bucket's capacity."""
        if not self.has_bucket:
            return max(self._percent(first, last).values())
        highest = used = previous = 0.0
        for arrival in list(self.traffic.arrivals):
            refill = (arrival - previous) * REQUESTS / self.window
            used, previous = max(used - refill, 0) + 1, arrival
            if first <= self._window_at(arrival) <= last:
                highest = max(highest, used)
        return 100 * highest / REQUESTS

    def _peak(self) -> float:
        return max(self._percent(self._first, self._window_at(time.time())).values())

    def wait_for_phase(self, fraction: float) -> int:
        """Waits until this fraction of a window has passed, and returns that in seconds."""
        second = round(fraction * self.window)
        time.sleep((second - time.time()) % self.window)
        return second

    def wait_for_full_window(self) -> None:
        """Keeps the partial windows of a cold start out of the steps that have a floor.

        A request in a window's edge is also charged to the next window, which is then partial too.
        """

        def is_full() -> bool:
            early = [arrival for arrival in list(self.traffic.arrivals) if arrival % self.window < self.window - EDGE_SECONDS]
            return any(100 * count / REQUESTS >= 95 for count in collections.Counter(map(self._window_at, early)).values())

        if self.utilisation:
            wait_for("a window that reaches 95%", is_full, 180 + 3 * self.window)

    def wait_for_windows(self, after: float, count: int) -> None:
        """Waits until the last of `count` windows that start after this instant has begun."""
        sleep_until((self._window_at(after) + count) * self.window)

    @contextlib.contextmanager
    def step(self, title: str, floor: int = 0, is_lossless: bool = False) -> Iterator[Step]:
        """Ends when the upstream receives a request after the body has run. Its line is printed when that window ends.

        The step's own requests are those sent while the body ran. A lossless step also waits for their results, so that
        the next step's action cannot break them.
        """
        step, began = Step(title, floor, is_lossless=is_lossless), time.time()
        yield step
        ended = time.time()
        if is_lossless:
            wait_for(f"the requests of `{title}`", lambda: not self.traffic.has_running(ended), interval=0.2)
        arrivals = self.traffic.arrivals
        wait_for(f"traffic after `{title}`", lambda: arrivals and arrivals[-1] > ended, 180 + 3 * self.window, 0.2)
        first, last = min(self._next, self._window_at(began)), self._window_at(time.time())
        self._next = last + 1
        self._pending.append(threading.Thread(target=self._judge, args=[step, first, last, began, ended]))
        self._pending[-1].start()

    def _judge(self, step: Step, first: int, last: int, began: float, ended: float) -> None:
        sleep_until((last + 1) * self.window + 0.2)
        used = self._percent(first, last)
        floored = [number for number in used if step.floor and number * self.window > step.floor_after]
        problems = ["over the limit"] if self._highest_level(first, last) > 100 else []
        if self.utilisation and step.floor and min((used[number] for number in floored), default=0) < step.floor:
            problems.append(f"below {step.floor}%")

        results = collections.Counter(result for sent, result in list(self.traffic.results) if began <= sent < ended)
        lost = sum(count for result, count in results.items() if result not in ANSWERS)
        if step.is_lossless and lost:
            problems.append(f"lost {lost} of {results.total()} requests")

        self.problems += [f"{step.title}: {problem}" for problem in problems]
        figures = " ".join(f"{'| ' * (floored[:1] == [number] != [first])}{percent:.0f}" for number, percent in used.items())
        verdict = ", ".join(problems).upper() or "ok"
        title = f"{step.title} ({ended - began:.0f} s)"
        report(self.name, f"{title}: {verdict}; % of the limit: {figures}; responses: {dict(results)}")

    def finish(self) -> None:
        """Waits for the open steps. A run proves nothing unless requests were both served and limited."""
        for thread in self._pending:
            thread.join()
        last = self._window_at(time.time())
        if last >= self._next and (percent := self._highest_level(self._next, last)) > 100:
            self.problems.append(f"after the last step: {percent:.0f}% of the limit")
        if self._peak() < 80:
            self.problems.append(f"no window reached 80% of the limit; the highest had {self._peak():.0f}%")
        if not any(result == "429" for _, result in list(self.traffic.results)):
            self.problems.append("no request was limited")
