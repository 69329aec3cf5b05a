"""A fake provider that records every request, and the rules by which its record is judged.

A request was reserved between being sent and arriving. It counts against an interval only if both times lie inside it, so a
slow machine cannot cause a failure.
"""

import sys
import threading
import time
from collections import Counter, defaultdict
from pathlib import Path
from typing import NamedTuple

# This folder has no shell script that could set PYTHONPATH.
sys.path.append(str(Path(__file__).resolve().parents[1] / "mock"))
from mock_upstream import MockUpstream, Request, Response, completion

OUTPUT_TOKENS = 10
# This account's response outlasts its slice of a bucket, and exceeds its `max_tokens` by that of this many requests.
LATE, LATE_SECONDS, OVERRUN_REQUESTS = "late", 8, 15


class Arrival(NamedTuple):
    sent: float
    arrived: float
    # The account's open requests, including this one.
    in_flight: int


class Upstream(MockUpstream):
    def __init__(self) -> None:
        super().__init__(self.respond)
        self.lock = threading.Lock()
        self.arrivals: dict[str, list[Arrival]] = defaultdict(list)
        self.in_flight: Counter[str] = Counter()

    def of(self, account: str, since: float = 0) -> list[Arrival]:
        with self.lock:
            return [arrival for arrival in self.arrivals[account] if arrival.sent >= since]

    def respond(self, request: Request) -> Response:
        account, sent = request.json()["messages"][0]["content"].split()
        with self.lock:
            self.in_flight[account] += 1
            self.arrivals[account].append(Arrival(float(sent), time.time(), self.in_flight[account]))
        time.sleep(0.3 if "slots" in account else 0)  # The response time, so that these requests overlap.
        with self.lock:
            self.in_flight[account] -= 1
        if account == LATE:
            time.sleep(LATE_SECONDS)
        return Response(completion(5, OUTPUT_TOKENS * (1 + OVERRUN_REQUESTS if account == LATE else 1)))


def most_in_fixed_window(arrivals: list[Arrival], seconds: int) -> int:
    windows = Counter(each.sent // seconds for each in arrivals if each.sent // seconds == each.arrived // seconds)
    return max(windows.values(), default=0)


def most_in_any_interval(arrivals: list[Arrival], seconds: int) -> int:
    starts = [each.sent for each in arrivals]
    return max((sum(start <= each.sent and each.arrived < start + seconds for each in arrivals) for start in starts), default=0)


def most_above_refill(arrivals: list[Arrival], per_second: float) -> float:
    """Returns the smallest burst with which a token bucket admits these requests."""
    most = 0.0
    for first in arrivals:
        ends = sorted(each.arrived for each in arrivals if each.sent >= first.sent)
        most = max(most, *(count - per_second * (end - first.sent) for count, end in enumerate(ends, 1)))
    return most


def most_in_flight(arrivals: list[Arrival]) -> int:
    return max((each.in_flight for each in arrivals), default=0)
