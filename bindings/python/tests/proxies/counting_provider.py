"""A fake provider that counts what it gets, with an MCP server and a search engine.

The first segment of a path is the account. A prompt has one token for every four bytes of its text and tools. If a prompt
contains `CALL`, the model calls its first tool once.
"""

from __future__ import annotations

import asyncio
import json
import threading
import uuid
from collections import defaultdict
from typing import Any, NamedTuple

from aiohttp import web

OUTPUT = 200
SENTENCE = "Looks up one record in the tracker and returns its title, state, owner and comments. "
MCP_TOOLS = [{"name": f"look{n}", "description": SENTENCE * 12, "inputSchema": {"type": "object"}} for n in range(20)]
MAXIMUMS = ("max_tokens", "max_completion_tokens", "max_output_tokens")
TOOL_RESULTS = ('"role": "tool"', "function_call_output", "tool_result")

Json = dict[str, Any]


class Turn(NamedTuple):
    """One request that has run the model."""

    prompt: int
    maximum: int | None
    # The name of the tool that the model calls.
    tool: str | None


def _text_bytes(value: object) -> int:
    if isinstance(value, dict):
        return sum(map(_text_bytes, value.values()))
    if isinstance(value, list):
        return sum(map(_text_bytes, value))
    return len(value) if isinstance(value, str) else 0


def _turn(body: Json) -> Turn:
    prompt = _text_bytes([body.get(name) for name in ("messages", "input", "system", "instructions", "tools")]) // 4 + 1
    maximum = next((body[name] for name in MAXIMUMS if body.get(name)), None)

    text = json.dumps(body)
    calls_tool = "CALL" in text and not any(result in text for result in TOOL_RESULTS)
    tool = body["tools"][0] if calls_tool else None
    return Turn(prompt, maximum, tool and tool.get("function", tool)["name"])


def _events(events: list[Json], end: str = "") -> web.Response:
    lines = [f"event: {event.get('type', 'message')}\ndata: {json.dumps(event)}\n\n" for event in events]
    return web.Response(text="".join(lines) + end, content_type="text/event-stream")


def _chat(turn: Turn, streams: bool) -> web.Response:
    call = {"index": 0, "id": "call_1", "type": "function", "function": {"name": turn.tool, "arguments": "{}"}}
    message = {"role": "assistant", **({"tool_calls": [call]} if turn.tool else {"content": "Yes."})}
    end = "tool_calls" if turn.tool else "stop"
    usage = {"prompt_tokens": turn.prompt, "completion_tokens": OUTPUT, "total_tokens": turn.prompt + OUTPUT}
    base = {"id": uuid.uuid4().hex, "created": 1, "model": "gpt-4o"}
    if not streams:
        return web.json_response({**base, "choices": [{"index": 0, "message": message, "finish_reason": end}], "usage": usage})

    choices = [[{"index": 0, "delta": message}], [{"index": 0, "delta": {}, "finish_reason": end}]]
    chunks = [{**base, "choices": choice} for choice in choices]
    return _events([*chunks, {**base, "choices": [], "usage": usage}], "data: [DONE]\n\n")


def _message(turn: Turn, streams: bool) -> web.Response:
    call = {"type": "tool_use", "id": "toolu_1", "name": turn.tool, "input": {"query": "a"}}
    block = call if turn.tool else {"type": "text", "text": "Yes."}
    end = "tool_use" if turn.tool else "end_turn"
    usage = {"input_tokens": turn.prompt, "output_tokens": OUTPUT}
    message = {"id": f"msg_{uuid.uuid4().hex}", "type": "message", "role": "assistant", "model": "claude", "usage": usage}
    if not streams:
        return web.json_response({**message, "content": [block], "stop_reason": end})

    return _events(
        [
            {"type": "message_start", "message": {**message, "content": []}},
            {"type": "content_block_start", "index": 0, "content_block": block},
            {"type": "content_block_stop", "index": 0},
            {"type": "message_delta", "delta": {"stop_reason": end}, "usage": usage},
            {"type": "message_stop"},
        ]
    )


def _stored_response(turn: Turn) -> Json:
    call = {"type": "function_call", "call_id": "call_1", "name": turn.tool, "arguments": "{}"}
    text = {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "Yes.", "annotations": []}]}
    return {
        "id": f"resp_{uuid.uuid4().hex}",
        "object": "response",
        "created_at": 1,
        "model": "gpt-4o",
        "status": "completed",
        "output": [{"id": "item_1", "status": "completed", **(call if turn.tool else text)}],
        "parallel_tool_calls": True,
        "tool_choice": "auto",
        "tools": [],
        "usage": {"input_tokens": turn.prompt, "output_tokens": OUTPUT, "total_tokens": turn.prompt + OUTPUT},
    }


def _response(turn: Turn, streams: bool) -> web.Response:
    response = _stored_response(turn)
    if not streams:
        return web.json_response(response)

    events = [
        {"type": "response.created", "response": {**response, "status": "in_progress", "output": [], "usage": None}},
        {"type": "response.output_item.added", "output_index": 0, "item": response["output"][0]},
        {"type": "response.output_item.done", "output_index": 0, "item": response["output"][0]},
        {"type": "response.completed", "response": response},
    ]
    return _events([{**event, "sequence_number": number} for number, event in enumerate(events)])


class CountingProvider:
    def __init__(self) -> None:
        self.turns: dict[str, list[Turn]] = defaultdict(list)
        # While this is clear, the model does not respond.
        self.responds = threading.Event()
        self.responds.set()

        app = web.Application(client_max_size=1 << 24)
        app.add_routes([web.post("/mcp", self._mcp), web.get("/engine/search", self._search)])
        app.add_routes([web.post("/{account}/{path:.*}", self._post), web.get("/{account}/v1/responses/{id}", self._poll)])
        loop = asyncio.new_event_loop()
        runner = web.AppRunner(app)
        loop.run_until_complete(runner.setup())
        loop.run_until_complete(web.TCPSite(runner, "127.0.0.1", 0).start())
        self.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
        threading.Thread(target=loop.run_forever, daemon=True).start()

    def tokens(self, account: str) -> int:
        return sum(turn.prompt + OUTPUT for turn in self.turns[account])

    async def _post(self, request: web.Request) -> web.Response:
        is_json = request.content_type == "application/json"
        body = await request.json() if is_json else {}
        turn = _turn(body)
        if request.path.endswith(("count_tokens", "input_tokens", "countTokens")):
            return web.json_response({"input_tokens": turn.prompt, "totalTokens": turn.prompt})

        self.turns[request.match_info["account"]].append(turn)
        if not self.responds.is_set():
            await asyncio.to_thread(self.responds.wait, 60)

        kind = request.path.rpartition("/")[2]
        if kind == "speech":
            return web.Response(body=b"ID3" + bytes(2_000), content_type="audio/mpeg")
        if kind == "transcriptions":
            usage = {"type": "tokens", "input_tokens": 900, "output_tokens": 100, "total_tokens": 1_000}
            usage["input_token_details"] = {"text_tokens": 0, "audio_tokens": 900}
            return web.json_response({"text": "Hello.", **({"usage": usage} if "reported" in request.path else {})})
        if kind.endswith(":generateContent"):
            candidate = {"content": {"role": "model", "parts": [{"text": "Yes."}]}, "finishReason": "STOP"}
            return web.json_response({"candidates": [candidate], "usageMetadata": {"promptTokenCount": turn.prompt}})
        if kind == "generations":
            return web.json_response({"created": 1, "data": [{"b64_json": "AA=="}]})
        return {"completions": _chat, "messages": _message, "responses": _response}[kind](turn, bool(body.get("stream")))

    async def _poll(self, request: web.Request) -> web.Response:
        return web.json_response(_stored_response(Turn(1_000, None, None)))

    async def _mcp(self, request: web.Request) -> web.Response:
        body = await request.json()
        if "id" not in body:
            return web.Response(status=202)

        version = body.get("params", {}).get("protocolVersion")
        server = {"name": "mock", "version": "1"}
        results = {
            "initialize": {"protocolVersion": version, "capabilities": {"tools": {}}, "serverInfo": server},
            "tools/list": {"tools": MCP_TOOLS},
            "tools/call": {"content": [{"type": "text", "text": SENTENCE * 50}]},
        }
        result = results.get(body["method"])
        outcome = {"result": result} if result else {"error": {"code": -32601, "message": "unknown method"}}
        return web.json_response({"jsonrpc": "2.0", "id": body["id"], **outcome})

    async def _search(self, request: web.Request) -> web.Response:
        return web.json_response({"results": [{"title": "Record", "url": self.url, "content": SENTENCE * 100}]})
