"""A request's reservations in its caller's limits, and its wait for that caller's refunds.

Limits that count tokens in different ways need separate reservations.

Invariants: a request that waits for one of them holds none of the others. It counts as one request, however many attempts
it has.
"""

from __future__ import annotations

import asyncio
import json
import math
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, TypeVar

from . import _in_flight, _private, _streams, _websocket
from ._caller_limits import Counting, Held, Limits, end, is_hang_up, settle
from ._quotum import Pod, StreamTally
from ._sizing import Size

__all__ = ["WRITTEN", "Payment", "Stopwatch", "applies_without_limits", "find"]

_Result = TypeVar("_Result")
_Obstacle = Literal["caller", "deployment"]

# Set in a request's log entry once LiteLLM has written the request to a provider.
WRITTEN = "quotum_written"

_WAITS = ("wait", "burst_wait")
# The settings that size a caller's reservation.
_SIZES = ("provider", "reserve", "default_max_tokens", "weights")

# How many seconds the log event of a stream that LiteLLM has read to its end may take. With `no-log` there is none.
_LOG_TIMEOUT = 5.0

# How often a request gives up its reservations to wait for another. Two of them may share a counter and never fit together.
_MAX_RESTARTS = 100


def applies_without_limits(terms: object) -> bool:
    """Whether all of a `model_info.quotum` also applies to a deployment without limits."""
    return isinstance(terms, Mapping) and all(name in _WAITS + _SIZES for name in terms)


def _waits_of(terms: object) -> dict[str, Any]:
    return {name: terms[name] for name in _WAITS if name in terms} if isinstance(terms, Mapping) else {}


def _window_end(limits: Limits) -> float:
    """Returns the Unix time at which the first of these limits' current windows ends."""
    now = time.time()
    lengths = {payer.get("seconds", 60) for payers in limits.values() for payer in payers}
    return min(((now // length + 1) * length for length in lengths), default=math.inf)


def _token_limits(limits: Limits) -> Limits:
    found: Limits = {}
    for counting, payers in limits.items():
        for payer in (payer.copy() for payer in payers if "tpm" in payer):
            payer.pop("rpm", None)
            found.setdefault(counting, []).append(payer)
    return found


class Stopwatch:
    """The seconds for which a call has been queued, since its arrival or its last admission."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.waited: dict[_Obstacle, float] = {"caller": 0.0, "deployment": 0.0}

    async def wait(
        self,
        obstacle: _Obstacle | None,
        decision: asyncio.Future[_Result],
        discard: Callable[[_Result], None],
        on_queued: Callable[[], None] = lambda: None,
    ) -> _Result:
        """Awaits the pod's decision, or raises Denied if the client leaves. Without an obstacle, the time does not count."""
        began, was_queued = time.monotonic(), False

        def queued() -> None:
            nonlocal was_queued
            was_queued = True
            on_queued()

        try:
            return await _in_flight.unless_disconnected(
                _websocket.current.get() or _in_flight.client(), decision, discard, queued
            )
        finally:
            if was_queued and obstacle is not None:
                self.waited[obstacle] += time.monotonic() - began


class Payment:
    """One request's reservations in its caller's limits. All tasks of the request share this object."""

    def __init__(
        self,
        pod: Pod,
        limits: Limits,
        size: Size,
        deployments: list[str],
        unlimited: Mapping[str, tuple[str, object]],
        stopwatch: Stopwatch,
        is_stream: bool,
        is_background: bool,
    ) -> None:
        """`deployments` are the names of all that may serve the request.

        `unlimited` has the model and the settings of those without limits.
        """
        waits = {name: own for name, (_, terms) in unlimited.items() if (own := _waits_of(terms))}
        self._pod, self._limits, self._stopwatch = pod, limits, stopwatch
        self._size = size
        self._deployments = deployments
        self._waits = json.dumps(waits, default=str)
        self._unlimited = json.dumps(unlimited, default=str)
        self._api, self._is_stream = size.api, is_stream and not is_background
        # A background response goes on when its connection is closed.
        self._is_background = is_background
        # What the latest attempt has streamed to the client.
        self._stream: StreamTally | None = None
        # Whether LiteLLM has gone on reading the stream after its client left.
        self._is_drained = False
        self.held: tuple[Held, ...] = ()
        # LiteLLM's log entry of the request, once an attempt has started.
        self.event: Mapping[str, Any] = {}
        # The type of the call that the client asked for. LiteLLM may announce a translation of it too.
        self._call_type: Any = None
        # Whether an attempt has started with this reservation.
        self.is_sent = False
        # Whether an attempt has ended with this reservation, so that another one needs its own tokens.
        self.is_used = False
        # Whether a wait has failed, during which the pod may have released the first reservation.
        self.may_be_released = False
        # The Unix time at which the first window of the reservation ends.
        self._until = math.inf
        # The reservations that an earlier round of a stream has settled.
        self._settled: tuple[Held, ...] = ()

    async def reserve(self, waits: bool) -> None:
        """Reserves in all limits or in none, unless it has a reservation. Raises Denied if one is exhausted.

        With `waits`, it queues for quota that only the caller's requests in flight hold.
        """
        if self.is_used:
            self._limits = _token_limits(self._limits)
        if self.is_used or self.may_be_released:
            end(self._pod, self.held, "rejected" if self.is_used else "unsent")
            self.held, self.is_used, self.may_be_released, self.is_sent = (), False, False, False
        restarts = 0
        while missing := self._missing():
            if not waits or not self.held or restarts == _MAX_RESTARTS:
                await self._add(missing[0], waits=waits and not self.held)
            elif not await self._add(missing[0], is_probe=True):
                restarts += 1
                await self._add(missing[0], waits=True)

    def may_resize(self, call_type: Any) -> bool:
        """Whether an announced call is the client's own, and not yet a translation or a further round of it."""
        self._call_type = self._call_type or call_type
        return call_type == self._call_type and not self.event.get(WRITTEN)

    def resize(self, size: Size) -> None:
        """Makes the next `reserve` replace the reservation, if the request has outgrown it or its window has ended."""
        self.may_be_released |= time.time() >= self._until
        if size.api == self._size.api and size.exceeds(self._size):
            self._size = size
            self.may_be_released = True

    def charge_round(self, tokens: tuple[int, int, int, int]) -> None:
        """Charges the prompt, cached, completion and total tokens of a further round, even beyond the limits."""
        for counting, payers in self._limits.items():
            prompt, completion, total = counting.of(*tokens)
            self._pod.charge(None, json.dumps(payers), (prompt, 0, completion, total))

    def settle_round(self, tokens: tuple[int, int, int, int] | None) -> None:
        """Settles the reservations with a round's usage, or charges it on top if an earlier round has settled them."""
        is_settled, self._settled = self.held == self._settled, self.held
        if tokens is None:
            end(self._pod, self.held, "unreported")
        elif is_settled:
            self.charge_round(tokens)
        else:
            settle(self._pod, self.held, *tokens)

    async def try_complete(self) -> bool:
        """Takes back what `keep_first` has refunded, without waiting. If that fails, the request holds nothing."""
        for counting in self._missing():
            if not await self._add(counting, is_probe=True):
                return False
        return True

    def _missing(self) -> list[Counting]:
        return [counting for counting in self._limits if all(one.counting != counting for one in self.held)]

    async def _add(self, counting: Counting, waits: bool = False, is_probe: bool = False) -> bool:
        """Adds one reservation, or else refunds all. A probe returns False where others raise Denied."""
        held, self.held, number = self.held, (), 0
        try:
            payers = json.dumps([{**payer, "counts": counting.tokens} for payer in self._limits[counting]])
            waited = sum(self._stopwatch.waited.values())
            request = (self._size.api, self._size.body, self._deployments, self._waits)
            decision = self._pod.pay(payers, *request, waits, is_probe, waited, self._unlimited)
            number = await self._stopwatch.wait("caller" if waits else None, decision, self._discard)
        finally:
            if number:
                self.held = (*held, Held(number, counting))
                self._until = _window_end(self._limits)
                _by_number[number] = self
            else:
                end(self._pod, held, "unsent")
        return bool(number)

    def _discard(self, number: int) -> None:
        if number:
            self._pod.ended(number, "unsent")

    def keep_first(self) -> None:
        """Refunds a queued request's reservations, except the one that the pod itself releases and takes again."""
        end(self._pod, self.held[1:], "unsent")
        self.held = self.held[:1]
        self._until = math.inf  # The pod may take it again in a later window.

    def refund_unless_attempted(self) -> None:
        if not self.event:
            end(self._pod, self.held, "unsent")
            self.held = ()

    def start_attempt(self, event: Mapping[str, Any]) -> None:
        self.event, self.is_sent = event, True
        self._stream = _streams.watch(self._api) if self._is_stream else None

    def has_streamed(self) -> bool:
        """Whether the client has been sent text, or a prompt's usage."""
        return self._stream is not None and bool(self._stream.text_bytes or self._stream.prompt)

    def has_final_usage(self, response: object) -> bool:
        """Whether LiteLLM has read the whole of a stream that its client left."""
        stream = self._stream
        return stream is not None and (stream.is_complete or self._is_drained or _streams.is_final_response(response))

    def charge_failure(self, error: BaseException | None, logged: Sequence[int] | None = None, text_bytes: int = 0) -> None:
        """Charges what the upstream may have generated. Another attempt has to reserve again."""
        has_hung_up = error is not None and is_hang_up(error)
        if self._stream is None and not has_hung_up and not self._is_background:
            self._stream = StreamTally(self._api)  # It costs as much as a stream that was stopped before any text.
        self.charge_unfinished(logged, text_bytes)

    def charge_unfinished(self, logged: Sequence[int] | None = None, text_bytes: int = 0) -> None:
        """Charges a stream the pod's estimate, and any other request its bound.

        `logged` starts with LiteLLM's count of prompt and cached tokens. `text_bytes` is the text that LiteLLM has
        received, which a guardrail may have kept from the client.
        """
        held, self.held, stream = self.held, (), self._stream
        self.is_used = True
        if stream is None:
            end(self._pod, held, "unreported")
            return
        # Only a provider knows of cached tokens, so they prove that LiteLLM has not guessed the prompt.
        reported = stream.prompt or (logged if logged and logged[1] else None)
        for number, counting in held:
            prompt = None
            if reported and counting.tokens != "output":
                # The pod would take zero for no report.
                prompt = max(counting.of(reported[0], reported[1], 0, reported[0])[0], 1)
            self._pod.stopped(number, max(stream.text_bytes, text_bytes), prompt)

    def task_ended(self, task: asyncio.Task[Any]) -> None:
        """Settles a request whose client has hung up. LiteLLM calls no hook if that happens before the first chunk."""
        if not task.cancelled() and not _private.has_hung_up(self.event):
            return
        stream = self._stream
        if not self.event:
            end(self._pod, self.held, "unsent")
        elif stream is not None and (reader := _private.stream_reader(self.event.get("litellm_call_id"))) is not None:
            self._is_drained = True
            reader.add_done_callback(self._await_log_event)
        elif stream is not None and (stream.is_complete or (stream.has_events and self._api == "responses")):
            # LiteLLM may have read the rest of a Responses stream in the request's own task.
            self._await_log_event(task)
        else:
            self.charge_unfinished()

    def _await_log_event(self, reader: asyncio.Task[Any]) -> None:
        reader.get_loop().call_later(_LOG_TIMEOUT, self.charge_unfinished)


# LiteLLM may copy or serialize what a log event carries, so that is only the reservations' numbers.
_by_number: weakref.WeakValueDictionary[int, Payment] = weakref.WeakValueDictionary()


def find(held: Sequence[Held]) -> Payment | None:
    """Returns the payment that still has these reservations."""
    payment = _by_number.get(held[0].number) if held else None
    return payment if payment is not None and held[0] in payment.held else None
