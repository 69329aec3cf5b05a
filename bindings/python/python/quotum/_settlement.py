"""The settlement of attempts, by LiteLLM's responses and log events (docs/decisions/0110).

One call can have several *rounds*, as when LiteLLM runs a tool or a search and asks the model again. Each round has its own
reservation at its deployment. Only the first has one in the caller's limits, and later ones are charged afterwards.

Invariant: a reservation is settled once. Settling it again does nothing, so a later report of the same usage is harmless.
"""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, Sequence
from typing import Any, Literal

import httpx

from . import _caller_limits, _in_flight, _payment, _private, _unreserved
from ._quotum import HeldSlot, Pod
from ._sizing import Size
from ._unreserved import Tokens

__all__ = [
    "FAILED_STREAMS",
    "LEARNS",
    "PAYING",
    "SETTLED",
    "STASH",
    "STREAMED_ROUNDS",
    "Attempt",
    "carry_reservation",
    "forget_rounds",
    "is_of_failed_stream",
    "may_have_generated",
    "outcome",
    "settle_callers",
    "settle_deployment",
    "settle_logged_callers",
    "settle_logged_deployment",
    "usage_of_event",
    "usage_of_first_round",
    "usage_of_response",
]

# What a call carries to its log event, which runs later and elsewhere: the number of its latest reservation at a
# deployment, those of all its rounds, and its reservations in the caller's limits.
STASH = "quotum_reservation"
_ROUNDS = "quotum_rounds"
PAYING = "quotum_paying"
# The number of the reservation that a response has settled already.
SETTLED = "quotum_settled"
# Carried if the deployment names its provider, whose headers are then read.
LEARNS = "quotum_learns"
# The reported usage, or None, of each of the call's streams that has failed and has been settled.
FAILED_STREAMS = "quotum_failed_streams"
# Carried if each of the call's rounds is settled by its own stream. The log event then settles nothing.
STREAMED_ROUNDS = "quotum_streamed_rounds"

# The calls whose output is audio, or the text of their audio. They have no output tokens unless they report some.
_AUDIO_CALLS = ("speech", "transcription")


class Attempt:
    """One reservation, until when its request must leave, and how far that has come."""

    __slots__ = ("call_type", "deployment", "hold", "number", "sent", "size", "until")

    def __init__(self, number: int, deployment: str, until: float, slot: HeldSlot | None = None) -> None:
        self.number = number
        self.deployment = deployment
        self.until = until
        self.sent = False
        # The deployment's slot, if it limits requests in flight. It outlives the reservation if another call comes between.
        self.hold = None if slot is None else _in_flight.Hold(slot)
        # What was reserved for, if that is known.
        self.size: Size | None = None
        # The type with which LiteLLM has announced the call. An announcement with another type is a translation.
        self.call_type: Any = None

    def is_late(self) -> bool:
        """Whether a request that leaves now may arrive in a window in which it is not charged."""
        return time.time() >= self.until


def carry_reservation(kwargs: Mapping[str, Any], number: int) -> None:
    """Attaches the reservation of the round that is being sent to the call's log event."""
    rounds = _private.carried(_private.log_entry(kwargs), _ROUNDS) or ()
    _private.carry(kwargs, STASH, number)
    if number not in rounds:
        _private.carry(kwargs, _ROUNDS, (*rounds, number))


def forget_rounds(kwargs: Mapping[str, Any]) -> None:
    """Starts a new attempt, whose log event will not include the usage of earlier ones."""
    _private.carry(kwargs, _ROUNDS, ())


def usage_of_response(response: Any) -> Any:
    usage = response.get("usage") if isinstance(response, Mapping) else getattr(response, "usage", None)
    if usage is not None:
        return usage

    # A rerank response. Some versions of LiteLLM leave its tokens out of the success event.
    billed = ((getattr(response, "meta", None) or {}).get("billed_units") or {}).get("total_tokens")
    return {"prompt_tokens": billed, "completion_tokens": 0, "total_tokens": billed} if billed else None


def usage_of_first_round(kwargs: Mapping[str, Any]) -> Any:
    """Returns the usage in the provider's own response to a call, whose result is that of a later round."""
    try:
        response = _private.provider_response(kwargs)
        return usage_of_response(json.loads(response) if isinstance(response, (str, bytes)) else response)
    except ValueError:
        return None


def usage_of_event(event: Mapping[str, Any], response: Any = None) -> Any:
    """Returns the usage of a success event: LiteLLM's totals, with the response's details."""
    if _private.carried(event, FAILED_STREAMS):
        # LiteLLM 1.106 logs the failed stream's usage in place of this one's, and later versions may add the two.
        own = usage_of_response(getattr(response, "response", response))
        if _unreserved.tokens_of(own) is not None:
            return own

    logged = event.get("standard_logging_object") or {}
    totals = {name: logged.get(name) for name in ("prompt_tokens", "completion_tokens", "total_tokens")}
    return {**((logged.get("metadata") or {}).get("usage_object") or {}), **totals}


def is_of_failed_stream(event: Mapping[str, Any], response: Any) -> bool:
    """LiteLLM 1.106 logs a failed Messages stream as a success, with the reservations of the attempt that runs by then."""
    reports = _private.carried(event, FAILED_STREAMS)
    if not reports:
        return False
    tokens = _unreserved.tokens_of(usage_of_response(response))
    return tokens is not None and tokens in reports


def settle_deployment(pod: Pod, number: int, tokens: Tokens | None) -> bool:
    """Settles a deployment's reservation. Returns False, and leaves it open, if there is no usage."""
    if tokens is not None:
        prompt, cached, completion, total = tokens
        pod.used(number, prompt, completion, total, cached)
    return tokens is not None


def settle_callers(pod: Pod, paying: Sequence[_caller_limits.Held], tokens: Tokens | None) -> bool:
    """Settles a caller's reservations. Returns False if there are none, or if there is no usage."""
    if tokens is not None:
        _caller_limits.settle(pod, paying, *tokens)
    return bool(paying) and tokens is not None


def settle_logged_deployment(pod: Pod, event: Mapping[str, Any], response: Any, tokens: Tokens | None) -> None:
    """Settles the deployment's reservations that a success event carries."""
    number = _private.carried(event, STASH)
    if number is None:
        return
    has_streamed_rounds = _private.carried(event, STREAMED_ROUNDS)
    if _is_cached(event) and not has_streamed_rounds:
        pod.ended(number, "unsent")
        return

    logged = event.get("standard_logging_object") or {}
    if _private.carried(event, LEARNS):
        # A stream passes no other hook after its response.
        pod.told(number, _private.told_in_event(logged))
    if has_streamed_rounds:
        return

    if _private.carried(event, SETTLED) == number or settle_deployment(pod, number, tokens):
        # If the usage is the sum of all rounds, the earlier ones count only as requests.
        rounds = [earlier for earlier in _private.carried(event, _ROUNDS) or () if earlier != number]
        for earlier in rounds if _private.sums_rounds() else ():
            pod.ended(earlier, "rejected")
    elif str(logged.get("call_type")).endswith(_AUDIO_CALLS):
        pod.ended(number, "failed")  # This charges the prompt, and no output.
    else:
        pod.unreported(number, _choices(response))


def settle_logged_callers(pod: Pod, event: Mapping[str, Any], response: Any, tokens: Tokens | None) -> None:
    """Settles the caller's reservations that a success event carries."""
    if _private.carried(event, STREAMED_ROUNDS):
        return

    paying = _private.carried(event, PAYING) or ()
    payment = _payment.find(paying)

    has_hung_up = _private.has_hung_up(event) and not _is_cached(event)
    if has_hung_up and payment is None:
        _caller_limits.end(pod, paying, "unreported")
    elif has_hung_up and payment is not None and not payment.has_final_usage(response):
        # LiteLLM may have counted only the text that it received.
        payment.charge_unfinished(tokens, Pod.text_bytes(_choices(response)))
    elif not settle_callers(pod, paying, tokens):
        call_type = (event.get("standard_logging_object") or {}).get("call_type")
        has_generated = _caller_limits.generates_text(call_type) and not _is_cached(event)
        _caller_limits.end(pod, paying, "unreported" if has_generated else "rejected")


def outcome(error: BaseException) -> Literal["unsent", "rejected", "failed", "abandoned"]:
    """Returns what a failed attempt costs: docs/internals/algorithm.md, section 4."""
    if _caller_limits.is_hang_up(error):
        return "abandoned"

    cause: BaseException | None = error
    for _ in range(8):
        if isinstance(cause, (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout)):
            return "unsent"
        # LiteLLM's Rust client, which sends some Messages requests, marks a failure to connect in this way.
        if hasattr(cause, "messages_connect_origin"):
            return "unsent"
        if cause is None:
            break
        cause = cause.__cause__ or cause.__context__

    status = getattr(error, "status_code", None)
    if isinstance(status, int) and 400 <= status < 500 and status != 408:
        return "rejected"
    return "failed"


def may_have_generated(error: BaseException) -> bool:
    return outcome(error) != "unsent" and _caller_limits.may_have_generated(error)


def _is_cached(event: Mapping[str, Any]) -> bool:
    return bool((event.get("standard_logging_object") or {}).get("cache_hit") or event.get("cache_hit"))


def _fields(usage: Any) -> Any:
    """Returns an object of LiteLLM's as JSON can carry it."""
    return usage.model_dump(warnings=False) if hasattr(usage, "model_dump") else getattr(usage, "__dict__", None)


def _choices(response: Any) -> str:
    return json.dumps({"choices": getattr(response, "choices", None) or []}, default=_fields)
