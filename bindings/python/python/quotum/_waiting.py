"""A call's wait for a deployment, across the models that LiteLLM tries for it.

LiteLLM tries a fallback only after a rejection, and never returns to an earlier model. So a call waits at its current model
for that model's deployments and those of the remaining fallbacks. If a fallback has room first, the call keeps that
reservation and is rejected, and uses the reservation when LiteLLM gets there.

Invariant: a call that was queued leaves its model for a known fallback only with a reservation, or when its wait has failed.
"""

from __future__ import annotations

import asyncio
import contextvars
import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from . import _candidates, _private, _request_body
from ._changes import Changes, changed
from ._denied import Denied
from ._deployments import Deployments
from ._payment import Payment, Stopwatch
from ._quotum import Body

__all__ = ["Ask", "Journey", "of_routed_call"]

# A reservation's number, its deployment's name, its deadline, and its slot if it has one.
Granted = tuple[Any, ...]

# How many seconds a fallback's reservation is kept. LiteLLM calls no hook if it skips that fallback.
_KEEP_FOR = 10.0


class Ask(NamedTuple):
    """What a call reserves for, and who asks."""

    api: str
    body: Body
    priority: str | None
    caller: str | None

    def without_model(self) -> object:
        return self.api, {**json.loads(bytes(self.body)), "model": None}


@dataclass
class _Kept:
    granted: Granted
    ask: Ask
    expiry: asyncio.Task[None]


class Journey:
    """The state of one call through all of its attempts."""

    def __init__(self, deployments: Deployments, router: Any, request: Mapping[str, Any], falls_back: bool) -> None:
        self._deployments, self._router, self._request, self.falls_back = deployments, router, request, falls_back
        self._first = request.get("model")
        # The latest arguments of the deployment filter.
        self.call = _candidates.Call(str(self._first), [], None, {})
        self.changes = Changes(router, deployments.name)
        self._kept: _Kept | None = None
        self.stopwatch = Stopwatch()
        self.bodies = _request_body.Cache()
        # The type and the arguments with which LiteLLM has announced the call to the last hook.
        self.announced: tuple[Any, Mapping[str, Any]] | None = None

    def has_reserved(self, names: Iterable[str]) -> bool:
        return self._kept is not None and self._kept.granted[1] in names

    async def has_cooldown(self, apart_from: str) -> bool:
        """Whether LiteLLM is skipping a deployment of the call's model or its fallbacks after a failure."""
        serving = _private.may_serve(self._router, {**self._request, "model": self._first}) if self._router else []
        others = [str(_candidates.id_of(one)) for one in serving if self._deployments.name(one) != apart_from]
        return bool(others) and await _private.has_cooldown(self._router, others)

    def release(self) -> None:
        """Refunds the reservation that was kept for a fallback."""
        if self._kept is not None:
            self._discard(self._take(self._kept))

    def enter(self, call: _candidates.Call) -> list[Any]:
        """Starts an attempt without the deployments that the call can no longer use. Returns the others as they are now."""
        self.call = call
        if not self.changes.is_watching() or not call.deployments:
            return call.deployments
        found = [self.current(one) for one in call.deployments]
        if not any(found):
            raise changed(self._deployments.name(call.deployments[0]))
        self.call = replace(call, deployments=[one for one, now in zip(call.deployments, found) if now])
        return [now for now in found if now]

    def current(self, deployment: Any) -> Any:
        """Returns a deployment with its current limits, or None if the call can no longer use it."""
        name = self._deployments.name(deployment)
        return self.changes.current(name) if self.changes.is_watched(name) else deployment

    async def reserve(self, levels: list[dict[str, Any]], ask: Ask, waits: bool, payment: Payment | None) -> Granted:
        """Reserves at one of the current model's deployments, or raises Denied. Each level maps their names to their ids."""
        granted = await self._at_model(levels, ask, waits, payment)
        self.stopwatch.reset()
        self.release()
        return granted

    async def _at_model(self, levels: list[dict[str, Any]], ask: Ask, waits: bool, payment: Payment | None) -> Granted:
        own = [name for level in levels for name in level]
        if (kept := self._kept) is not None and self.has_reserved(own):
            if kept.ask.without_model() == ask.without_model():
                return self._take(kept)
            self.release()
        waits = waits and self._kept is None
        if waits and self.falls_back:
            if granted := await self._wait_with_fallbacks(levels, ask, payment):
                return granted
            waits = False
        return await self._reserve(levels, ask, waits, payment)

    async def _wait_with_fallbacks(self, levels: list[dict[str, Any]], ask: Ask, payment: Payment | None) -> Granted | None:
        """Returns a reservation at the current model, or None as soon as a fallback has room."""
        # A call that fits at once does not pay for the search for its fallbacks.
        if granted := await self._reserve(levels, ask, False, payment, is_probe=True):
            return granted
        groups = _private.fallback_groups(self._router, {**self._request, "model": self._first}, self.call.model)
        if not all(groups.values()):
            return None  # A fallback that is not in the router counts as free.
        own = {name for level in levels for name in level}
        everywhere, fallbacks = list(levels), dict[str, tuple[str, Any]]()
        for model, group in groups.items():
            for level in self._deployments.open_levels(group):
                new = {name: one for name, one in level.items() if name not in own and name not in fallbacks}
                fallbacks |= {name: (model, one) for name, one in new.items()}
                everywhere.append({name: _candidates.id_of(one) for name, one in new.items()})
        while True:
            granted = await self._reserve(everywhere, ask, True, payment)
            if (name := granted[1]) in own:
                return granted
            self._keep(granted, ask)
            if await _candidates.may_fall_back(self._router, self.call, *fallbacks[name]):
                return None
            self.release()
            everywhere = _without(everywhere, name)

    async def _reserve(
        self, levels: list[dict[str, Any]], ask: Ask, waits: bool, payment: Payment | None, is_probe: bool = False
    ) -> Granted:
        """Reserves at a deployment that the router still has. A probe that finds no room returns nothing."""
        own, payment = payment, payment if waits else None
        while True:
            if payment is not None:
                await payment.reserve(waits=True)
            names = [list(level) for level in levels if level]
            paid = payment.held[0].number if payment is not None and payment.held else None
            waited = (self.stopwatch.waited["deployment"], self.stopwatch.waited["caller"]) if waits else (0.0, 0.0)
            payments = [held.number for held in own.held] if own is not None else []
            decision = self._deployments.pod.reserve(names, *ask, waits, paid, is_probe, *waited, payments)
            if (waits or is_probe) and not decision.done():
                self.changes.watch(number for level in levels for number in level.values())
            try:
                granted = await self._turn(decision, waits, payment)
            except Denied as denied:
                if denied.reason == "unpaid":
                    continue  # The call lacks one of its caller's reservations.
                if self._is_usable(name := denied.deployment):
                    raise
            else:
                if not granted or self._is_usable(name := granted[1]):
                    return granted
                self._discard(granted)
            if not any(levels := _without(levels, name)):
                raise changed(name)

    async def _turn(self, decision: asyncio.Future[Any], waits: bool, payment: Payment | None) -> Granted:
        """Awaits the pod's decision. A call that is admitted has all of its caller's reservations, and its client."""
        granted: Granted = ()
        try:
            on_queued = payment.keep_first if payment is not None else lambda: None
            granted = await self.stopwatch.wait("deployment" if waits else None, decision, self._discard, on_queued)
            if payment is not None and not await payment.try_complete():
                raise Denied("the caller's limits have no room", reason="unpaid")
        except BaseException:
            self._discard(granted)
            if payment is not None:
                payment.may_be_released = True
            raise
        return granted

    def _is_usable(self, name: str) -> bool:
        if not self.changes.is_watched(name):
            return True
        now = self.changes.current(name)
        return now is not None and any(self._deployments.open_levels([now]))

    def _keep(self, granted: Granted, ask: Ask) -> None:
        self.release()
        # Unlike a timer, a task also ends when its event loop is shut down.
        kept = self._kept = _Kept(granted, ask, asyncio.create_task(asyncio.sleep(_KEEP_FOR)))
        kept.expiry.add_done_callback(lambda _: self.release() if self._kept is kept else None)

    def _take(self, kept: _Kept) -> Granted:
        self._kept = None
        kept.expiry.cancel()
        return kept.granted

    def _discard(self, granted: Granted) -> None:
        if granted:
            self._deployments.pod.ended(granted[0], "unsent")
        for slot in granted[3:]:
            slot.release()


def _without(levels: list[dict[str, Any]], name: str) -> list[dict[str, Any]]:
    return [{other: number for other, number in level.items() if other != name} for level in levels]


# The trace id and the journey of the latest call that did not come from a client of the proxy.
_latest: contextvars.ContextVar[tuple[Any, Journey] | None] = contextvars.ContextVar("quotum_journey", default=None)


def of_routed_call(deployments: Deployments, router: Any, call: _candidates.Call, waits: bool) -> Journey:
    """Returns the journey of a call that no hook sees before the router does."""
    trace, latest = call.kwargs.get("litellm_trace_id"), _latest.get()
    first, has_failed = _private.history(call.kwargs)
    if has_failed and latest is not None and latest[0] == trace:
        return latest[1]
    request = {**call.kwargs, "model": first if first and has_failed else call.model}
    journey = Journey(deployments, router, request, waits and _private.falls_back(router, request))
    _latest.set((trace, journey))
    return journey
