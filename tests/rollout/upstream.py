"""A fake provider that records every request, and the rules by which its record is judged.

A request was reserved between being sent and arriving. It counts against an interval only if both times lie inside it, so a
slow machine cannot cause a failure.
"""

import json
import threading
import time
from collections import Counter, defaultdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

OUTPUT_TOKENS = 10


class Arrival(NamedTuple):
    sent: float
    arrived: float
    # The account's open requests, including this one.
    in_flight: int


class Upstream(ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.lock = threading.Lock()
        self.arrivals: dict[str, list[Arrival]] = defaultdict(list)
        self.in_flight: Counter[str] = Counter()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def of(self, account: str, since: float = 0) -> list[Arrival]:
        with self.lock:
            return [arrival for arrival in self.arrivals[account] if arrival.sent >= since]


class Handler(BaseHTTPRequestHandler):
    server: Upstream

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        account, sent = request["messages"][0]["content"].split()
        upstream = self.server
        with upstream.lock:
            upstream.in_flight[account] += 1
            upstream.arrivals[account].append(Arrival(float(sent), time.time(), upstream.in_flight[account]))
        time.sleep(0.3 if "slots" in account else 0)  # The response time, so that these requests overlap.
        with upstream.lock:
            upstream.in_flight[account] -= 1
        usage = {"prompt_tokens": 5, "completion_tokens": OUTPUT_TOKENS, "total_tokens": 5 + OUTPUT_TOKENS}
        body = json.dumps({"choices": [{"index": 0, "message": {"content": "ok"}}], "usage": usage}).encode()
        self.send_response(200)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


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
