"""Limits for the router's synchronous methods, such as `completion` (docs/decisions/0082).

LiteLLM runs no deployment filter for them, and its only hook that can reject gets no request. So a wrapper around each
method keeps the request, and excludes full deployments. The hooks then reserve and settle each attempt.
"""

from __future__ import annotations

import asyncio
import contextvars
import functools
import inspect
import json
import time
import weakref
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import litellm

from . import _private, _request_body, _routers
from ._candidates import id_of
from ._denied import Denied
from ._deployments import Deployments
from ._quotum import Answer, Body, HeldSlot
from ._refusals import refusal
from ._sizing import Sizer

__all__ = ["check", "install", "release", "written"]

# Each method, with the name of its second argument.
_METHODS = {"completion": "messages", "embedding": "input", "text_completion": "prompt"}


class _Reservation:
    def __init__(self, by_name: Mapping[str, Any], number: int, name: str, until: float, slot: HeldSlot | None = None) -> None:
        self.number, self.name, self.until, self.id = number, name, until, id_of(by_name[name])
        self.model = by_name[name].get("model_name")
        self.is_sent = self.is_for_fallback = False
        if slot is not None:
            _slots[number] = slot


class _Call:
    def __init__(self, deployments: Deployments, router: Any, method: str, request: Mapping[str, Any]) -> None:
        self._deployments, self._router, self._method, self._request = deployments, router, method, request
        self.pod = deployments.pod
        self.model = str(request.get("model"))
        self.reservation: _Reservation | None = None
        self._falls_back = _private.falls_back(router, request)
        # Waiting would block the server's event loop, and so the responses that it waits for.
        self._waits = _routers.server() is None
        self._sizer = Sizer(self.model, request, request.get("messages"), _request_body.Cache(), method == "embedding")

    def _body(self, by_name: Mapping[str, Any]) -> tuple[str, Body]:
        """Returns the call's API, and its body at that one of these deployments which allows the most output."""
        size = self._sizer.largest(by_name)
        return size.api, size.body

    def excluded(self) -> list[Any]:
        """Returns the ids of the model's full deployments. If all are full, it waits for one, or raises Denied."""
        group = _private.may_serve(self._router, {"model": self.model, "disable_fallbacks": True})
        if any(id_of(one) == self.model != one.get("model_name") for one in group):
            self._falls_back = False  # The router does not call `check` for an id.
        try:
            by_name = self._deployments.usable(group)
            if not by_name:
                return []
            room = self.pod.room_blocking(list(by_name), *self._body(by_name), self._waits) if len(by_name) > 1 else []
            if room:
                return [id_of(one) for one in group if id_of(one) not in {id_of(by_name[name]) for name in room}]
            held = self._reserve(by_name, self.model)
            if held.is_for_fallback:
                # The router gets there after `check` has rejected its choices at the models before.
                group = [one for one in _private.deployments(self._router) if one.get("model_name") == held.model]
            return [id_of(one) for one in group if id_of(one) != held.id]
        except Denied:
            if self._falls_back:
                return []  # The router falls back after `check` has rejected its choice.
            raise

    def check(self, by_name: Mapping[str, Any], model: str) -> None:
        held = self.reservation
        if held is not None and not held.is_sent and held.name in by_name and time.time() < held.until:
            return
        if held is None or held.is_sent or not held.is_for_fallback or held.name in by_name or not by_name:
            self.end()
            if not by_name or not self._reserve(by_name, model).is_for_fallback:
                return
        # A rejection here keeps the fallback's reservation.
        here = _Reservation(by_name, *self.pod.reserve_blocking([list(by_name)], *self._body(by_name), False))
        self.end()
        self.reservation = here

    def _reserve(self, by_name: Mapping[str, Any], model: str) -> _Reservation:
        """Reserves at these deployments of a model, or at one of its fallbacks if that has room first."""
        groups = _private.fallback_groups(self._router, self._request, model) if self._falls_back and self._waits else {}
        # A fallback that is not in the router counts as free.
        waits, levels, everywhere = self._waits and all(groups.values()), [list(by_name)], dict(by_name)
        for level in (level for group in groups.values() if waits for level in self._deployments.open_levels(group)):
            levels.append([name for name in level if name not in everywhere])
            everywhere |= level
        try:
            held = _Reservation(everywhere, *self.pod.reserve_blocking(levels, *self._body(by_name), waits))
        except Denied:
            self._waits &= not waits
            raise
        self.reservation, held.is_for_fallback = held, held.name not in by_name
        return held

    def end(self, response: Any = None) -> None:
        """Ends the latest attempt. LiteLLM's log events settle a failure and a stream."""
        held, self.reservation, pod = self.reservation, None, self.pod
        if held is None:
            return
        if not held.is_sent:
            pod.ended(held.number, "unsent")
        elif hasattr(response, "__next__"):
            weakref.finalize(response, release, held.number)
            return
        elif (answer := Answer([getattr(response, "usage", None)], response, may_be_running=True)).is_informative:
            # The success event runs in another thread, too late for the program's next call.
            pod.told(held.number, _private.told(response))
            pod.answered(held.number, answer)
        release(held.number)


_call: contextvars.ContextVar[_Call | None] = contextvars.ContextVar("quotum_sync_call", default=None)
# The slots of running attempts, by the number of their reservation.
_slots: dict[int, HeldSlot] = {}


def release(number: int) -> None:
    if (slot := _slots.pop(number, None)) is not None:
        slot.release()


def check(deployments: Deployments, deployment: Mapping[str, Any]) -> None:
    """Reserves at the router's choice. Raises Denied if it is full."""
    by_name = deployments.usable([deployment])
    if (call := _call.get()) is not None:
        call.check(by_name, str(deployment.get("model_name")))
    elif by_name:
        # The request of any other method is unknown. It is charged afterwards, and rejected once the limit is spent.
        deployments.pod.room_blocking(list(by_name), "embeddings", json.dumps({"model": "unnamed", "input": "?"}), False)


def written(event: Mapping[str, Any]) -> int | None:
    """Notes that LiteLLM is writing a request. Returns the number of its reservation, if it has one here."""
    held = call.reservation if (call := _call.get()) else None
    if held is None or held.is_sent or _private.deployment_of_event(event) != held.id:
        return None
    held.is_sent = True
    if call is not None and time.time() >= held.until:
        call.pod.late(held.number)
    return held.number


def install(active: Callable[[], Deployments | None]) -> None:
    """Wraps the methods of all routers. They change nothing while `active` returns no callback."""
    for name in _METHODS:
        if inspect.isfunction(method := getattr(litellm.Router, name, None)):
            setattr(litellm.Router, name, _limited(name, method, active))


def _limited(name: str, method: Callable[..., Any], active: Callable[[], Deployments | None]) -> Callable[..., Any]:
    @functools.wraps(method)
    def limited(router: Any, *arguments: Any, **keywords: Any) -> Any:
        if (deployments := active()) is None:
            return method(router, *arguments, **keywords)
        call = _Call(deployments, router, name, {**dict(zip(("model", _METHODS[name]), arguments)), **keywords})
        token, response = _call.set(call), None
        try:
            run = functools.partial(method, router, *arguments, **_private.excluding(keywords, call.excluded()))
            if asyncio._get_running_loop() is None or _private.keeps_context(router):
                response = run()
            else:
                with ThreadPoolExecutor(1) as thread:
                    response = thread.submit(contextvars.copy_context().run, run).result()
            return response
        except Denied as denied:
            raise refusal(call.model, denied) from None
        finally:
            _call.reset(token)
            call.end(response)

    return limited
