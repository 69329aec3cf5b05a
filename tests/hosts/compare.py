"""Prints a table of `quotum verify` against three replicas of each limiter. Start it with `run`."""

import contextlib
import importlib.metadata
import json
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from hosts import INSTALLED, LIMIT, QUOTUM, Fleet, kill, new_address

VALKEY = INSTALLED / "valkey/bin/valkey-server"
# The workloads send three input tokens for each output token, except in `large`.
TPM, SPLIT = {"tpm": LIMIT}, {"itpm": LIMIT * 3 // 4, "otpm": LIMIT // 4}


def litellm(fleet: Fleet, kind: str, limits: dict[str, int], has_store: bool) -> list[str]:
    router: dict[str, Any] = {"optional_pre_call_checks": ["enforce_model_rate_limits"]}
    if has_store:
        host, port = new_address().split(":")
        fleet.start(VALKEY, "--bind", host, "--port", port, "--save", "")
        router |= {"redis_host": host, "redis_port": int(port)}
    return [fleet.litellm(fleet.upstream, kind, limits, router_settings=router) for _ in range(3)]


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
}


def cells(name: str, report: Any) -> list[str]:
    print(name, json.dumps(report), file=sys.stderr, flush=True)

    def cell(found: Any) -> str:
        text = f"{found['peak']:.0%} / {found['wasted']:.0%}" + (f", {found['failed']} failed" if found["failed"] else "")
        return f"**{text}**" if found["is_exceeded"] or found["is_too_strict"] else text

    doubt = " (no verdict)" if report["verdict"] == "none" else ""
    return [cell(found) + doubt for found in report["workloads"]] or ["no service"]


def row(name: str, fleet: Fleet, urls: list[str], turn: int) -> str:
    # Each row's burst gets a window of its own. Several at once would be sent late.
    time.sleep(turn * fleet.window)
    report, killed = fleet.verify(urls, "--kind", "fixed"), ["-"]
    figures = cells(name, report)
    retry_after = ", ".join(sorted({found["retry_after"] for found in report["workloads"]} - {None}))
    if "Valkey" in name or "quotum" in name:
        # The first process is the store, or a quotum pod. Nothing replaces it.
        kill(fleet.processes[0])
        time.sleep(fleet.window + 5 - time.time() % fleet.window)
        killed = cells(name, fleet.verify(urls[1:] if "quotum" in name else urls, "--kind", "fixed", "--workload", "steady"))
    return f"| {' | '.join([name, *figures, *killed, retry_after])} |"


def main() -> None:
    print("litellm", importlib.metadata.version("litellm"), flush=True)
    for program in (VALKEY, QUOTUM):
        subprocess.run([program, "--version"], check=True)
    print("| limiter | steady | fits | burst | large | slow | store or pod killed | `retry-after` |\n" + "|---" * 8 + "|")
    # Two cores carry three fleets of Python servers at a time, which take 20 minutes. More would distort the figures.
    batches = {"1": list(ROWS)[:3], "2": list(ROWS)[3:]}
    for names in (batches[number] for number in sys.argv[1:] or batches):
        with contextlib.ExitStack() as stack, ThreadPoolExecutor(len(names)) as pool:
            fleets = [stack.enter_context(Fleet()) for _ in names]
            urls = [ROWS[name](fleet) for name, fleet in zip(names, fleets)]
            for fleet in fleets:
                fleet.wait()
            print(*pool.map(row, names, fleets, urls, range(len(names))), sep="\n", flush=True)


if __name__ == "__main__":
    main()
