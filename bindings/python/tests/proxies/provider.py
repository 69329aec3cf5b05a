"""A fake provider for many APIs. The first segment of a path is the account, and every request is recorded under it."""

from __future__ import annotations

import asyncio
import json
import ssl
import subprocess
import tempfile
import threading
from typing import Any

from aiohttp import web

TOKENS = 12
USAGE = {"prompt_tokens": 7, "completion_tokens": 5, "total_tokens": TOKENS}
IN_OUT = {"input_tokens": 7, "output_tokens": 5, "total_tokens": TOKENS}
IMAGE = {"created": 1, "data": [{"b64_json": "AA=="}]}
GEMINI = {
    "candidates": [{"content": {"role": "model", "parts": [{"text": "Hi"}]}, "finishReason": "STOP", "index": 0}],
    "usageMetadata": {"promptTokenCount": 7, "candidatesTokenCount": 5, "totalTokenCount": TOKENS},
}
RESPONSE = {"object": "response", "created_at": 1, "status": "completed", "output": [], "usage": IN_OUT}
MESSAGE = {"role": "assistant", "content": "Hi"}
# By the end of the path.
BODIES: dict[str, dict[str, Any]] = {
    "chat/completions": {
        "choices": [{"index": 0, "message": MESSAGE, "delta": MESSAGE, "finish_reason": "stop"}],
        "usage": USAGE,
    },
    "completions": {
        "object": "text_completion",
        "choices": [{"index": 0, "text": "Hi", "finish_reason": "stop"}],
        "usage": USAGE,
    },
    "embeddings": {"data": [{"index": 0, "embedding": [0.5]}], "usage": {"prompt_tokens": TOKENS, "total_tokens": TOKENS}},
    "messages": {"type": "message", "content": [{"type": "text", "text": "Hi"}], "stop_reason": "end_turn", "usage": IN_OUT},
    "responses": RESPONSE,
    "compact": RESPONSE,
    "enerateContent": GEMINI,
    "interactions": {
        "status": "completed",
        "created": None,
        "usage": {"total_input_tokens": 7, "total_output_tokens": 5, "total_tokens": TOKENS},
    },
    "rerank": {"results": [{"index": 0, "relevance_score": 0.5}], "usage": {"total_tokens": TOKENS}},
    "moderations": {"results": []},
    "transcriptions": {"text": "Hi"},
    "images/generations": IMAGE,
    "images/edits": IMAGE,
    "ocr": {"pages": [], "usage_info": {"pages_processed": 1}},
    "videos": {"object": "video", "status": "queued", "created_at": 1},
    "": {},
}


def _self_signed() -> ssl.SSLContext:
    """Older versions of LiteLLM open WebSockets only with TLS."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    with tempfile.TemporaryDirectory() as folder:
        command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=provider -keyout key -out certificate"
        subprocess.run(command.split(), cwd=folder, check=True, capture_output=True)
        context.load_cert_chain(f"{folder}/certificate", f"{folder}/key")
    return context


class Provider:
    def __init__(self) -> None:
        self.accounts: list[str] = []
        app = web.Application(client_max_size=1 << 24)
        app.add_routes([web.post("/{account}/{path:.*}", self._respond), web.get("/{account}/v1/responses", self._turns)])
        loop, runner = asyncio.new_event_loop(), web.AppRunner(app)
        loop.run_until_complete(runner.setup())
        loop.run_until_complete(web.TCPSite(runner, "127.0.0.1", 0, ssl_context=_self_signed()).start())
        self.url = f"https://127.0.0.1:{runner.addresses[0][1]}"
        threading.Thread(target=loop.run_forever, daemon=True).start()

    def entry(self, group: str, account: str, model: str = "openai/gpt-4o", info: Any = None, **params: Any) -> dict[str, Any]:
        """Returns an entry of LiteLLM's model_list."""
        base = f"{self.url}/{account}{'' if model.startswith('anthropic/') else '/v1'}"
        params = {"model": model, "api_base": base, "api_key": f"key-{account}", **params}
        return {"model_name": group, "litellm_params": params, "model_info": {"id": account, **(info or {})}}

    def _record(self, request: web.Request) -> dict[str, Any]:
        self.accounts.append(request.match_info["account"])
        return {"id": f"resp_{len(self.accounts)}", "model": "m", "created": 1}

    async def _respond(self, request: web.Request) -> web.Response:
        sent = await request.read()
        body = self._record(request) | next(body for end, body in BODIES.items() if request.path.endswith(end))
        if status := {"broken": 500, "throttled": 429}.get(request.match_info["account"].rpartition("-")[2]):
            return web.json_response({"error": {"message": "no"}}, status=status)
        if b'"stream":true' in sent.replace(b" ", b"") or ":stream" in request.path:
            end = "" if ":stream" in request.path else "data: [DONE]\n\n"
            return web.Response(text=f"data: {json.dumps(body)}\n\n{end}", content_type="text/event-stream")
        return web.json_response(body)

    async def _turns(self, request: web.Request) -> web.WebSocketResponse:
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        async for message in socket:
            if "invalid" in message.data:
                await socket.send_json({"type": "error", "status": 400, "error": {"message": "no"}})
                continue
            response = self._record(request) | RESPONSE
            await socket.send_json({"type": "response.created", "response": {**response, "usage": None}})
            await socket.send_json({"type": "response.completed", "response": response})
        return socket
