"""Three `quotum serve` processes on loopback, which keep their addresses when they are replaced."""

import contextlib
import http.client
import json
import shutil
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from upstream import OUTPUT_TOKENS

PODS = range(3)
GATEWAY_KEY = "gateway"
# Longer than two one-minute windows.
TIMEOUT_SECONDS = 150


def until(what: str, is_done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not is_done():
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out waiting until {what}")
        time.sleep(0.1)


class Reply(NamedTuple):
    # None if the pod is not listening.
    status: int | None
    body: bytes


def call(address: str, path: str, body: str | None = None, headers: dict[str, str] | None = None) -> Reply:
    try:
        with contextlib.closing(http.client.HTTPConnection(address, timeout=TIMEOUT_SECONDS)) as connection:
            connection.request("POST" if body else "GET", path, body, headers or {})
            response = connection.getresponse()
            return Reply(response.status, response.read())
    except (OSError, http.client.HTTPException):
        return Reply(None, b"")


def status_of(address: str, path: str, body: str | None = None, headers: dict[str, str] | None = None) -> int | None:
    return call(address, path, body, headers).status


def free_address(host: str, kind: socket.SocketKind) -> str:
    with socket.socket(socket.AF_INET, kind) as probe:
        probe.bind((host, 0))
        return f"{host}:{probe.getsockname()[1]}"


class Program(NamedTuple):
    path: str
    variables: dict[str, str]


class Fleet:
    def __init__(self, folder: Path, deployments: list[dict[str, object]], callers: dict[str, object], network: str) -> None:
        self.folder = folder
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        # A line for each response that was neither a success nor a 429.
        self.errors: list[str] = []
        # Each listener has its own loopback address, so that no other test takes its port while its pod restarts.
        self.proxies = [free_address(f"{network}.1.{pod + 1}", socket.SOCK_STREAM) for pod in PODS]
        self.admins = [free_address(f"{network}.2.{pod + 1}", socket.SOCK_STREAM) for pod in PODS]
        seeds = [free_address(f"{network}.3.{pod + 1}", socket.SOCK_DGRAM) for pod in PODS]
        (folder / "callers.yaml").write_text(json.dumps(callers))
        for pod in PODS:
            config = {
                "node": {"name": f"pod-{pod}", "state_dir": str(folder / f"state-{pod}")},
                "gossip": {"listen": seeds[pod], "seeds": seeds},
                "proxy": {"listen": self.proxies[pod], "callers_file": str(folder / "callers.yaml")},
                "admin": {"listen": self.admins[pod]},
                "deployments": deployments,
            }
            (folder / f"{pod}.yaml").write_text(json.dumps(config))

    def stop(self, pods: list[int]) -> None:
        """Stops these pods in order."""
        for pod in filter(self.processes.__contains__, pods):
            self.processes[pod].terminate()
            code = self.processes[pod].wait(TIMEOUT_SECONDS)
            assert code == 0, f"pod {pod} exited with {code}"

    def clear_state(self, pod: int) -> None:
        shutil.rmtree(self.folder / f"state-{pod}")

    def launch(self, pod: int, program: Program) -> None:
        with open(self.folder / f"{pod}.log", "a") as log:
            command = [program.path, "serve", "--config", str(self.folder / f"{pod}.yaml")]
            self.processes[pod] = subprocess.Popen(command, env=program.variables, stdout=log, stderr=log)

    def start(self, pods: list[int], program: Program) -> None:
        """Starts these pods with this program, and waits until they are ready."""
        for pod in pods:
            self.launch(pod, program)
        until("the pods are ready", lambda: all(map(self.is_ready, pods)))

    def replace_in_quick_succession(self, first: int, second: int, program: Program) -> None:
        """Stops the second pod as soon as the replacement of the first one gossips, so that they have hardly met."""
        self.stop([first])
        self.launch(first, program)
        until("the new pod has heard a peer", lambda: self.count(first, "quotum_gossip_received_total") > 0)

        self.stop([second])
        self.launch(second, program)
        until("the pods are ready", lambda: self.is_ready(first) and self.is_ready(second))

    def count(self, pod: int, series: str) -> float:
        """Returns the sum of a pod's metrics whose lines begin with this text."""
        lines = call(self.admins[pod], "/metrics").body.decode().splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(series))

    def used(self, pod: int, query: str) -> float:
        """Returns the fleet's usage, as this pod reports it, of the only limit that this query of `/budgets` selects."""
        report = json.loads(call(self.admins[pod], f"/budgets?{query}").body)
        [account] = report["deployments"] + report["callers"]
        [limit] = account["limits"]
        return limit["used"]

    def is_ready(self, pod: int) -> bool:
        assert self.processes[pod].poll() is None, f"pod {pod} has exited"
        return status_of(self.admins[pod], "/readyz") == 200

    def send(self, pod: int, model: str, account: str, headers: dict[str, str]) -> int | None:
        """Sends a request that the upstream records under `account`."""
        message = {"role": "user", "content": f"{account} {time.time()}"}
        body = json.dumps({"model": model, "max_tokens": OUTPUT_TOKENS, "messages": [message]})
        headers = {"authorization": f"Bearer {GATEWAY_KEY}", "content-type": "application/json", **headers}

        began = time.monotonic()
        reply = call(self.proxies[pod], "/v1/chat/completions", body, headers)
        if reply.status not in (200, 429, None):
            seconds = time.monotonic() - began
            self.errors.append(f"pod {pod} responded to {account} with {reply.status} after {seconds:.2f} s: {reply.body!r}")
        return reply.status

    def logs(self) -> str:
        return "".join(f"--- {path.name}\n{path.read_text()[-6000:]}" for path in sorted(self.folder.glob("*.log")))

    def close(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()
