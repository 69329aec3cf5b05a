"""Settles a call's reservations when LiteLLM reports its success or its failure."""

from __future__ import annotations

import logging
import math
import random
import weakref
from collections.abc import Mapping
from typing import Any

from . import (
    _caller_limits,
    _calls,
    _in_flight,
    _payment,
    _private,
    _refusals,
    _reports,
    _settlement,
    _state,
    _stream_failures,
    _sync,
    _unreserved,
    _websocket,
)
from ._deployments import Deployments
from ._settlement import PAYING, STASH, Attempt, outcome

__all__ = ["SYNC", "Endings"]

_log = logging.getLogger("quotum")

# Set for the failure event of a synchronous call, which no other hook settles.
SYNC = "quotum_sync"


class Endings:
    def __init__(
        self, deployments: Deployments, reporter: _reports.Reporter, caller_limits: _caller_limits.CallerLimits | None
    ) -> None:
        self.pod, self._deployments, self._reporter, self._caller_limits = deployments.pod, deployments, reporter, caller_limits
        # Whether a request without a limit check has been logged.
        self._is_unlimited = False

    def attempt_succeeded(self, request_data: Any, response: Any, call_type: Any) -> None:
        _calls.select(request_data)
        attempt, payment, payer_of_round = _state.attempt.get(), _state.paying.get(), _state.paying.of_first_round()
        has_further_rounds, runs_model = _calls.has_further_rounds(), _state.runs_model(call_type)
        _calls.end(has_failed=False)
        _in_flight.finish(request_data, response)
        try:
            answer = _settlement.answer_of_response(request_data, response, has_further_rounds)
            if attempt is not None and _private.is_from_cache(response):
                self.pod.ended(attempt.number, "unsent")
            elif attempt is not None:
                self.tell(attempt, response)
                if answer is not None:
                    self.pod.answered(attempt.number, answer)
                    _private.carry(request_data, _settlement.SETTLED, answer.tokens and (attempt.number, answer.tokens))
            if payment is not None and not runs_model:
                _caller_limits.end(self.pod, payment.held, "rejected")  # A stored response repeats its earlier usage.
            elif payment is not None and payment.held and answer is not None:
                _settlement.settle_callers(self.pod, payment.held, answer)
                payment.is_used = True
            elif payer_of_round is not None and not _private.is_from_cache(response) and answer is not None:
                payer_of_round.charge_round(_settlement.known_tokens(answer))
                # The round's own success event, if it has one, must not charge the caller again.
                _private.carry(request_data, PAYING, _private.carried(_private.log_entry(request_data), PAYING) or ())
        except Exception:
            # It stays open, and the success event settles it.
            _log.exception("Cannot read the token usage of a response.")

    async def success_logged(self, kwargs: Any, response_obj: Any) -> None:
        _in_flight.logged(kwargs)
        self._settle_event(kwargs, response_obj)
        if (
            self._caller_limits is not None
            and self._deployments.is_declared
            and _private.carried(kwargs, PAYING) is None
            and _unreserved.has_run_model(kwargs)
        ):
            await _unreserved.charge_caller(self.pod, self._caller_limits, kwargs, _settlement.usage_of_event(kwargs))

    def sync_success_logged(self, kwargs: Any, response_obj: Any) -> None:
        if _private.carried(kwargs, SYNC) or _private.carried(kwargs, STASH) is None:
            self._settle_event(kwargs, response_obj)
            _sync.release(_private.carried(kwargs, STASH))

    def sync_failure_logged(self, kwargs: Any) -> None:
        if _private.carried(kwargs, SYNC):
            number, error = _private.carried(kwargs, STASH), kwargs.get("exception")
            if not _stream_failures.is_watched(kwargs, number):
                self._report_failure(kwargs, error)
                self.tell(self._sync_attempt(kwargs), error)
                self.pod.ended(number, outcome(error))
            _sync.release(number)

    def attempt_failed(self, request_data: Any, exception: Exception) -> None:
        _calls.select(request_data)
        attempt, payment = _state.attempt.get(), _state.paying.get()
        _in_flight.finish(request_data)
        _settlement.forget_rounds(request_data)
        if (socket := _websocket.current.get()) is not None and "websocket" in request_data:
            socket.disconnect(outcome(exception))
        is_ours = "x-quotum-refused-by" in (getattr(exception, "headers", None) or ())
        if not is_ours:
            self._report_failure(_private.log_entry(request_data), exception)
        if not is_ours and _calls.is_request() and (response := _refusals.current.get()) is not None:
            response.attempt_failed(exception)
        if payment is not None and not is_ours:
            payment.is_used = True
            if _settlement.may_have_generated(exception) or payment.has_streamed():
                payment.charge_failure(exception, _unreserved.tokens_of(payment.event.get("combined_usage_object")))
        if attempt is not None:
            self.tell(attempt, exception)
            self.pod.ended(attempt.number, outcome(exception))
            _state.attempt.set(None)
        _calls.end(has_failed=True)

    async def request_failed(self, request_data: Any, original_exception: Exception, user_api_key_dict: Any) -> None:
        _calls.select_request()
        attempt, payment = _state.attempt.get(), _state.paying.get()
        _state.current_journey(self._deployments).release()
        if (response := _refusals.current.get()) is not None and response.attempt is not None:
            response.attempt.request_failed(original_exception)
        ending = outcome(original_exception) if attempt is None or attempt.sent else "unsent"
        if attempt is not None:
            self.pod.ended(attempt.number, ending)
            _state.attempt.set(None)
        # LiteLLM counts a failed request, but no tokens except those of a stream that broke off.
        partial = request_data.get("combined_usage_object")
        has_streamed = getattr(partial, "completion_tokens", 0) or (payment is not None and payment.has_streamed())
        if payment is not None and _refusals.is_caller_rejection(original_exception):
            payment.refund_unless_attempted()
        if (
            payment is not None
            and payment.is_sent
            and not payment.is_used
            and (has_streamed or _settlement.may_have_generated(original_exception))
        ):
            payment.charge_failure(original_exception, _unreserved.tokens_of(partial))
        else:
            _caller_limits.end(self.pod, _state.held(payment), "rejected")
        _state.paying.set(None)
        if response is not None:
            if _refusals.is_caller_rejection(original_exception):
                # LiteLLM's own limiter may have rejected it before the first hook.
                self._reporter.arrived(response.counted, user_api_key_dict, request_data.get("model"))
            await response.failed_with(original_exception, _state.current_journey(self._deployments).has_cooldown)

    def expect_stream(self, log: Any, attempt: Attempt | None, payment: _payment.Payment | None) -> None:
        """Lets the stream that this attempt may open settle its reservations if it fails."""
        if log is None:
            return
        response = _refusals.current.get() if _calls.is_request() else None
        # A cycle through the logging object would keep the request's body in memory.
        find_response = weakref.ref(response) if response is not None else lambda: None

        event = log.model_call_details

        def on_error(error: BaseException) -> None:
            self._report_failure(event, error)
            if (http := find_response()) is not None:
                http.attempt_failed(error)
            if attempt is not None:
                self.tell(attempt, _private.provider_error(error))

        sent = _stream_failures.SentAttempt(self.pod, log, attempt.number if attempt else None, payment, on_error)
        _stream_failures.attach(log, sent)
        _state.sent.set(sent)
        if response is not None:
            response.attempt = sent

    def expect_sync_stream(self, log: Any) -> None:
        """Like `expect_stream`, for a synchronous call. That passes no hook which gets its logging object."""
        event = getattr(log, "model_call_details", None)
        if isinstance(event, dict) and _private.carried(event, SYNC):
            attempt = self._sync_attempt(event)
            if not _stream_failures.is_watched(event, attempt.number):
                self.expect_stream(log, attempt, None)

    def _name_in_event(self, event: Mapping[str, Any]) -> str:
        return self._deployments.name_of_id(_private.deployment_of_event(event))

    def _report_failure(self, event: Mapping[str, Any], error: BaseException | None) -> None:
        self._reporter.failed(self._name_in_event(event), event, error)

    def _sync_attempt(self, event: Mapping[str, Any]) -> Attempt:
        return Attempt(_private.carried(event, STASH), self._name_in_event(event), math.inf)

    def _settle_event(self, kwargs: Any, response_obj: Any) -> None:
        number, logged = _private.carried(kwargs, STASH), kwargs.get("standard_logging_object") or {}
        try:
            if _settlement.is_of_failed_stream(kwargs, response_obj):
                return
            name = self._deployments.name_of_id(logged.get("model_id"))
            # LiteLLM logs some calls twice, in two threads.
            if (
                number is None
                and self._deployments.limits(name).is_limited()
                and _unreserved.has_run_model(kwargs)
                and kwargs.setdefault("quotum_charged", mark := random.random()) == mark
            ):
                _unreserved.charge_deployment(self.pod, name, _settlement.usage_of_event(kwargs))
                if not self._is_unlimited:
                    self._is_unlimited = True
                    _log.error(
                        "A request of type %s reached %s unlimited (without a limit check), because LiteLLM called no hook "
                        "before sending it. Its usage is charged afterwards.",
                        logged.get("call_type"),
                        name,
                    )
            tokens = _settlement.settle_logged(self.pod, kwargs, response_obj)
            self._reporter.served(self._name_in_event(kwargs), kwargs, tokens)
        except Exception:
            _log.exception("Cannot read the token usage of a response. Its full reservation stays charged.")

    def tell(self, attempt: Attempt, answer: Any) -> None:
        """Passes on what an answer says of its provider's limits, if the deployment names the provider."""
        if self._deployments.learns(attempt.deployment):
            refusal = str(answer) if getattr(answer, "status_code", None) == 429 else None
            self.pod.told(attempt.number, _private.told(answer), refusal)
