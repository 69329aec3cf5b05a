"""Mock HTTP upstream for the Python tests. It uses only the standard library, and none of quotum's code."""

import contextlib
import json
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any


@dataclass
class Request:
    method: str
    path: str
    headers: Message
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)


@dataclass
class Response:
    body: dict[str, Any] | bytes = b""
    status: int = 200
    headers: dict[str, str] = field(default_factory=dict)


def completion(prompt_tokens: int, output_tokens: int, model: str = "gpt-4o", content: str = "ok") -> dict[str, Any]:
    """Returns a chat completion in OpenAI's format."""
    choice = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": content}}
    usage = {"prompt_tokens": prompt_tokens, "completion_tokens": output_tokens, "total_tokens": prompt_tokens + output_tokens}
    return {"id": "1", "object": "chat.completion", "created": 1, "model": model, "choices": [choice], "usage": usage}


class MockUpstream(ThreadingHTTPServer):
    """Serves a free port until `shutdown` or the end of a `with` block. Calls `respond` on one thread per connection."""

    request_queue_size = 256

    def __init__(self, respond: Callable[[Request], Response], host: str = "127.0.0.1", keep_alive: bool = False) -> None:
        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1" if keep_alive else "HTTP/1.0"
            disable_nagle_algorithm = True

            def handle(self) -> None:
                with contextlib.suppress(OSError):  # Tests kill pods that have open requests.
                    super().handle()

            def do_POST(self) -> None:
                received = self.rfile.read(int(self.headers.get("content-length", 0)))
                response = respond(Request(self.command, self.path, self.headers, received))
                body = response.body if isinstance(response.body, bytes) else json.dumps(response.body).encode()
                self.send_response(response.status)
                for name, value in {"content-type": "application/json", **response.headers}.items():
                    self.send_header(name, value)
                self.send_header("content-length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            do_GET = do_DELETE = do_POST

            def log_message(self, *_: object) -> None:
                pass

        super().__init__((host, 0), Handler)
        self.origin = f"http://{host}:{self.server_port}"
        self.base = f"{self.origin}/v1"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()
