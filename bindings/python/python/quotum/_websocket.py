"""The turns on a Responses WebSocket. LiteLLM routes only the connection, so each turn is metered from its frames."""

from __future__ import annotations

import asyncio
import contextvars
import json
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any, Literal

from . import _rejection_headers, _request_body
from ._denied import Denied
from ._quotum import Answer, Body, Pod

__all__ = ["Socket", "Turn", "current"]

_LAST_EVENTS = ("response.completed", "response.incomplete", "response.failed")

# How many frames are read ahead while a turn is queued, in order to see a disconnect behind them.
_MAX_UNREAD = 16


@dataclass
class Turn:
    """The reservation of one `response.create`."""

    pod: Pod
    number: int
    release_slot: Callable[[], None]
    has_started: bool = False

    def end(self, response: object, otherwise: Literal["unsent", "unreported", "rejected", "failed", "abandoned"]) -> None:
        answer = Answer([response.get("usage")] if isinstance(response, dict) else [], response)
        if answer.is_informative:
            self.pod.answered(self.number, answer)
        else:
            self.pod.ended(self.number, otherwise)
        self.release_slot()


class Socket:
    """One connection. All of its tasks share this object."""

    def __init__(self, receive: Callable[[], Awaitable[Any]], send: Callable[[Any], Awaitable[None]]) -> None:
        self._receive, self._send = receive, send
        # The name of the connection's deployment, and what reserves there.
        self.deployment: str | None = None
        self._reserve: Callable[[str, Body], Awaitable[Turn]] | None = None
        # The first turn, if LiteLLM has read it before choosing a deployment.
        self.first: Mapping[str, Any] | None = None
        self._turns: list[Turn] = []
        # The other frames that an error event may refer to. A client must not get a turn refunded by provoking one.
        self._other_frames = 0
        self._unread: list[Any] = []
        self._reading = asyncio.Lock()
        self.has_left = False

    def connect(self, deployment: str, first: Turn, reserve: Callable[[str, Body], Awaitable[Turn]]) -> None:
        """Starts metering. `first` is the reservation with which the deployment was chosen."""
        self.disconnect("rejected")
        self.deployment, self._reserve = deployment, reserve
        if self.first is None:
            first.end(None, "unsent")
        else:
            self._turns.append(first)

    def disconnect(self, outcome: Literal["unsent", "rejected", "failed", "abandoned"]) -> None:
        """Ends the open turns, because the connection to the client or to the deployment has ended."""
        self.deployment = self._reserve = None
        while self._turns:
            self._turns.pop().end(None, outcome)

    async def watch(self) -> None:
        """Reads ahead until the client disconnects."""
        while not self.has_left and len(self._unread) < _MAX_UNREAD:
            async with self._reading:
                self._unread.append(message := await self._receive())
            if message["type"] == "websocket.disconnect":
                self.has_left, self._unread = True, [message]

    async def receive(self) -> Any:
        while True:
            async with self._reading:
                message = self._unread.pop(0) if self._unread else await self._receive()
            event = _event(message)
            if event.get("type") != "response.create":
                self._other_frames += message["type"] == "websocket.receive"
                return message
            nested = event.pop("response", None)
            request = {"input": "", **event, **(nested if isinstance(nested, dict) else {}), "type": None}
            if self._reserve is None:
                self.first = request
                return message
            try:
                turn = await self._reserve(*_request_body.of_call(str(request.get("model") or ""), request, None))
            except Denied as denied:
                if not self.has_left:
                    await self._send(rejection(denied))
                continue
            self._turns.append(turn)
            return message

    async def send(self, message: Any) -> None:
        # Settle first, so that the refund and the slot are available to the client's next turn.
        if self._turns or self._other_frames:
            self._observe(_event(message))
        await self._send(message)

    def _observe(self, event: Mapping[str, Any]) -> None:
        kind, waiting = event.get("type"), [turn for turn in self._turns if not turn.has_started]
        if kind == "error" and self._other_frames:
            self._other_frames -= 1
        elif kind == "error" and self._turns:
            is_rejected = bool(waiting) and event.get("status", 400) in range(400, 500)
            self._turns.pop().end(None, "rejected" if is_rejected else "failed")
        elif kind == "response.created" and waiting:
            waiting[0].has_started = True
        elif kind in _LAST_EVENTS and self._turns:
            self._turns.pop(0).end(event.get("response"), "failed" if kind == "response.failed" else "unreported")


def rejection(denied: Denied) -> dict[str, str]:
    """Returns the frame that takes the place of a 429."""
    error = {"type": "rate_limit_error", "code": "rate_limit_exceeded", "message": f"quotum: {denied}", "param": None}
    event = {"type": "error", "status": 429, "error": error, "headers": _rejection_headers.headers_of(denied)}
    return {"type": "websocket.send", "text": json.dumps(event)}


def _event(message: Mapping[str, Any]) -> dict[str, Any]:
    try:
        event = json.loads(message.get("text") or message.get("bytes") or "{}")
    except (ValueError, RecursionError):
        return {}
    return event if isinstance(event, dict) else {}


current: contextvars.ContextVar[Socket | None] = contextvars.ContextVar("quotum_socket", default=None)
