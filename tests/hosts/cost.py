"""Prints what a request costs in a whole fleet: beside LiteLLM's Rust server, and with a budget. Start it with `run`.

Needs wrk and an idle machine. `cost.py litellm` and `cost.py budget` print one table each.
"""

import hashlib
import importlib.metadata
import re
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

from compare import litellm
from hosts import KEY, MODEL, QUOTUM, Fleet, new_address

ROUNDS, SECONDS, CONNECTIONS, USERS = 5, 2, 16, 200
TOKENS = {"unit": "tokens", "amount": 10**11, "window": "60s"}
REQUESTS = [("2 kB", 1, False), ("2 kB, streamed", 1, True), ("200 kB", 99, False), ("200 kB, streamed", 99, True)]
# 2 kB of English. It is frozen, so that measurements stay comparable.
TEXT = Path(__file__).with_name("prompt.txt").read_text()


class Cost(NamedTuple):
    microseconds: float
    wake_ups: float
    writes: float
    datagrams: float


def number(pattern: str, text: str) -> float:
    found = re.search(pattern, text, re.MULTILINE)
    assert found, text
    return float(found[1])


def totals(fleet: Fleet) -> Cost:
    """Returns the counters of all processes but the first, which is the upstream, and those of the network namespace."""
    folders = [Path("/proc", str(process.pid)) for process in fleet.processes[1:]]
    ticks = sum(int(field) for it in folders for field in (it / "stat").read_text().rsplit(")")[1].split()[11:13])
    threads = [thread.read_text() for it in folders for thread in it.glob("task/*/status")]
    return Cost(
        ticks * 10_000,
        sum(number(r"^voluntary_ctxt_switches:\s+(\d+)", thread) for thread in threads),
        sum(number(r"^syscw: (\d+)", (it / "io").read_text()) for it in folders),
        number(r"^Udp: \d+ \d+ \d+ (\d+)", Path("/proc/net/snmp").read_text()),
    )


def load(fleet: Fleet, url: str, turns: int, is_stream: bool, connections: int = CONNECTIONS) -> tuple[Cost, int, float]:
    """Returns the cost of one round, its number of requests and their median latency in milliseconds."""
    messages = [{"role": ("user", "assistant")[turn % 2], "content": TEXT} for turn in range(turns)]
    body = fleet.write({"model": MODEL, "max_tokens": 100, "stream": is_stream, "messages": messages})
    script = fleet.folder / "load.lua"
    script.write_text(f"""
        body, count = io.open('{body}'):read('*a'), 0
        function request()
            count = count + 1
            headers = {{['content-type'] = 'application/json', authorization = 'Bearer {KEY}', ['x-user'] = count % {USERS}}}
            return wrk.format('POST', nil, headers, body)
        end
        function done(summary, latency) print('median ' .. latency:percentile(50)) end""")
    before = totals(fleet)
    command = ["wrk", "-t1", f"-c{connections}", f"-d{SECONDS}", "-s", str(script), f"http://{url}"]
    report = subprocess.check_output(command, text=True)
    assert "Non-2xx" not in report, report + fleet.logs()
    cost = Cost(*(after - earlier for after, earlier in zip(totals(fleet), before)))
    return cost, int(number(r"(\d+) requests in", report)), number(r"^median (\d+)", report) / 1_000


def quotum(fleet: Fleet, has_budget: bool) -> str:
    key = {"sha256": hashlib.sha256(KEY.encode()).hexdigest(), "gateway": {"user": "x-user"}}
    budget = {"each": "user", "limits": [{"unit": "usd", "amount": 100_000, "kind": "month"}]}
    callers = fleet.write({"keys": [key], "callers": [budget] if has_budget else []})
    price = {"input": 2.5, "output": 10}
    deployment = {"model": MODEL, "upstream": f"http://{fleet.upstream}/v1", "limits": [TOKENS], "price": price}
    addresses = [new_address() for _ in fleet.seeds]
    for address in addresses:
        config = {"proxy": {"listen": address, "callers_file": callers}, "deployments": [deployment]}
        state = {"node": {"state_dir": str(fleet.folder / address)}}
        fleet.start(QUOTUM, "serve", "--config", fleet.write(config | state), **fleet.pod_variables())
    return f"{addresses[0]}/v1/messages"


def beside_litellm() -> None:
    print("litellm", importlib.metadata.version("litellm"))
    print("| request | quotum, us | LiteLLM and Valkey, us | ratio | median latency, ms | LiteLLM's, ms |")
    print("|---|" + "---:|" * 5)
    with Fleet() as ours, Fleet() as theirs:
        for fleet in (ours, theirs):
            fleet.stub()
        sides = [(ours, quotum(ours, False)), (theirs, litellm(theirs, "rust", {"tpm": 10**11}, True)[0])]
        for fleet, url in sides:
            fleet.wait()
            load(fleet, url, 1, False)
        for name, turns, is_stream in REQUESTS:
            rounds = [[load(*side, turns, is_stream) for side in sides] for _ in range(ROUNDS)]
            own, other = (statistics.median(cost.microseconds / count for cost, count, _ in side) for side in zip(*rounds))
            latencies = " | ".join(f"{load(*side, turns, is_stream, 1)[2]:.2f}" for side in sides)
            print(f"| {name} | {own:,.0f} | {other:,.0f} | {own / other:.2f} | {latencies} |", flush=True)


def with_budget() -> None:
    print("| fleet | us | wake-ups | writes | datagrams | idle, % of a core |\n|---|" + "---:|" * 5)
    for pods, has_budget in [(3, False), (3, True), (30, True)]:
        with Fleet(pods) as fleet:
            fleet.stub()
            url = quotum(fleet, has_budget)
            fleet.wait()
            rounds = [load(fleet, url, 1, False) for _ in range(1 + ROUNDS)][1:]
            before = totals(fleet)
            time.sleep(SECONDS)
            idle = Cost(*(after - earlier for after, earlier in zip(totals(fleet), before)))
            medians = (statistics.median((cost[at] - own) / count for cost, count, _ in rounds) for at, own in enumerate(idle))
            name, cells = f"{pods} pods{', a budget' * has_budget}", " | ".join(f"{max(it, 0):.1f}" for it in medians)
            print(f"| {name} | {cells} | {idle.microseconds / SECONDS / 10_000:.0f} |", flush=True)


if __name__ == "__main__":
    tables = {"litellm": beside_litellm, "budget": with_budget}
    for table in sys.argv[1:] or tables:
        tables[table]()
