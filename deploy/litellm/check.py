#!/usr/bin/env python3
"""Checks that LiteLLM's pods share a limit, by sending each pod the whole limit of the model quotum-check.

Without addresses, it finds the gateway pods with kubectl and runs in one of them. With addresses, it needs LITELLM_MASTER_KEY.
It exits with 0 only if the limit is shared.
"""

from __future__ import annotations

import argparse
import http.client
import json
import os
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

MODEL = "quotum-check"
LIMIT = 6  # Requests per minute, as in callback.yaml and quotum.yaml.
# The chart's labels rather than the fleet's, so that a gateway pod outside the fleet fails the check.
GATEWAYS = "app.kubernetes.io/instance={release},app.kubernetes.io/component in (gateway,proxy)"


def send(address: str, number: int) -> int:
    """Returns 200 or 429, and exits after any other result. Each prompt differs, to avoid LiteLLM's cache."""
    body = {"model": MODEL, "max_tokens": 1, "messages": [{"role": "user", "content": f"{number} {time.time()}"}]}
    headers = {"content-type": "application/json", "authorization": f"Bearer {os.environ['LITELLM_MASTER_KEY']}"}
    try:
        with closing(http.client.HTTPConnection(address, timeout=30)) as connection:
            connection.request("POST", "/v1/chat/completions", json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode(errors="replace")
    except (OSError, http.client.HTTPException) as error:
        sys.exit(f"{address} did not respond: {error}. Check the address, and wait until LiteLLM has started.")
    if response.status not in (200, 429):
        sys.exit(f"{address} responded to a request for {MODEL} with {response.status}: {text}")
    return response.status


def verdict(statuses: dict[str, list[int]]) -> tuple[bool, str]:
    """Returns whether the pods share the limit, and a message."""
    admitted = sum(codes.count(200) for codes in statuses.values())
    counts = f"{len(statuses)} pods admitted {admitted} of {LIMIT * len(statuses)} requests, with a limit of {LIMIT}."
    if admitted > LIMIT:
        return False, f"Not shared: {counts} Check that each pod runs quotum and has QUOTUM_SEEDS, but no QUOTUM_DRY_RUN."
    if admitted < LIMIT:
        return False, f"Part of the limit is unused: {counts} If the pods are new, try again. Otherwise read the status page."
    return True, f"Shared: {counts}"


def check(addresses: list[str]) -> int:
    if "LITELLM_MASTER_KEY" not in os.environ:
        sys.exit("LITELLM_MASTER_KEY is not set. Set it to a key that the pods accept.")
    wait = 62 - time.time() % 60  # The extra 2 s allow for differences between the pods' clocks.
    print(f"Waiting {wait:.0f} s for the next minute.", flush=True)
    time.sleep(wait)
    minute = time.time() // 60
    statuses: dict[str, list[int]] = {address: [] for address in addresses}
    for number, address in enumerate(addresses * LIMIT):
        statuses[address].append(send(address, number))
    for address, codes in statuses.items():
        print(address, *codes)
    if time.time() // 60 != minute:
        sys.exit("The requests did not finish within one minute, so there is no result. Try again.")
    is_shared, message = verdict(statuses)
    print(message)
    return 0 if is_shared else 1


def check_in_cluster(namespace: str | None, release: str) -> int:
    kubectl = ["kubectl", *(["--namespace", namespace] if namespace else [])]
    try:
        listed = subprocess.check_output([*kubectl, "get", "pods", "-o", "json", "-l", GATEWAYS.format(release=release)])
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"kubectl cannot list the pods: {error}")
    pods = json.loads(listed)["items"]
    pods = [pod for pod in pods if pod["status"]["phase"] == "Running" and "deletionTimestamp" not in pod["metadata"]]
    if len(pods) < 2:
        sys.exit(f"The check needs two running gateway pods, but found {len(pods)}. Check --namespace and --release.")
    addresses = [f"[{ip}]:4000" if ":" in ip else f"{ip}:4000" for ip in (pod["status"]["podIP"] for pod in pods)]
    first = pods[0]["metadata"]
    container = first["labels"]["app.kubernetes.io/component"]
    command = [*kubectl, "exec", "-i", first["name"], "-c", container, "--", "python", "-", *addresses]
    return subprocess.run(command, input=Path(__file__).read_bytes()).returncode


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("addresses", nargs="*", metavar="HOST:PORT", help="the address of each pod")
    parser.add_argument("-n", "--namespace", help="the pods' namespace (default: that of kubectl)")
    parser.add_argument("--release", default="litellm", help="the name of the Helm release (default: litellm)")
    arguments = parser.parse_args()
    addresses = list(dict.fromkeys(arguments.addresses))
    if len(addresses) == 1 or any("/" in address for address in addresses):
        parser.error("Give at least two different addresses, each as HOST:PORT.")
    return check(addresses) if addresses else check_in_cluster(arguments.namespace, arguments.release)


if __name__ == "__main__":
    sys.exit(main())
