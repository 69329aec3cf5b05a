"""A request's reservations in its caller's limits, and its wait for that caller's refunds.

Limits that count tokens in different ways need separate reservations.

Invariant: a request that waits for one of them holds none of the others.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable, Mapping
from typing import Any, Literal, TypeVar

from . import _in_flight, _private, _websocket
from ._caller_limits import Counting, Held, Limits, end
from ._quotum import Pod

__all__ = ["Payment", "Stopwatch", "sets_only_waits"]

_Result = TypeVar("_Result")
_Obstacle = Literal["caller", "deployment"]

_WAITS = ("wait", "burst_wait")

# How often a request gives up its reservations to wait for another. Two of them may share a counter and never fit together.
_MAX_RESTARTS = 100


def sets_only_waits(terms: object) -> bool:
    """Whether all of a `model_info.quotum` also applies to a deployment without limits."""
    return isinstance(terms, Mapping) and all(name in _WAITS for name in terms)


def _waits_of(deployment: Mapping[str, Any]) -> dict[str, Any]:
    terms = (deployment.get("model_info") or {}).get("quotum")
    return {name: terms[name] for name in _WAITS if name in terms} if isinstance(terms, Mapping) else {}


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
        request: tuple[str, str],
        deployments: Mapping[str, Any],
        limited: list[str],
        stopwatch: Stopwatch,
    ) -> None:
        """`request` is an API and a body. `deployments` are all that may serve it, by name."""
        waits = {name: own for name, one in deployments.items() if (own := _waits_of(one)) and name not in limited}
        self._pod, self._limits, self._stopwatch = pod, limits, stopwatch
        self._request = (*request, list(deployments), json.dumps(waits, default=str))
        self.held: tuple[Held, ...] = ()
        # LiteLLM's log entry of the request, once an attempt has started.
        self.event: Mapping[str, Any] = {}
        # Whether an attempt has got a response with this reservation, so that another one needs its own.
        self.is_used = False
        # Whether a wait has failed, during which the pod may have released the first reservation.
        self.may_be_released = False

    async def reserve(self, waits: bool) -> None:
        """Reserves in all limits or in none, unless it has a reservation. Raises Denied if one is exhausted.

        With `waits`, it queues for quota that only the caller's requests in flight hold.
        """
        if self.is_used or self.may_be_released:
            end(self._pod, self.held, "rejected" if self.is_used else "unsent")
            self.held, self.is_used, self.may_be_released = (), False, False
        restarts = 0
        while missing := self._missing():
            if not waits or not self.held or restarts == _MAX_RESTARTS:
                await self._add(missing[0], waits=waits and not self.held)
            elif not await self._add(missing[0], is_probe=True):
                restarts += 1
                await self._add(missing[0], waits=True)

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
            decision = self._pod.pay(payers, *self._request, waits, is_probe, sum(self._stopwatch.waited.values()))
            number = await self._stopwatch.wait("caller" if waits else None, decision, self._discard)
        finally:
            if number:
                self.held = (*held, Held(number, counting))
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

    def charge_bound(self) -> None:
        """Charges what the upstream may have generated. Another attempt has to reserve again."""
        end(self._pod, self.held, "unreported")
        self.held = ()

    def task_ended(self, task: asyncio.Task[Any]) -> None:
        """Settles a request whose client has hung up. LiteLLM calls no hook if that happens before the first chunk."""
        if task.cancelled() or _private.has_hung_up(self.event):
            end(self._pod, self.held, "unreported" if self.event else "unsent")
