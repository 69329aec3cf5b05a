"""Reserves in a caller's limits, and chooses a deployment and reserves there."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from typing import Any

import litellm

from . import (
    _caller_limits,
    _callers,
    _calls,
    _candidates,
    _free_calls,
    _in_flight,
    _parallel,
    _payment,
    _private,
    _refusals,
    _reports,
    _request_body,
    _routers,
    _settlement,
    _sizing,
    _state,
    _stream_failures,
    _unreserved,
    _waiting,
    _websocket,
)
from ._candidates import id_of
from ._denied import Denied
from ._deployments import Deployments
from ._limits import model_list, model_of
from ._quotum import Body
from ._refusals import refusal
from ._settlement import PAYING, Attempt

__all__ = ["Admission", "check_client"]

_log = logging.getLogger("quotum")


class Admission:
    def __init__(
        self,
        deployments: Deployments,
        reporter: _reports.Reporter,
        parallel: _parallel.ParallelLimits,
        caller_limits: _caller_limits.CallerLimits | None,
    ) -> None:
        """Without `caller_limits`, LiteLLM enforces the limits of callers on each pod."""
        self.pod, self._deployments, self._reporter, self._parallel = deployments.pod, deployments, reporter, parallel
        self._caller_limits = caller_limits
        # Whether a failure of the filter has been logged.
        self._is_passed_on = False

    async def start_request(self, user_api_key_dict: Any, data: dict[str, Any], call_type: str) -> None:
        """Reserves in the caller's limits. The reservation lasts until an attempt has reached an upstream."""
        response = _refusals.current.get()
        if response is not None and (earlier := _state.paying.get()) is not None:
            # After a rejection by its own limiter, LiteLLM runs the hooks again for a fallback.
            earlier.refund_unless_attempted()
        _calls.start_request(data)
        _unreserved.auth.set(user_api_key_dict)
        _state.takes_slot.set(_parallel.takes_slot(str(call_type)))
        _state.asker.set(_callers.asker(user_api_key_dict) if self._caller_limits else (None, None))
        router = _private.router()
        falls_back = router is not None and _private.falls_back(router, data)
        _state.waits.set(router is not None)
        _state.journey.set(journey := _waiting.Journey(self._deployments, router, data, falls_back))
        if response is not None and _state.takes_slot.get():
            self._reporter.arrived(response.counted, user_api_key_dict, data.get("model"))
        if response is not None and not self.pod.is_dry_run:
            response.remaining.pod, response.remaining.callers = self.pod, {}
            response.remaining.deployments = lambda: self._deployments.declarations_of(router, journey.call.model)
        payment, task = await self.pay(user_api_key_dict, data, call_type, falls_back), asyncio.current_task()
        _state.paying.set(payment)
        _private.carry(data, PAYING, _state.held(payment))
        if payment is not None and task is not None:
            task.add_done_callback(payment.task_ended)

    async def pay(self, who: Any, data: dict[str, Any], call_type: str, falls_back: bool) -> _payment.Payment | None:
        """Reserves in the caller's limits."""
        if self._caller_limits is None:
            return None
        model = str(data.get("model") or "")
        try:
            if not self._deployments.is_declared and self._caller_limits.parallel_limit(who):
                self._deployments.declare(model_list())
            limits = await self._caller_limits.find(who, data, call_type, falls_back)
            if not limits:
                return None
            if not self._deployments.is_declared:
                self._deployments.declare(model_list())
            router = _private.router()
            serving = _private.may_serve(router, data) if router is not None and call_type != _caller_limits.TOOL_CALL else []
            listed = self._deployments.listed(serving)
            by_name, limited = dict(zip(listed.names, serving)), set(listed.limited)
            unlimited = {
                name: (model_of(one), self._deployments.limits(name).terms)
                for name, one in by_name.items()
                if name not in limited
            }
            payment = _payment.Payment(
                self.pod,
                limits,
                self.sizer(model, data, data.get("messages")).largest(by_name),
                list(by_name),
                unlimited,
                self.journey().stopwatch,
                data.get("stream") is True,
                bool(data.get("background")),
            )
            await payment.reserve(waits=True)
            if call_type != _caller_limits.TOOL_CALL and (response := _refusals.current.get()) is not None:
                response.remaining.callers = limits
            return payment
        except Denied as denied:
            raise refusal(model, denied) from None
        except Exception as error:
            self.reject_for_error(model, error)
            return None

    async def choose(self, call: _candidates.Call) -> list[Any]:
        _calls.for_routing(call.kwargs)
        if not _state.takes_slot.get() or _free_calls.is_counting():
            return call.deployments
        _settlement.forget_rounds(call.kwargs)
        if _unreserved.auth.get() is None and _routers.server() is None and _routers.live() and call.deployments:
            _private.select_router(id_of(call.deployments[0]))
            _state.waits.set(_private.router() is _routers.current())
        model, steering, rejected = call.model, _private.steering(call.kwargs), _state.rejected.get()
        if steering.order is not None and rejected is not None and rejected[1] == model:
            # After a rejection LiteLLM tries each further `order`, and reports the last one's error. The first attempt has
            # already tried all that it may use, and its rejection names the deployment that has room first.
            raise refusal(model, rejected[0])
        _state.rejected.set(None)
        check_client(model)
        _in_flight.supersede(call.kwargs)
        _stream_failures.supersede(call.kwargs)
        await self.pay_for_retry(model, waits=True)
        try:
            return await self._filter(call)
        except Denied as denied:
            if steering.order is None and not steering.excluded and not steering.failed:
                _state.rejected.set((denied, model))
            raise refusal(model, denied) from None
        except Exception as error:
            if not self._is_passed_on:
                self._is_passed_on = True
                _log.warning(
                    "Cannot check limits before LiteLLM selects a deployment: %s. They are enforced afterwards "
                    "(behind LiteLLM's pick), so a full deployment is not skipped.",
                    error,
                    exc_info=error,
                )
            # The hook before the call asks nothing of LiteLLM's router. It reserves, or refuses.
            return call.deployments

    async def pay_for_retry(self, model: str, waits: bool) -> None:
        """Reserves in the caller's token limits again, if an earlier attempt has used the reservation."""
        payment = _state.paying.get()
        try:
            if payment is not None:
                await payment.reserve(waits)
        except Denied as denied:
            raise refusal(model, denied, in_retry_loop=True) from None
        except Exception as error:
            self.reject_for_error(model, error)

    async def _filter(self, call: _candidates.Call) -> list[Any]:
        model, deployments, kwargs = call.model, call.deployments, call.kwargs
        self.supersede()
        _state.asked.set(None)
        journey = (_state.journey.get() if _calls.is_request() else None) or _waiting.of_routed_call(
            self._deployments, _private.router(), call, _state.waits.get()
        )
        _state.journey.set(journey)
        current = journey.enter(call)
        call, deployments = journey.call, journey.call.deployments
        listed = self._deployments.listed(current)
        if not (limited := listed.limited):
            journey.release()
            return deployments
        router, waits = _private.router(), _state.waits.get()
        sizer = self.sizer(model, kwargs, call.messages, not _calls.is_request() and _request_body.are_embedders(deployments))
        allowed = None if router is None else await _candidates.allowed(router, call, listed.is_interchangeable)
        if allowed == []:
            # LiteLLM will say so itself.
            _state.asked.set((sizer, 1))
            return deployments
        deployments = allowed or deployments
        if self._deployments.closed:
            deployments = [
                deployment for deployment in deployments if self._deployments.name(deployment) not in self._deployments.closed
            ]
            if not deployments:
                raise self._deployments.why_closed(limited[0])
        for deployment in deployments if listed.has_slots else ():
            self._parallel.lift_own_count(deployment)
        if router is None or not _private.picks_by_weight(router, model, kwargs):
            # It must not wait at a deployment that LiteLLM drops afterwards.
            waits = waits and (allowed is not None or len(deployments) == 1 or not _private.filters_later(router, kwargs))
            by_name = {self._deployments.name(deployment): deployment for deployment in deployments}
            room = (
                []
                if journey.has_reserved(by_name)
                else await _sizing.rooms(self.pod, sizer.groups(by_name), _state.asker.get(), waits)
            )
            # A request without a choice reserves here, where it can also wait for its fallbacks.
            if len(room) > 1 or (room and not (waits and journey.falls_back)):
                _state.asked.set((sizer, len(room)))
                return [by_name[name] for name in room]
        if deployments is not current:
            # Only the current settings of a deployment may be declared.
            listed = self._deployments.listed([journey.current(one) or one for one in deployments])
        levels = listed.levels(kwargs)
        if not levels:
            # LiteLLM will say so itself.
            return deployments
        by_name = {listed.names[one]: deployments[one] for level in levels for one in level}
        groups = sizer.groups(by_name, listed.is_interchangeable)
        size, alike = await _sizing.with_most_room(self.pod, groups, list(by_name), _state.asker.get(), journey.has_reserved)
        ids = dict(zip(listed.names, map(id_of, deployments)))
        names = [{name: ids[name] for one in level if (name := listed.names[one]) in alike} for level in levels]
        attempt = await self._admit(names, size.api, size.body, waits)
        attempt.size = size
        return [by_name[attempt.deployment]]

    async def check(self, deployment: dict[str, Any]) -> None:
        """Reserves at the deployment that LiteLLM has picked, unless the filter has."""
        asked = _state.asked.get()
        if asked is None:
            return
        model = str(deployment.get("model_name"))
        try:
            attempt, name = _state.attempt.get(), self._deployments.name(deployment)
            if self._deployments.limited([self.journey().current(deployment) or deployment]) and (
                attempt is None or attempt.deployment != name
            ):
                # Losing a race for the last slot is normal under load, and worth a wait.
                await self.reserve_size(
                    name,
                    id_of(deployment),
                    asked[0].at(deployment),
                    _state.waits.get() and (asked[1] == 1 or self._deployments.has_slots([name])),
                )
        except Denied as denied:
            # Another deployment had room a moment ago: LiteLLM may try again.
            raise refusal(model, denied, retry=asked[1] > 1, in_retry_loop=asked[1] > 1) from None
        except Exception as error:
            self.reject_for_error(model, error)

    async def reserve(self, name: str, number: Any, api: str, body: Body, waits: bool) -> Attempt:
        before = _state.attempt.get()
        if before is not None and before.hold is not None and not before.sent:
            # The request must not queue behind its own unused slot.
            before.hold.release()
        self.supersede()
        if name in self._deployments.closed:
            raise self._deployments.why_closed(name)
        return await self._admit([{name: number}], api, body, waits)

    async def reserve_size(self, name: str, number: Any, size: _sizing.Size, waits: bool) -> Attempt:
        attempt = await self.reserve(name, number, size.api, size.body, waits)
        attempt.size = size
        return attempt

    async def _admit(self, levels: list[dict[str, Any]], api: str, body: Body, waits: bool) -> Attempt:
        ask = _waiting.Ask(api, body, *_state.asker.get())
        attempt = Attempt(*await self.journey().reserve(levels, ask, waits, _state.paying.get()))
        _state.attempt.set(attempt)
        if (response := _refusals.current.get()) is not None:
            # If a later step of the router rejects the request, LiteLLM calls no hook in this task.
            response.on_error.append(lambda: None if attempt.sent else self.pod.ended(attempt.number, "unsent"))
        return attempt

    def journey(self) -> _waiting.Journey:
        return _state.current_journey(self._deployments)

    def supersede(self) -> None:
        """A new attempt of the same request ends the one before, if nobody said how it ended."""
        before = _state.attempt.get()
        if before is not None:
            self.pod.ended(before.number, "failed" if before.sent else "unsent")
            _state.attempt.set(None)

    def sizer(self, model: str, kwargs: Mapping[str, Any], messages: list[Any] | None, embeds: bool = False) -> _sizing.Sizer:
        return _sizing.Sizer(model, kwargs, messages, self.journey().bodies, embeds)

    def reject_for_error(self, model: str, error: Exception) -> None:
        """An error of our own must not let a request pass, except in a dry run, nor look like LiteLLM's."""
        if isinstance(error, litellm.RateLimitError):
            raise error
        if self.pod.is_dry_run:
            _log.error("Would have rejected a request because its limits could not be checked: %s", error, exc_info=error)
            return
        _log.error("Rejected a request because its limits could not be checked: %s", error, exc_info=error)
        raise refusal(model, Denied(f"the limits cannot be checked: {error}", reason="unreachable", retry_after=1.0)) from error


def check_client(model: str) -> None:
    try:
        _in_flight.check_client(_websocket.current.get() or _in_flight.client())
    except Denied as denied:
        raise refusal(model, denied) from None
