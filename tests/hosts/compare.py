"""Prints a table of `quotum verify` against three replicas of each limiter. Start it with `run`.

Arguments select batches: 1 and 2 are LiteLLM's limiters, 3 is quotum with each provider's counting, 4 kills a pod of LiteLLM
beside its store, and 5 is quotum in each setup.
"""

import contextlib
import importlib.metadata
import itertools
import json
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from hosts import INSTALLED, LIMIT, QUOTUM, Fleet, kill, new_address

VALKEY = INSTALLED / "valkey/bin/valkey-server"
# The workloads send three input tokens for each output token, except in `large` and `job`.
TPM, SPLIT = {"tpm": LIMIT}, {"itpm": LIMIT * 3 // 4, "otpm": LIMIT // 4}


def litellm(fleet: Fleet, kind: str, limits: dict[str, int], has_store: bool) -> list[str]:
    router: dict[str, Any] = {"optional_pre_call_checks": ["enforce_model_rate_limits"]}
    if has_store:
        host, port = new_address().split(":")
        fleet.start(VALKEY, "--bind", host, "--port", port, "--save", "")
        router |= {"redis_host": host, "redis_port": int(port)}
    return [fleet.litellm(fleet.upstream, kind, limits, router_settings=router) for _ in range(3)]


def without_takeover(fleet: Fleet) -> list[str]:
    fleet.variables["QUOTUM_LOST_PODS"] = "keep"
    return [fleet.proxy() for _ in range(3)]


ROWS = {
    "LiteLLM, `tpm`": lambda fleet: litellm(fleet, "python", TPM, False),
    "LiteLLM, `tpm`, Valkey": lambda fleet: litellm(fleet, "python", TPM, True),
    "LiteLLM, `itpm` and `otpm`": lambda fleet: litellm(fleet, "python", SPLIT, False),
    "LiteLLM, `itpm` and `otpm`, Valkey": lambda fleet: litellm(fleet, "python", SPLIT, True),
    "LiteLLM in Rust, `tpm`": lambda fleet: litellm(fleet, "rust", TPM, False),
    "LiteLLM in Rust, `tpm`, Valkey": lambda fleet: litellm(fleet, "rust", TPM, True),
    "quotum as LiteLLM's callback": lambda fleet: [fleet.litellm(fleet.upstream, "callback") for _ in range(3)],
    "quotum as a sidecar of LiteLLM in Rust": lambda fleet: [fleet.litellm(fleet.proxy(), "rust") for _ in range(3)],
    "quotum as the proxy": lambda fleet: [fleet.proxy() for _ in range(3)],
    "quotum as the proxy, `lost_pods: keep`": without_takeover,
}
PROVIDERS = ["none", "vertex", "openai", "azure", "azure-ptu", "anthropic", "bedrock", "groq"]
WORKLOADS = "steady | fits | burst | large | slow | stream | job"


def cells(name: str, report: Any) -> list[str]:
    print(name, json.dumps(report), file=sys.stderr, flush=True)

    def cell(found: Any) -> str:
        text = f"{found['peak']:.0%} / {found['wasted']:.0%}" + (f", {found['failed']} failed" if found["failed"] else "")
        return f"**{text}**" if found["is_exceeded"] or found["is_too_strict"] else text

    doubt = " (no verdict)" if report["verdict"] == "none" else ""
    return [cell(found) + doubt for found in report["workloads"]] or ["no service"]


def ip_rule(*arguments: str) -> None:
    subprocess.run(["ip", "rule", *arguments], check=True)


def after_fault(name: str, fleet: Fleet, urls: list[str]) -> list[str]:
    """Runs `steady` from the first window that starts at least 20 s from now."""
    time.sleep(20)
    return cells(name, fleet.verify(urls, "--kind", "fixed", "--workload", "steady"))


def row(name: str, fleet: Fleet, urls: list[str], turn: int) -> str:
    # Each row's burst gets a window of its own. Several at once would be sent late.
    time.sleep(turn * fleet.window)
    report, blocked, killed = fleet.verify(urls, "--kind", "fixed"), ["-"], ["-"]
    figures = cells(name, report)
    retry_after = ", ".join(sorted({found["retry_after"] for found in report["workloads"]} - {None}))
    if "quotum" in name:
        # The first pod keeps its clients, but exchanges no datagram with its peers.
        rules = [["pref", "1", "ipproto", "udp", end, fleet.seeds[0].split(":")[1], "blackhole"] for end in ("sport", "dport")]
        for rule in rules:
            ip_rule("add", *rule)
        blocked = after_fault(name, fleet, urls)
        for rule in rules:
            ip_rule("del", *rule)
        time.sleep(10)
    if "Valkey" in name or "quotum" in name:
        # The first process is the store, or a quotum pod. Nothing replaces it.
        kill(fleet.processes[0])
        killed = after_fault(name, fleet, urls[1:] if "quotum" in name else urls)
    store_and_pod = ["-", *killed] if "quotum" in name else [*killed, "-"]
    return f"| {' | '.join([name, *figures, *store_and_pod, *blocked, retry_after])} |"


def pod_killed_beside_store(name: str) -> str:
    """Uses a new fleet, because that of `row` has lost its store."""
    with Fleet() as fleet:
        urls = ROWS[name](fleet)
        fleet.wait()
        kill(fleet.processes[-1])
        return f"| {' | '.join([name, *after_fault(name, fleet, urls[:-1])])} |"


def limiters(names: list[str]) -> None:
    print(f"| limiter | {WORKLOADS} | store killed | pod killed | gossip blocked | `retry-after` |\n" + "|---" * 12 + "|")
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(len(names)) as pool:
        fleets = [stack.enter_context(Fleet()) for _ in names]
        urls = [ROWS[name](fleet) for name, fleet in zip(names, fleets)]
        for fleet in fleets:
            fleet.wait()
        print(*pool.map(row, names, fleets, urls, range(len(names))), sep="\n", flush=True)


def own_row(provider: str, turn: int) -> str:
    """Tests quotum with a provider's counting, or without one, a limit per key."""
    name = f"`provider: {provider}`" if provider else "A key's limit"
    with Fleet(QUOTUM_LOST_PODS="keep") as fleet:
        fleet.model = "anthropic.claude-sonnet-4-5" if provider == "bedrock" else fleet.model
        urls = [fleet.limited_proxy(provider or "none", not provider) for _ in range(3)]
        fleet.wait()
        # A new fleet's bucket takes a window to fill.
        time.sleep((1 + turn % 3) * fleet.window)
        report = fleet.verify(urls, "--provider", provider or "none")
    return f"| {' | '.join([name, report.get('rule', '-'), *cells(name, report)])} |"


def main() -> None:
    print("litellm", importlib.metadata.version("litellm"), flush=True)
    for program in (VALKEY, QUOTUM):
        subprocess.run([program, "--version"], check=True)
    assert [name for _, name in socket.if_nameindex()] == ["lo"], "Start this script with `run`."
    # In this namespace, rules that drop datagrams must come before the routes to loopback.
    ip_rule("add", "pref", "2", "lookup", "local")
    ip_rule("del", "pref", "0")
    # Two cores carry three fleets of Python servers at a time. More would distort the figures.
    batches = {"1": list(ROWS)[:3], "2": list(ROWS)[3:6], "5": list(ROWS)[6:]}
    for number in sys.argv[1:] or "12345":
        if number in batches:
            limiters(batches[number])
            continue
        if number == "4":
            print("| limiter | pod killed |\n|---|---|")
            with ThreadPoolExecutor() as pool:
                print(*pool.map(pod_killed_beside_store, [name for name in ROWS if "Valkey" in name]), sep="\n", flush=True)
            continue
        print(f"| setting | judged as | {WORKLOADS} |\n" + "|---" * 9 + "|")
        with ThreadPoolExecutor(len(PROVIDERS) + 1) as pool:
            print(*pool.map(own_row, [*PROVIDERS, ""], itertools.count()), sep="\n", flush=True)


if __name__ == "__main__":
    main()
