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
from ._quotum import Answer, HeldSlot, Pod
from ._sizing import Size
from ._unreserved import Tokens

__all__ = [
    "FAILED_STREAMS",
    "LEARNS",
    "PAYING",
    "REPORTS",
    "SETTLED",
    "STASH",
    "STREAMED_ROUNDS",
    "Attempt",
    "answer_of_response",
    "carry_reservation",
    "forget_rounds",
    "has_rounds",
    "is_of_failed_stream",
    "known_tokens",
    "may_have_generated",
    "outcome",
    "settle_callers",
    "settle_logged",
    "usage_of_event",
]

# What a call carries to its log event, which runs later and elsewhere: the number of its latest reservation at a
# deployment, those of all its rounds, and its reservations in the caller's limits.
STASH = "quotum_reservation"
_ROUNDS = "quotum_rounds"
PAYING = "quotum_paying"
# The number of the reservation that a response has settled already, and its tokens.
SETTLED = "quotum_settled"
# The usage objects that the provider has sent in the latest attempt's stream.
REPORTS = "quotum_reports"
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


def has_rounds(event: Mapping[str, Any]) -> bool:
    return len(_private.carried(event, _ROUNDS) or ()) > 1


def _usage_of_response(response: Any) -> Any:
    usage = response.get("usage") if isinstance(response, Mapping) else getattr(response, "usage", None)
    if usage is not None:
        return usage

    # A rerank response. Some versions of LiteLLM leave its tokens out of the success event.
    billed = ((getattr(response, "meta", None) or {}).get("billed_units") or {}).get("total_tokens")
    return {"prompt_tokens": billed, "completion_tokens": 0, "total_tokens": billed} if billed else None


def _provider_response(kwargs: Mapping[str, Any]) -> Any:
    try:
        response = _private.provider_response(kwargs)
        return json.loads(response) if isinstance(response, (str, bytes)) else response
    except ValueError:
        return None


def answer_of_response(kwargs: Mapping[str, Any], response: Any, has_further_rounds: bool = False) -> Answer | None:
    """Reads the response to a call. Returns None if it has no usage, which leaves the call to its log event."""
    if has_further_rounds:
        # The call's result is that of a later round.
        response = _provider_response(kwargs)
    usage = _usage_of_response(response)
    answer = Answer([usage], response, may_be_running=True)
    if answer.is_informative:
        return answer

    # Only the provider's own response shows whether the zeros are its own or LiteLLM's.
    is_reported = answer.output == 0 and _usage_of_response(_provider_response(kwargs)) is not None
    return answer if is_reported else None


def _answer_of_event(event: Mapping[str, Any], response: Any) -> Answer:
    """Reads a success event. LiteLLM's usage of a stream replaces the provider's total, and its zeros with guesses."""
    inner = getattr(response, "response", response)
    logged = Answer([usage_of_event(event, response)], inner)
    reports = _private.carried(event, REPORTS)
    if not reports or has_rounds(event) or _is_cached(event):
        return logged

    reported = Answer(reports, inner)
    if reported.tokens is None:
        # The counts of a stream that its client has left were still to come.
        return logged if _private.has_hung_up(event) else reported
    # LiteLLM adds the usage that is reported outside the stream's chunks.
    return reported if logged.tokens is None or reported.tokens[3] > logged.tokens[3] else logged


def usage_of_event(event: Mapping[str, Any], response: Any = None) -> Any:
    """Returns the usage of a success event: LiteLLM's totals, with the response's details."""
    if _private.carried(event, FAILED_STREAMS):
        # LiteLLM 1.106 logs the failed stream's usage in place of this one's, and later versions may add the two.
        own = _usage_of_response(getattr(response, "response", response))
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
    tokens = _unreserved.tokens_of(_usage_of_response(response))
    return tokens is not None and tokens in reports


def known_tokens(answer: Answer) -> Tokens:
    """Returns the tokens of an answer that had no reservation. A count that it does not report is zero."""
    prompt, output = answer.prompt or 0, answer.output or 0
    return answer.tokens or (prompt, answer.cached, output, prompt + output)


def settle_callers(pod: Pod, paying: Sequence[_caller_limits.Held], answer: Answer) -> None:
    if (tokens := answer.tokens) is not None:
        _caller_limits.settle(pod, paying, *tokens)
        return

    # A limit of only input or only output needs no count of the other.
    for number, counting in paying:
        prompt = 0 if counting.tokens == "output" else answer.prompt
        output = 0 if counting.tokens == "input" else answer.output
        if prompt:
            prompt = counting.of(prompt, answer.cached, 0, prompt)[0]
        pod.incomplete(number, prompt, 0, output, answer.text_bytes)


def settle_logged(pod: Pod, event: Mapping[str, Any], response: Any) -> Tokens:
    """Settles the reservations that a success event carries. Returns the tokens to show in the metrics."""
    settled: tuple[int, Tokens] | None = _private.carried(event, SETTLED)
    if settled is not None and settled[0] == _private.carried(event, STASH) and not has_rounds(event):
        _, tokens = settled
        # The response has settled the deployment. A caller's reservation is still open if its call was nested.
        _caller_limits.settle(pod, _private.carried(event, PAYING) or (), *tokens)
        return tokens

    answer = _answer_of_event(event, response)
    _settle_logged_deployment(pod, event, answer)
    _settle_logged_callers(pod, event, response, answer)
    return known_tokens(answer)


def _settle_logged_deployment(pod: Pod, event: Mapping[str, Any], answer: Answer) -> None:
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

    if answer.is_informative:
        pod.answered(number, answer)
        # If the usage is the sum of all rounds, the earlier ones count only as requests.
        rounds = [earlier for earlier in _private.carried(event, _ROUNDS) or () if earlier != number]
        for earlier in rounds if _private.sums_rounds() else ():
            pod.ended(earlier, "rejected")
    elif str(logged.get("call_type")).endswith(_AUDIO_CALLS):
        pod.ended(number, "failed")  # This charges the prompt, and no output.
    else:
        pod.incomplete(number, None, 0, None, answer.text_bytes)


def _settle_logged_callers(pod: Pod, event: Mapping[str, Any], response: Any, answer: Answer) -> None:
    if _private.carried(event, STREAMED_ROUNDS):
        return

    paying = _private.carried(event, PAYING) or ()
    payment = _payment.find(paying)

    has_hung_up = _private.has_hung_up(event) and not _is_cached(event)
    if has_hung_up and payment is None:
        _caller_limits.end(pod, paying, "unreported")
    elif has_hung_up and payment is not None and not payment.has_final_usage(response):
        # LiteLLM may have counted only the text that it received.
        payment.charge_unfinished(answer.tokens, Answer([], response).text_bytes)
    elif answer.is_informative:
        settle_callers(pod, paying, answer)
    else:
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
