"""A mock of six providers' APIs, which keeps the requests that it receives."""

import base64
import json
import re
import struct
import threading
import zlib
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

INPUT, OUTPUT, TEXT = 100, 10, "Good day."
Reply = tuple[str, bytes]


def whole(value: object) -> Reply:
    return "application/json", json.dumps(value).encode()


def events(*values: dict[str, Any], done: bool = False) -> Reply:
    lines = [f"event: {it.get('type')}\n" * ("type" in it) + f"data: {json.dumps(it)}\n\n" for it in values]
    return "text/event-stream", "".join(lines + ["data: [DONE]\n\n"] * done).encode()


def aws_events(*values: tuple[str, object]) -> Reply:
    def checked(data: bytes) -> bytes:
        return data + struct.pack(">I", zlib.crc32(data))

    stream = b""
    for kind, value in values:
        pairs = [(b":message-type", b"event"), (b":event-type", kind.encode()), (b":content-type", b"application/json")]
        head = b"".join(bytes([len(name)]) + name + struct.pack(">BH", 7, len(text)) + text for name, text in pairs)
        payload = json.dumps(value).encode()
        stream += checked(checked(struct.pack(">II", 16 + len(head) + len(payload), len(head))) + head + payload)
    return "application/vnd.amazon.eventstream", stream


def chat(path: str, body: dict[str, Any]) -> Reply:
    usage = {"prompt_tokens": INPUT, "completion_tokens": OUTPUT, "total_tokens": INPUT + OUTPUT}
    base, message = {"id": "chat-1", "created": 1, "model": "m"}, {"role": "assistant", "content": TEXT}
    choice = {"index": 0, "finish_reason": "stop", "text": TEXT, "logprobs": None}
    if not body.get("stream"):
        return whole(base | {"object": "chat.completion", "choices": [choice | {"message": message}], "usage": usage})
    last = [base | {"choices": [], "usage": usage}] * ("stream_options" in body)
    return events(base | {"choices": [choice | {"delta": message}]}, *last, done=True)


def response(path: str, body: dict[str, Any]) -> Reply:
    usage = {"input_tokens": INPUT, "output_tokens": OUTPUT, "total_tokens": INPUT + OUTPUT}
    value = {"id": "resp_1", "object": "response", "created_at": 1, "status": "completed", "output": [], "usage": usage}
    return events({"type": "response.completed", "response": value}) if body.get("stream") else whole(value | {"deleted": True})


def message(path: str, body: dict[str, Any]) -> Reply:
    value = {"id": "msg_1", "type": "message", "role": "assistant", "model": "m", "stop_reason": "end_turn"}
    parts: list[dict[str, Any]] = [
        {"type": "message_start", "message": value | {"content": [], "usage": {"input_tokens": INPUT, "output_tokens": 1}}},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": TEXT}},
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": {"output_tokens": OUTPUT}},
        {"type": "message_stop"},
    ]
    if path.endswith("-stream"):
        return aws_events(*(("chunk", {"bytes": base64.b64encode(json.dumps(it).encode()).decode()}) for it in parts))
    rest = {"content": [{"type": "text", "text": TEXT}], "usage": {"input_tokens": INPUT, "output_tokens": OUTPUT}}
    return events(*parts) if body.get("stream") else whole(value | rest)


def generated(path: str, body: dict[str, Any]) -> Reply:
    value = {
        "responseId": "generated-1",
        "candidates": [{"content": {"role": "model", "parts": [{"text": TEXT}]}, "finishReason": "STOP", "index": 0}],
        "usageMetadata": {"promptTokenCount": INPUT, "candidatesTokenCount": OUTPUT, "totalTokenCount": INPUT + OUTPUT},
    }
    return events(value) if ":stream" in path else whole(value)


def interaction(path: str, body: dict[str, Any]) -> Reply:
    usage = {"total_input_tokens": INPUT, "total_output_tokens": OUTPUT - 4, "total_thought_tokens": 4}
    step = {"type": "model_output", "content": [{"type": "text", "text": TEXT}]}
    value = {"id": "turn-1", "status": "completed", "steps": [step], "usage": usage | {"total_tokens": INPUT + OUTPUT}}
    delta = {"event_type": "step.delta", "index": 0, "delta": {"type": "text", "text": TEXT}}
    last = {"event_type": "interaction.completed", "interaction": value}
    return events(delta, last, done=True) if body.get("stream") else whole(value)


def converse(path: str, body: dict[str, Any]) -> Reply:
    end = {"usage": {"inputTokens": INPUT, "outputTokens": OUTPUT, "totalTokens": INPUT + OUTPUT}, "metrics": {"latencyMs": 1}}
    stop = {"stopReason": "end_turn"}
    if not path.endswith("-stream"):
        return whole(end | stop | {"output": {"message": {"role": "assistant", "content": [{"text": TEXT}]}}})
    delta = {"contentBlockIndex": 0, "delta": {"text": TEXT}}
    return aws_events(("contentBlockDelta", delta), ("messageStop", stop), ("metadata", end))


VECTOR = {"values": [0.5]}
STORED = {"id": "object-1", "created_at": 1, "bytes": 1, "filename": "a.jsonl", "purpose": "batch", "deleted": True}
BATCH = {"object": "batch", "endpoint": "/v1/embeddings", "input_file_id": "f", "completion_window": "24h"}
# The first pattern that a path matches selects a function, or a whole response.
ROUTES: dict[str, Any] = {
    "count.?[tT]okens|input_tokens": {"totalTokens": INPUT, "inputTokens": INPUT, "input_tokens": INPUT},
    "/completions$": chat,
    "/input_items$": {"object": "list", "data": []},
    "/responses": response,
    "/messages$|awPredict$|claude.*/invoke": message,
    "enerateContent$": generated,
    "/interactions": interaction,
    "/converse": converse,
    "titan.*/invoke": {"embedding": [0.5], "inputTextTokenCount": INPUT},
    "cohere.*/invoke": {"id": "1", "embeddings": [[0.5]], "response_type": "embeddings_floats"},
    "mbedContent": {"embeddings": [VECTOR], "embedding": VECTOR, "usageMetadata": {"promptTokenCount": INPUT}},
    ":predict$": {"predictions": [{"embeddings": VECTOR | {"statistics": {"token_count": INPUT}}}]},
    "/embeddings$": {
        "object": "list",
        "data": [{"object": "embedding", "index": 0, "embedding": [0.5]}],
        "usage": {"prompt_tokens": INPUT, "total_tokens": INPUT},
    },
    "cachedContents": {"name": "cachedContents/1", "model": "m"},
    "/images/": {"created": 1, "data": [{"b64_json": "AAAA"}]},
    "/audio/": {"text": TEXT},
    "/moderations$": {"id": "1", "model": "m", "results": []},
    "/batches": STORED | BATCH | {"status": "completed"},
    "": STORED | {"object": "file", "status": "processed"},
}


class Provider(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.requests: list[dict[str, Any]] = []
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Handler(BaseHTTPRequestHandler):
    server: Provider

    def log_message(self, *_: object) -> None:
        pass

    def do_POST(self) -> None:
        data, path = self.rfile.read(int(self.headers.get("content-length", 0))), self.path.split("?")[0]
        body = json.loads(data) if data.startswith(b"{") else {"bytes": data.decode()}
        headers = {name.lower(): value for name, value in self.headers.items()}
        self.server.requests.append({"method": self.command, "url": self.path, "headers": headers, "body": body})
        route = next(route for pattern, route in ROUTES.items() if re.search(pattern, path))
        if self.command == "GET" and path.endswith(("/files", "/batches")):
            route = {"object": "list", "data": [], "has_more": False}
        elif "anthropic-version" in headers and not callable(route):
            route = route | {"created_at": "2026-01-01T00:00:00Z"}
        kind, reply = route(path, body) if callable(route) else whole(route)
        self.send_response(200)
        self.send_header("content-type", kind)
        self.send_header("content-length", str(len(reply)))
        if path.endswith("/invoke"):
            self.send_header("x-amzn-bedrock-input-token-count", str(INPUT))
        self.end_headers()
        self.wfile.write(reply)

    do_GET = do_DELETE = do_POST
