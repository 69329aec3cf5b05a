"""A recording upstream and `quotum serve`, for the tests of LiteLLM config files."""

from __future__ import annotations

import json
import os
import subprocess
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

MESSAGES = [{"role": "user", "content": "hi"}]


class Upstream(ThreadingHTTPServer):
    """Records each request body. Responds with 200 for the model `ok`, and with 500 for all others."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.bodies: list[dict[str, Any]] = []
        self.base = f"http://127.0.0.1:{self.server_port}/v1"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def take_models(self) -> list[str]:
        models = [body["model"] for body in self.bodies]
        self.bodies.clear()
        return models


class Handler(BaseHTTPRequestHandler):
    server: Upstream

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        self.server.bodies.append(body)
        choice = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": "x"}}
        usage = {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2}
        success = {"id": "1", "object": "chat.completion", "created": 1, "model": "ok", "choices": [choice], "usage": usage}
        is_ok = body["model"] == "ok"
        text = json.dumps(success if is_ok else {"error": {"message": "down"}}).encode()
        self.send_response(200 if is_ok else 500)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    def log_message(self, *_: Any) -> None:
        pass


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
