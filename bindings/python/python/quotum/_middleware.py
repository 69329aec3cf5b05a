"""The ASGI middleware around LiteLLM's proxy, for the parts of a request that no hook sees."""

from __future__ import annotations

from typing import Any

from . import _free_calls, _in_flight, _notices, _refusals, _streams, _websocket

__all__ = ["Middleware"]


class Middleware:
    def __init__(self, app: Any) -> None:
        self.app = _in_flight.Middleware(app)

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        response = _refusals.Response(send)
        is_turns = scope["type"] == "websocket" and scope["path"].endswith("/responses")
        socket = _websocket.Socket(receive, send) if is_turns else None
        tap = _streams.Tap() if scope["type"] == "http" else None

        async def observe(message: Any) -> None:
            if tap is not None:
                tap.read(message)
            if message["type"] in ("http.response.start", "websocket.accept") and message.get("status") != 401:
                _notices.check_route(scope)
            is_error = message.get("code", 1000) != 1000 or "quotum: " in (message.get("text") or "")
            if socket is not None and socket.deployment is None and response.rejection is not None and is_error:
                # LiteLLM reports the rejection of a connection's first turn without a time to retry, if at all.
                denied, response.rejection = response.rejection, None
                await send(_websocket.rejection(denied))
                if message["type"] == "websocket.send":
                    return
            await (socket or response).send(message)

        response_token, socket_token = _refusals.current.set(response), _websocket.current.set(socket)
        tap_token = _streams.current.set(tap)
        scope_token = _free_calls.scope.set(scope)
        try:
            await self.app(scope, socket.receive if socket else receive, observe)
        finally:
            if scope["type"] == "http":
                response.counted.end()
            if socket is not None:
                socket.disconnect("abandoned")
            _refusals.current.reset(response_token)
            _websocket.current.reset(socket_token)
            _streams.current.reset(tap_token)
            _free_calls.scope.reset(scope_token)
