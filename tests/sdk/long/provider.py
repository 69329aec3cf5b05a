"""A mock provider for `test_habits.py`, with provider behaviour that quotum's stub lacks.

It is independent of quotum. The usage that it reports is defined by the constants below.
"""

from __future__ import annotations

import json
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import Any

# Longer than the 60 s timeout that is common in proxies.
SLOW_SECONDS = 70

# The tokens reported for an ordinary response, and for an image response.
USED = 20
USED_BY_PICTURE = 6_258

CHAT_USAGE = {"prompt_tokens": 11, "completion_tokens": 9, "total_tokens": USED}
PICTURE_USAGE = {"input_tokens": 50, "output_tokens": 6_208, "total_tokens": USED_BY_PICTURE}
PICTURE = "A" * (2 << 20)

KEPT = {
    "id": "resp_kept",
    "object": "response",
    "created_at": 0,
    "model": "wide",
    "output": [],
    "parallel_tool_calls": True,
    "tool_choice": "auto",
    "tools": [],
}


class Asked(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_message(self, format: str, *arguments: Any) -> None:
        """Disables request logging."""

    def answer(self, body: dict[str, Any], status: int = 200) -> None:
        self.send(json.dumps(body).encode(), "application/json", status)

    def events(self, *events: dict[str, Any] | str) -> None:
        lines = (event if isinstance(event, str) else json.dumps(event) for event in events)
        self.send("".join(f"data: {line}\n\n" for line in lines).encode(), "text/event-stream")

    def send(self, body: bytes, content_type: str, status: int = 200) -> None:
        self.send_response(status)
        self.send_header("content-type", content_type)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self) -> None:
        if self.path.startswith("/v1/responses/resp_kept/input_items"):
            return self.answer({"object": "list", "data": [], "has_more": False, "first_id": None, "last_id": None})
        if self.path.startswith("/v1/responses/resp_kept"):
            return self.answer({**KEPT, "status": "completed"})
        self.answer({"error": {"message": "no such thing"}}, 404)

    def do_DELETE(self) -> None:
        self.answer({"id": "resp_kept", "object": "response", "deleted": True})

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        path = self.path.removeprefix("/v1").partition("?")[0]
        if path == "/responses/resp_kept/cancel":
            return self.answer({**KEPT, "status": "cancelled"})
        if path == "/audio/transcriptions":
            return self.answer({"text": "word", "usage": {"type": "tokens", **PICTURE_USAGE, "total_tokens": USED}})
        asked = json.loads(body)
        if path in ("/messages/count_tokens", "/responses/input_tokens"):
            return self.answer({"object": "response.input_tokens", "input_tokens": 7})
        if path == "/responses":
            return self.answer({**KEPT, "status": "queued"})
        if path == "/moderations":
            return self.answer({"id": "modr", "model": asked["model"], "results": []})
        if path == "/images/generations" and asked.get("stream"):
            event = {"type": "image_generation.completed", "b64_json": PICTURE, "usage": PICTURE_USAGE}
            return self.events(event)
        if path == "/images/generations":
            pictures = [{"b64_json": PICTURE}] * 5
            return self.answer({"created": 0, "data": pictures, "usage": PICTURE_USAGE})
        self.chat(asked)

    def chat(self, asked: dict[str, Any]) -> None:
        if asked["model"] == "slow":
            time.sleep(SLOW_SECONDS)
        about = {"id": "chat", "created": 0, "model": asked["model"]}
        if not asked.get("stream"):
            choice = {"index": 0, "message": {"role": "assistant", "content": "word"}, "finish_reason": "stop"}
            answer = {**about, "object": "chat.completion", "choices": [choice], "usage": CHAT_USAGE}
            return self.answer(answer)
        if "stream_options" in asked:
            # Mistral's error response.
            wrong = {"type": "extra_forbidden", "loc": ["body", "stream_options"]}
            return self.answer({"object": "error", "message": {"detail": [wrong]}}, 422)
        choice = {"index": 0, "delta": {"content": "word"}, "finish_reason": "stop"}
        chunk = {**about, "object": "chat.completion.chunk", "choices": [choice], "usage": CHAT_USAGE}
        self.events(chunk, "[DONE]")


def start() -> tuple[ThreadingHTTPServer, str]:
    """Starts a provider on a free port, and returns the server and its address. Stop it with `shutdown`."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), Asked)
    Thread(target=server.serve_forever, daemon=True).start()
    return server, f"http://127.0.0.1:{server.server_port}"
