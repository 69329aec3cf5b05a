"""The last check of a request, when LiteLLM has chosen its deployment and added all that it will send."""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping
from typing import Any

from . import (
    _calls,
    _in_flight,
    _late,
    _payment,
    _private,
    _refusals,
    _reports,
    _settlement,
    _sizing,
    _state,
    _stream_failures,
    _sync,
    _websocket,
)
from ._admission import Admission, check_client
from ._denied import Denied
from ._deployments import Deployments
from ._endings import SYNC, Endings
from ._quotum import Body
from ._refusals import refusal
from ._settlement import LEARNS, PAYING, STASH, Attempt

__all__ = ["Sending"]


class Sending:
    def __init__(self, deployments: Deployments, reporter: _reports.Reporter, admission: Admission, endings: Endings) -> None:
        self.pod, self._deployments, self._reporter = deployments.pod, deployments, reporter
        self._admission, self._endings = admission, endings

    async def before_sending(self, kwargs: dict[str, Any], call_type: Any) -> dict[str, Any] | None:
        """Returns the call's arguments, if they have to change."""
        about, model = kwargs.get("model_info"), str(kwargs.get("model"))
        about = about if isinstance(about, Mapping) else {}
        _calls.for_sending(kwargs, about.get("id"))
        _stream_failures.start_round(kwargs)
        check_client(model)
        await self._cover(kwargs, about, call_type)
        if (payment := _state.paying.get()) is not None:
            _private.carry(kwargs, PAYING, payment.held)
        self._endings.expect_stream(kwargs.get("litellm_logging_obj"), _state.attempt.get(), payment)
        if _calls.is_request() and (response := _refusals.current.get()) is not None:
            self._reporter.routed(
                response.counted, self._deployments.name_of_id(about.get("original_model_id") or about.get("id"))
            )
        try:
            return self._admission.journey().changes.updated(
                self._deployments.name_of_id(about.get("original_model_id") or about.get("id")), kwargs
            )
        except Denied as denied:
            if (attempt := _state.attempt.get()) is not None:
                attempt.sent = False
            self._admission.supersede()
            raise refusal(model, denied) from None

    async def _cover(self, kwargs: dict[str, Any], about: Mapping[str, Any], call_type: Any) -> None:
        """Reserves again if the reservations do not cover the request as it is sent."""
        embeds = not _calls.is_request() and "embedding" in str(call_type)
        runs_model, payment = _state.runs_model(call_type), _state.paying.get()
        if payment is not None:
            if runs_model and payment.may_resize(call_type):
                payment.resize(self._size_when_sent(kwargs, call_type, embeds))
            await self._admission.pay_for_retry(str(kwargs.get("model")), waits=False)
            payment.start_attempt(_private.log_entry(kwargs))
        elif _calls.is_request() or _websocket.current.get() is not None:
            _private.carry(kwargs, PAYING, ())
        if not runs_model:
            self._admission.supersede()
            return
        if not about.get("id"):
            return
        model, has_choice = str(kwargs.get("model")), False
        try:
            attempt, number = _state.attempt.get(), str(about.get("original_model_id") or about["id"])
            name: str | None = self._deployments.name_of_id(number) or None
            socket = _websocket.current.get()
            if (
                socket is not None
                and attempt is None
                and name is not None
                and socket.deployment == name
                and "websocket" not in kwargs
            ):
                # LiteLLM sends a turn over HTTP if the provider has no WebSocket. The turn has its reservation.
                _private.carry(kwargs, STASH, 0)
                return
            if attempt is None or attempt.deployment != name:
                # No filter reserved for it: nobody has looked at its limits as they are now.
                name = self._deployments.unfiltered(number, kwargs)
            if name is None:
                # It goes where nothing is limited; what was reserved elsewhere is not used.
                self._admission.supersede()
                _in_flight.supersede(kwargs)
                return
            if attempt is not None and (
                attempt.deployment != name or (attempt.hold is not None and attempt.hold.is_released())
            ):
                # It was reserved elsewhere, or this is a further round of a call whose earlier round has ended.
                attempt = None
            size = self._size_when_sent(kwargs, call_type, embeds)
            reserved = attempt.size if attempt is not None and attempt.call_type in (None, call_type) else None
            has_grown = reserved is not None and size.exceeds(reserved)
            if attempt is not None and attempt.sent and not has_grown:
                # LiteLLM has translated the call to another API: one reservation is enough.
                _settlement.carry_reservation(kwargs, attempt.number)
                return
            if attempt is None or attempt.is_late() or embeds or has_grown:
                # The request names its deployment, or something after the filter picked another one,
                # or it lay so long that the upstream may count it in a window in which it is not charged.
                # The filter may also have had to guess an embedding's input, or LiteLLM has added to the request.
                waits, journey = _state.waits.get(), self._admission.journey()
                if attempt is not None and has_grown:
                    # It has not been written yet. If it no longer fits here, the router can still send it elsewhere.
                    attempt.sent, has_choice = False, len(journey.call.deployments) > 1
                    waits = waits and not has_choice and not journey.falls_back
                _in_flight.supersede(kwargs)
                attempt = await self._admission.reserve_size(name, number, size, waits)
            if socket is not None and "websocket" in kwargs:
                socket.connect(name, self._as_turn(attempt), functools.partial(self._reserve_turn, number, dict(kwargs)))
                _private.carry(kwargs, STASH, 0)
                return
            attempt.sent, attempt.call_type = True, call_type
            if attempt.hold is not None:
                attempt.hold.send(kwargs)
            _settlement.carry_reservation(kwargs, attempt.number)
            _private.carry(kwargs, LEARNS, self._deployments.learns(attempt.deployment))
        except Denied as denied:
            raise refusal(model, denied, retry=has_choice, in_retry_loop=has_choice) from None
        except Exception as error:
            self._admission.reject_for_error(model, error)

    def _size_when_sent(self, kwargs: dict[str, Any], call_type: Any, embeds: bool) -> _sizing.Size:
        """LiteLLM announces a call with MCP servers twice: as it came, and with their tools."""
        journey = self._admission.journey()
        if journey.announced is not None and journey.announced[0] == call_type:
            _sizing.remember_mcp_tools(journey.announced[1], kwargs)
        else:
            journey.announced = call_type, kwargs
        # A rejection names this model. By now, `kwargs` has the provider's name in place of the client's.
        model = journey.call.model if journey.call.deployments else str(kwargs.get("model"))
        return self._admission.sizer(model, kwargs, kwargs.get("messages"), embeds).as_given()

    def note_written(self, kwargs: Any) -> None:
        """LiteLLM accepts no rejection here, so a late request is charged where it arrives, even without room."""
        self._reporter.sent(self._deployments.name_of_id(_private.deployment_of_event(kwargs)), kwargs)
        if (number := _sync.written(kwargs)) is not None:
            kwargs[STASH], kwargs[LEARNS], kwargs[SYNC] = number, True, True
            return
        kwargs[_payment.WRITTEN] = True
        if _calls.note_written(kwargs):
            _late.move_reservations(self.pod, _state.attempt.get(), _state.held(_state.paying.get()))

    async def _reserve_turn(self, number: str, kwargs: Mapping[str, Any], api: str, body: Body) -> _websocket.Turn:
        # A turn is a call of its own. It cannot fall back, and LiteLLM checks its caller's limits.
        payment = _state.paying.get()
        _state.journey.set(None)
        _state.paying.set(None)
        try:
            name = self._deployments.unfiltered(number, kwargs)
            return self._as_turn(
                await self._admission.reserve(name, number, api, body, True) if name else Attempt(0, "", math.inf)
            )
        except (ValueError, RuntimeError) as error:
            if self.pod.is_dry_run:
                return self._as_turn(Attempt(0, "", math.inf))
            raise Denied(f"the limits cannot be checked: {error}", reason="unreachable", retry_after=1.0) from error
        finally:
            _state.paying.set(payment)

    def _as_turn(self, attempt: Attempt) -> _websocket.Turn:
        """Takes a reservation away from the hooks, because the frames of its WebSocket settle it."""
        _state.attempt.set(None)
        _state.asked.set(None)
        return _websocket.Turn(self.pod, attempt.number, attempt.hold.detach() if attempt.hold else lambda: None)
