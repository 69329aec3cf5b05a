"""A mock provider for `test_habits.py`, with provider behaviour that quotum's stub lacks.

It is independent of quotum. The usage that it reports is defined by the constants below.
"""

from __future__ import annotations

import json
import time
from typing import Any

from mock_upstream import Request, Response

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


def events(*items: dict[str, Any] | str) -> Response:
    lines = (item if isinstance(item, str) else json.dumps(item) for item in items)
    return Response("".join(f"data: {line}\n\n" for line in lines).encode(), headers={"content-type": "text/event-stream"})


def respond(request: Request) -> Response:
    if request.method == "GET":
        if request.path.startswith("/v1/responses/resp_kept/input_items"):
            return Response({"object": "list", "data": [], "has_more": False, "first_id": None, "last_id": None})
        if request.path.startswith("/v1/responses/resp_kept"):
            return Response({**KEPT, "status": "completed"})
        return Response({"error": {"message": "no such thing"}}, 404)
    if request.method == "DELETE":
        return Response({"id": "resp_kept", "object": "response", "deleted": True})
    path = request.path.removeprefix("/v1").partition("?")[0]
    if path == "/responses/resp_kept/cancel":
        return Response({**KEPT, "status": "cancelled"})
    if path == "/audio/transcriptions":
        return Response({"text": "word", "usage": {"type": "tokens", **PICTURE_USAGE, "total_tokens": USED}})
    asked = request.json()
    if path in ("/messages/count_tokens", "/responses/input_tokens"):
        return Response({"object": "response.input_tokens", "input_tokens": 7})
    if path == "/responses":
        return Response({**KEPT, "status": "queued"})
    if path == "/moderations":
        return Response({"id": "modr", "model": asked["model"], "results": []})
    if path == "/images/generations" and asked.get("stream"):
        event = {"type": "image_generation.completed", "b64_json": PICTURE, "usage": PICTURE_USAGE}
        return events(event)
    if path == "/images/generations":
        pictures = [{"b64_json": PICTURE}] * 5
        return Response({"created": 0, "data": pictures, "usage": PICTURE_USAGE})
    return chat(asked)


def chat(asked: dict[str, Any]) -> Response:
    if asked["model"] == "slow":
        time.sleep(SLOW_SECONDS)
    about = {"id": "chat", "created": 0, "model": asked["model"]}
    if not asked.get("stream"):
        choice = {"index": 0, "message": {"role": "assistant", "content": "word"}, "finish_reason": "stop"}
        answer = {**about, "object": "chat.completion", "choices": [choice], "usage": CHAT_USAGE}
        return Response(answer)
    if "stream_options" in asked:
        # Mistral's error response.
        wrong = {"type": "extra_forbidden", "loc": ["body", "stream_options"]}
        return Response({"object": "error", "message": {"detail": [wrong]}}, 422)
    choice = {"index": 0, "delta": {"content": "word"}, "finish_reason": "stop"}
    chunk = {**about, "object": "chat.completion.chunk", "choices": [choice], "usage": CHAT_USAGE}
    return events(chunk, "[DONE]")
