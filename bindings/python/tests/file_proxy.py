"""A recording upstream and `quotum serve`, for the tests of LiteLLM config files."""

from __future__ import annotations

import json
import os
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from mock_upstream import MockUpstream, Request, Response, completion

MESSAGES = [{"role": "user", "content": "hi"}]


class Upstream(MockUpstream):
    """Records each request body. Responds with 200 for the model `ok`, and with 500 for all others."""

    def __init__(self) -> None:
        super().__init__(self.respond)
        self.bodies: list[dict[str, Any]] = []

    def take_models(self) -> list[str]:
        models = [body["model"] for body in self.bodies]
        self.bodies.clear()
        return models

    def respond(self, request: Request) -> Response:
        self.bodies.append(body := request.json())
        return Response(completion(1, 1, "ok")) if body["model"] == "ok" else Response({"error": {"message": "down"}}, 500)


def environment() -> dict[str, str]:
    """Returns the only variables that the proxy inherits from the test."""
    return {name: value for name, value in os.environ.items() if name == "QUOTUM_PARALLEL"}


def check_config(folder: Path, config: dict[str, Any]) -> tuple[int, str]:
    """Returns the exit code and the output of `quotum check-config`."""
    (folder / "c.yaml").write_text(json.dumps(config))
    command = [os.environ["QUOTUM"], "check-config", "c.yaml"]
    done = subprocess.run(command, cwd=folder, env=environment(), capture_output=True, text=True, timeout=60)
    return done.returncode, done.stdout + done.stderr


@contextmanager
def serve(folder: Path, config: dict[str, Any]) -> Iterator[str]:
    """Runs `quotum serve` and yields the address of its proxy."""
    with start(folder, config) as addresses:
        yield addresses["proxy"]


@contextmanager
def start(folder: Path, config: dict[str, Any]) -> Iterator[dict[str, str]]:
    """Runs `quotum serve` and yields its addresses by name. The log is the file `log`."""
    (folder / "c.yaml").write_text(json.dumps(config))
    command = [os.environ["QUOTUM"], "serve", "--config=c.yaml", "--proxy-listen=127.0.0.1:0", "--admin-listen=127.0.0.1:0"]
    with (
        (folder / "log").open("w") as log,
        subprocess.Popen(command, cwd=folder, env=environment(), stdout=subprocess.PIPE, stderr=log) as process,
    ):
        try:
            assert process.stdout is not None
            line = process.stdout.readline()
            assert line, (folder / "log").read_text()
            yield json.loads(line)
        finally:
            process.kill()


def post(address: str, body: dict[str, Any], path: str = "/chat/completions") -> int:
    """Sends a request and returns the status of the response."""
    headers = {"content-type": "application/json", "authorization": "Bearer k"}
    request = urllib.request.Request(f"http://{address}/v1{path}", json.dumps(body).encode(), headers)
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        return error.code
