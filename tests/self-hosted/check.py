"""Restarts llama.cpp under a queue of the example's pods, and compares their usage records with its counters.

`run` starts this in a process namespace, whose end stops every server. The argument is the folder of the installation.
"""

import http.client
import json
import os
import pty
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import cycle
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
EXAMPLE = ROOT / "examples/self-hosted"
SERVER_PORT = 8080
SLOTS = 3
EXAMPLE_REQUESTS = 7
STREAMS = 90
BURST = 60


def call(port: int, path: str, body: dict | None = None, key: str = "none") -> tuple[int, str]:
    """Returns a response's status and body. The status is 0 if there is no complete response."""
    headers = {"authorization": f"Bearer {key}", "content-type": "application/json"}
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=300)) as connection:
        try:
            connection.request("POST" if body else "GET", path, body and json.dumps(body), headers)
            response = connection.getresponse()
            return response.status, response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            return 0, repr(error)


def metric(port: int, name: str) -> int:
    status, text = call(port, "/metrics")
    assert status == 200, text
    return sum(int(float(value)) for value in re.findall(rf"^{name}(?:{{.*}})? (\S+)$", text, re.MULTILINE))


def wait_until(what: str, holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 100
    while not holds():
        assert time.monotonic() < deadline, f"Gave up waiting until {what}."
        time.sleep(0.05)


def start_server(installed: Path) -> subprocess.Popen:
    flags = f"--alias smol --port {SERVER_PORT} --parallel {SLOTS} --ctx-size 6144 --threads 1 --metrics".split()
    command = [installed / "llama/bin/llama-server", "--model", installed / "smol.gguf", *flags]
    with tempfile.NamedTemporaryFile() as log:
        server = subprocess.Popen(command, stdout=log, stderr=log)
        wait_until("llama.cpp is ready", lambda: server.poll() is not None or call(SERVER_PORT, "/health")[0] == 200)
        assert server.poll() is None, Path(log.name).read_text()
    return server


class Fleet:
    """The example's three pods. They keep running because the example's input is a terminal."""

    def __init__(self) -> None:
        self.keyboard, terminal = pty.openpty()
        command = [EXAMPLE / "run", f"http://127.0.0.1:{SERVER_PORT}/v1"]
        self.example = subprocess.Popen(command, stdin=terminal, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        output = ""
        while not (folder := re.search(r"The files are in (.+)\.", output)):
            line = self.example.stdout.readline()
            assert line, output
            output += line
        self.folder = Path(folder[1])
        self.keys = dict(re.findall(r"(\w+)=(sk-\S+)", output))
        self.compared: set[str] = set()

    def chat(self, number: int, stream: bool, team: str = "support") -> tuple[int, str]:
        messages = [{"role": "user", "content": f"Write a story about {number} ships."}]
        body = {"model": "smol", "max_tokens": 4, "temperature": 0, "stream": stream, "messages": messages}
        return call(4000 + number % 3, "/v1/chat/completions", body, self.keys[team])

    def gauge(self, name: str) -> int:
        return sum(metric(port, name) for port in (9090, 9091, 9092))

    def waiting(self) -> int:
        """Counts the requests that wait for a slot of the deployment or of their team."""
        pods = [json.loads(call(port, "/status")[1]) for port in (9090, 9091, 9092)]
        return self.gauge("quotum_in_flight_waiting") + sum(it["waiting"] for pod in pods for it in pod["caller_slots"])

    def new_records(self) -> list[dict]:
        # A file's last line may be incomplete.
        lines = [line for file in self.folder.glob("pod-*.jsonl") for line in file.read_text().split("\n")[:-1]]
        return [record for record in map(json.loads, lines) if record["id"] not in self.compared]

    def compare(self, served: int) -> None:
        """Checks the records since the last comparison against the counters of the running server."""
        wait_until("the records are written", lambda: sum(it["status"] == 200 for it in self.new_records()) >= served)
        records = self.new_records()
        self.compared.update(it["id"] for it in records)
        reported = [it for it in records if it["outcome"] == "reported"]
        assert len(reported) == served, records

        # llama.cpp does not count the part of a prompt that it had cached.
        prompts = sum(it["input_tokens"] - it.get("cached_input_tokens", 0) for it in reported)
        recorded = prompts, sum(it["output_tokens"] for it in reported)
        counted = tuple(metric(SERVER_PORT, f"llamacpp:{name}_total") for name in ("prompt_tokens", "tokens_predicted"))
        print(f"Attempts by status: {dict(Counter(it['status'] for it in records))}")
        print(f"Uncached input and output tokens: {recorded} in the records, and {counted} at the server.")
        assert recorded == counted

        # A request that was served pays for its response, and nothing for earlier attempts.
        for record in reported:
            attempts = [it for it in records if it["request_id"] == record["request_id"]]
            charged = sum(it.get("caller_charged_tokens", 0) for it in attempts)
            assert charged == record["input_tokens"] + record["output_tokens"], attempts

    def stop(self) -> None:
        os.write(self.keyboard, b"\n")
        assert self.example.wait() == 0


def check_streams(fleet: Fleet) -> None:
    """llama.cpp closes its connection after each stream, which must not fail the next request."""
    print(f"\n== The example's {EXAMPLE_REQUESTS} requests, and {STREAMS} streams")
    with ThreadPoolExecutor(2 * SLOTS) as pool:
        for status, text in pool.map(lambda number: fleet.chat(number, stream=True), range(STREAMS)):
            assert status == 200 and "data: [DONE]" in text, (status, text)
    fleet.compare(EXAMPLE_REQUESTS + STREAMS)


def check_restart(fleet: Fleet, server: subprocess.Popen, installed: Path) -> None:
    """The server is frozen first, so that the queue has a known length when it is killed.

    A frozen server also accepts no connection. Its requests thus fail only once its port is closed, and no other can reach it.
    """
    print(f"\n== A restart with {SLOTS} requests in flight and {BURST - SLOTS} queued")
    teams = cycle(["support", "support", "batch", "batch"])
    server.send_signal(signal.SIGSTOP)
    os.waitpid(server.pid, os.WUNTRACED)
    with ThreadPoolExecutor(BURST) as pool:
        try:
            in_flight = [pool.submit(fleet.chat, number, number % 2 == 0) for number in range(SLOTS)]
            wait_until("all slots are taken", lambda: fleet.gauge("quotum_in_flight") == SLOTS)
            queued = [pool.submit(fleet.chat, number, number % 2 == 0, next(teams)) for number in range(SLOTS, BURST)]
            wait_until("the other requests are queued", lambda: fleet.waiting() == len(queued))
        finally:
            server.kill()
            server.wait()
        start_server(installed)
    for name, requests in ("In flight", in_flight), ("Queued", queued):
        print(f"{name}, by status: {dict(Counter(it.result()[0] for it in requests))}")
    failures = {it.result() for it in queued if it.result()[0] != 200}
    assert not failures, f"Queued requests failed: {failures}"
    fleet.compare(sum(it.result()[0] == 200 for it in in_flight + queued))


def main() -> None:
    guide = (ROOT / "docs/self-hosted.md").read_text()
    for file in EXAMPLE.glob("*.yaml"):
        assert file.read_text().removesuffix("keys:\n") in guide, f"The guide differs from the example's {file.name}."
    installed = Path(sys.argv[1])
    server = start_server(installed)
    fleet = Fleet()
    check_streams(fleet)
    check_restart(fleet, server, installed)
    fleet.stop()


if __name__ == "__main__":
    main()
