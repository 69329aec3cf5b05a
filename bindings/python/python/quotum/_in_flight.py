"""The lifetime of the slots (`max_parallel_requests`) that requests hold in the LiteLLM callback.

No window frees a forgotten slot, and LiteLLM calls no hook for some endings of a request. So hooks only release a slot
early. An ASGI middleware releases the rest before the response's last byte, or when the request's handler ends. Outside
an HTTP request, the end of the task or LiteLLM's log event does that, and garbage collection is the last resort.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import inspect
import itertools
import re
import weakref
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Protocol, TypeVar

from . import _private
from ._denied import Denied
from ._quotum import HeldSlot

__all__ = [
    "Hold",
    "Middleware",
    "check_client",
    "client",
    "finish",
    "hold_for_caller",
    "logged",
    "supersede",
    "unless_disconnected",
]

_Result = TypeVar("_Result")

# The field of LiteLLM's log event that identifies the slot of the request's latest attempt.
_CARRIED = "quotum_slot"

# The last event of a stream. A client may send its next request as soon as it has read this. The pattern cannot match
# generated text, because JSON strings contain no raw newlines or quotes.
_LAST_EVENT = re.compile(
    rb'^data: ?(?:\[DONE\]\r?\n|\{"type": ?"(?:message_stop|response\.(?:completed|incomplete|failed))")', re.MULTILINE
)

# How long a request waits before its client is watched. Most waits are a round trip, and end sooner.
_WATCH_AFTER = 0.02

_CLOSE_TIMEOUT = 1.0

# For how many chunks a stream's HTTP response is searched. Keepalives may come first, and some streams have none.
_MAX_SEARCHES = 20


class Client(Protocol):
    has_left: bool

    async def watch(self) -> None:
        """Sets `has_left` and returns when the client disconnects. It may also return because it cannot tell."""


class _Request:
    """An HTTP request to the proxy. All of its tasks share this object."""

    def __init__(self, receive: Callable[[], Awaitable[Any]], send: Callable[[Any], Awaitable[None]]) -> None:
        self._receive, self._send = receive, send
        self.task = asyncio.current_task()
        self.holds: list[Hold] = []
        # The slots of the callers by name, and LiteLLM's object for the API key.
        self.callers: dict[str, HeldSlot] = {}
        self.auth: Any = None
        # Whether the client disconnected while the request was queued.
        self.has_left = False
        self.has_body = self.is_disconnected = self.is_over = False

    async def receive(self) -> Any:
        if self.is_disconnected:
            return {"type": "http.disconnect"}
        message = await self._receive()
        self.is_disconnected |= message["type"] == "http.disconnect"
        self.has_body |= not message.get("more_body")
        return message

    async def send(self, message: Any) -> None:
        if (self.holds or self.callers) and message["type"] == "http.response.body":
            is_complete = _LAST_EVENT.search(message.get("body") or b"") is not None
            if is_complete or not message.get("more_body"):
                has_callers = bool(self.callers)
                if closing := self.end(is_complete):
                    await asyncio.wait(closing)
                if has_callers:
                    await _private.release_key_slot(self.auth)
            else:
                for hold in self.holds:
                    hold.on_chunk()
        await self._send(message)

    async def watch(self) -> None:
        while not self.is_disconnected:
            await self.receive()
        # The server also reports a disconnect after a complete response.
        self.has_left |= not self.is_over

    def end(self, is_complete: bool = False) -> list[asyncio.Task[None]]:
        """Releases each slot once its upstream request has ended. Returns the tasks that close abandoned ones."""
        self.is_over, closing = True, []
        for hold in list(self.holds):
            if hold.is_in_call():
                continue  # The end of its task releases it.
            reader = None if is_complete or hold.call is None else _private.stream_reader(hold.call[0])
            if reader is not None:
                reader.add_done_callback(hold.release)
            elif not is_complete and (responses := hold.open_responses()):
                # LiteLLM leaves some streams to the garbage collector, and the upstream would go on generating.
                closing.append(task := asyncio.create_task(_close(responses)))
                _closing.add(task)
                task.add_done_callback(_closing.discard)
                task.add_done_callback(hold.release)
            else:
                hold.release()
        self.release_callers()
        return closing

    def release_callers(self) -> None:
        if self.is_over and not self.holds:
            while self.callers:
                self.callers.popitem()[1].release()


def _open_responses(streams: list[Any]) -> list[Any]:
    """Returns the open HTTP responses under a chain of stream wrappers. It follows only references to other streams."""
    pending, seen, found = list(streams), set(), []
    while pending:
        stream = pending.pop()
        if id(stream) in seen:
            continue
        seen.add(id(stream))
        if _is_response(stream):
            found.append(stream)
            continue
        frame = stream.ag_frame if inspect.isasyncgen(stream) else None
        parts = frame.f_locals if frame is not None else getattr(stream, "__dict__", {})
        pending += [part for part in parts.values() if hasattr(type(part), "__aiter__") or _is_response(part)]
    return [response for response in found if not response.is_closed]


def _is_response(value: object) -> bool:
    return type(value).__name__ == "Response" and hasattr(value, "aiter_raw")


async def _close(responses: list[Any]) -> None:
    for response in responses:
        with contextlib.suppress(Exception):
            await asyncio.wait_for(response.aclose(), _CLOSE_TIMEOUT)


# asyncio keeps only weak references to tasks.
_closing: set[asyncio.Task[None]] = set()
_request: contextvars.ContextVar[_Request | None] = contextvars.ContextVar("quotum_request", default=None)
# The slots that this task and its ancestors have taken outside an HTTP request.
_loose: contextvars.ContextVar[tuple[Hold, ...]] = contextvars.ContextVar("quotum_loose", default=())
# The slots of the attempts that have been sent, by the number that their log event carries.
_sent: dict[int, Hold] = {}
_numbers = itertools.count(1)


def _current() -> _Request | None:
    request = _request.get()
    return None if request is None or request.is_over else request


class Middleware:
    """ASGI middleware that follows each HTTP request to its end."""

    def __init__(self, app: Any) -> None:
        self.app = app

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] != "http":
            await self.app(scope, receive, send)
            return
        request = _Request(receive, send)
        token = _request.set(request)
        try:
            await self.app(scope, request.receive, request.send)
        finally:
            request.end()
            _request.reset(token)


class Hold:
    """A deployment's slot for one attempt."""

    def __init__(self, slot: HeldSlot) -> None:
        self._slot: HeldSlot | None = slot
        self._request, self._task = _current(), asyncio.current_task()
        # LiteLLM's ids of the call and of its trace, once the attempt is being sent.
        self.call: tuple[Any, Any] | None = None
        self._is_stream, self._number = False, 0
        # The stream that the attempt has handed on, and the HTTP responses that were found under it.
        self._streams: list[Any] = []
        self._searches = 0
        if self._request is not None:
            self._request.holds.append(self)
        else:
            _loose.set((*(hold for hold in _loose.get() if not hold.is_released()), self))
        if self._task is not None:
            self._task.add_done_callback(self._task_ended)

    def is_released(self) -> bool:
        return self._slot is None

    def is_in_call(self) -> bool:
        """Whether another task is still working on the attempt, as opposed to having handed its response on."""
        own = (asyncio.current_task(), self._request and self._request.task)
        return self._task is not None and not self._task.done() and self._task not in own

    def send(self, kwargs: Mapping[str, Any]) -> None:
        """Notes that the attempt is being sent. A call inside that call changes nothing."""
        if self.call is not None:
            return
        self.call, self._is_stream = _call(kwargs), bool(kwargs.get("stream"))
        # LiteLLM may copy or serialize what is carried, so that is only a number.
        self._number = next(_numbers)
        _sent[self._number] = self
        _private.carry(kwargs, _CARRIED, self._number)
        if self._request is None and (log := kwargs.get("litellm_logging_obj")) is not None:
            # A stream that is dropped unread has no event.
            weakref.finalize(log, self.release)

    def release(self, _: object = None) -> None:
        slot, self._slot = self._slot, None
        if slot is None:
            return
        slot.release()
        _sent.pop(self._number, None)
        if self._task is not None:
            self._task.remove_done_callback(self._task_ended)
        if self._request is not None:
            self._request.holds.remove(self)
            self._request.release_callers()
        self._task = self._request = None
        self._streams = []

    def detach(self) -> Callable[[], None]:
        """Hands the slot of a WebSocket's turn over. Returns the function that releases it."""
        slot, self._slot = self._slot, None
        if self._task is not None:
            self._task.remove_done_callback(self._task_ended)
        return slot.release if slot is not None else lambda: None

    def on_event(self, is_cached: bool) -> None:
        """Handles LiteLLM's log event. In an HTTP request it may come early, or belong to an earlier attempt."""
        if is_cached or (self._request is None and self._is_stream):
            self.release()

    def belongs_to(self, kwargs: Mapping[str, Any]) -> bool:
        """Whether the attempt was sent for the call with these arguments."""
        call_id, trace_id = _call(kwargs)
        if self.call is None:
            return False
        # Without a proxy, each attempt gets its call id only after a deployment has been selected.
        return bool(self.call[0] == call_id if call_id or self._request is not None else self.call[1] == trace_id)

    def _task_ended(self, task: asyncio.Task[Any]) -> None:
        is_handed_on = self._is_stream if self._request is None else not self._request.is_over
        if self._task is None:
            return  # The end of the request came first.
        if task.cancelled() or self.call is None or not is_handed_on:
            self.release()
            return
        if self._request is not None:
            self.open_responses()
        self._task = None

    def open_responses(self) -> list[Any]:
        """Returns the attempt's open HTTP responses. It remembers them, because a closed wrapper forgets them."""
        task = self._task
        # LiteLLM awaits this task, so its exception is retrieved in any case.
        if task is not None and task.done() and not task.cancelled() and task.exception() is None:
            self._task, self._streams = None, [task.result()]
        responses = _open_responses(self._streams)
        self._streams += responses
        return responses

    def on_chunk(self) -> None:
        """Looks for the HTTP response once more, because some streams send their request only when they are read."""
        if len(self._streams) == 1 and self._searches < _MAX_SEARCHES:
            self._searches += 1
            self.open_responses()


def _call(kwargs: Mapping[str, Any]) -> tuple[Any, Any]:
    return kwargs.get("litellm_call_id"), kwargs.get("litellm_trace_id")


def _holds() -> list[Hold]:
    """Returns the slots of the current request that no other task is using."""
    request = _request.get()
    return [hold for hold in (*(request.holds if request else ()), *_loose.get()) if not hold.is_in_call()]


def supersede(kwargs: Mapping[str, Any]) -> None:
    """Releases the slots that a new attempt replaces: unused ones, and those of earlier attempts of the same call.

    Other calls of the request keep theirs. A guardrail or a semantic cache may call a model while an attempt is open.
    """
    for hold in _holds():
        if hold.call is None or hold.belongs_to(kwargs):
            hold.release()


def finish(kwargs: Mapping[str, Any], response: Any = None) -> None:
    """Releases the slot of an attempt that has failed or returned, unless the response's body is still arriving."""
    bodies = (response, getattr(response, "response", None))
    if hasattr(response, "__anext__") or any(getattr(body, "is_closed", True) is False for body in bodies):
        return
    for hold in _holds():
        if hold.belongs_to(kwargs):
            hold.release()


def logged(event: Mapping[str, Any]) -> None:
    """Handles a success or failure event."""
    hold = _sent.get(_private.carried(event, _CARRIED))
    if hold is not None:
        hold.on_event(bool(event.get("cache_hit")))


async def hold_for_caller(name: str, auth: Any, acquire: Callable[[], Awaitable[HeldSlot]]) -> None:
    """Holds a caller's slot for all attempts of the current request. LiteLLM may run its hooks twice for one request."""
    request, task = _current(), asyncio.current_task()
    if request is not None and name not in request.callers:
        request.callers[name], request.auth = await acquire(), auth
        request.release_callers()
    elif request is None and task is not None:
        slot = await acquire()
        task.add_done_callback(lambda _: slot.release())


def client() -> Client | None:
    """Returns the client of the current HTTP request, if watching it would not consume the request's body."""
    request = _current()
    return request if request is not None and request.has_body else None


def check_client(client: Client | None) -> None:
    """Raises Denied if the client has left a queue. LiteLLM would otherwise retry the request, or send it to a fallback."""
    if client is not None and client.has_left:
        raise Denied("the client disconnected while the request was queued", reason="disconnected")


async def unless_disconnected(
    client: Client | None, waiting: asyncio.Future[_Result], discard: Callable[[_Result], None], on_queued: Callable[[], None]
) -> _Result:
    """Awaits a place in a queue, and leaves the queue if the client disconnects. LiteLLM does not by default.

    `discard` is called with a result that arrives together with a cancellation.
    """
    watcher = None
    try:
        if not waiting.done():
            await asyncio.wait([waiting], timeout=_WATCH_AFTER)
        if not waiting.done():
            on_queued()
            if client is not None:
                watcher = asyncio.ensure_future(client.watch())
                either: list[asyncio.Future[Any]] = [waiting, watcher]
                await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
                check_client(client)
        return await waiting
    except BaseException:
        if not waiting.cancel() and not waiting.cancelled() and waiting.exception() is None:
            discard(waiting.result())
        raise
    finally:
        if watcher is not None:
            watcher.cancel()
