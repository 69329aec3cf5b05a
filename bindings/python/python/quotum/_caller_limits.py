"""Enforces across all pods the limits that LiteLLM's limiter applies to a caller on one pod.

LiteLLM's limiter describes the limits of a request as descriptors: a kind, the caller's id and the amounts. This module
maps them to quotum's counters, and counts tokens as LiteLLM does. A limit that it does not share is logged once.
"""

from __future__ import annotations

import functools
import logging
import time
from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple

import httpx
import litellm

from . import _callers, _in_flight, _parallel, _private
from ._callers import Payer
from ._quotum import Pod

__all__ = [
    "TOOL_CALL",
    "CallerLimits",
    "Counting",
    "Held",
    "Limits",
    "end",
    "generates_text",
    "is_hang_up",
    "kind_of",
    "may_have_generated",
    "settle",
]

_log = logging.getLogger("quotum")

_MINUTE = 60
_DAY = 86_400

# For each kind of descriptor: the name of its counter, and the field of the key that a compound value starts with.
# Pods find a counter by this name and these values, so changing either splits a limit during a rollout.
_SCOPES: dict[str, tuple[str, str | None]] = {
    "api_key": ("key", "api_key"),
    "user": ("user", None),
    "team": ("team", "team_id"),
    "team_member": ("team member", "team_id"),
    "end_user": ("end user", "end_user_id"),
    "project": ("project", "project_id"),
    "organization": ("organization", "org_id"),
    "tag": ("tag", None),
    "tag_per_key": ("key and tag", "api_key"),
    "agent": ("agent", None),
    "agent_session": ("agent session", None),
    "customer_org": ("customer organization", None),
    "customer_team": ("customer team", None),
    "customer_member": ("customer member", None),
    "app": ("app", None),
    "app_customer_org": ("app and customer organization", None),
    "app_customer_member": ("app and customer member", None),
    "app_group": ("app group", None),
    "app_group_customer_org": ("app group and customer organization", None),
}
_SCOPES |= {f"model_per_{kind.removeprefix('api_')}": (f"{name} and model", field) for kind, (name, field) in _SCOPES.items()}

# Suffixes of the kinds that limit input or output tokens, whatever `token_rate_limit_type` says.
_ONE_WAY = {"_itpm": "input", "_otpm": "output"}

_KINDS = {name: kind for kind, (name, _) in _SCOPES.items()}
_KINDS |= {f"{name} ({way})": kind + suffix for name, kind in _KINDS.items() for suffix, way in _ONE_WAY.items()}

# The call type of an MCP tool call, which runs no model.
TOOL_CALL = "call_mcp_tool"

# Limits that LiteLLM checks after the callback's hook, by the call types that they apply to.
_TURNS = "a caller's token limits on the turns of a realtime or Responses WebSocket"
_CHECKED_LATER = {
    TOOL_CALL: "the limits of MCP servers (mcp_rpm_limit, and a server's rpm and max_concurrent_requests)",
    "_arealtime": _TURNS,
    "_aresponses_websocket": _TURNS,
}

# Limits that LiteLLM checks without calling any hook, by the function of its limiter that does so.
_WITHOUT_A_HOOK = {
    "request_capacity": "a caller's request limits on the token counts of cache-aware routing and cache prediction",
    "charge_skill_hub_publish": "the fixed limit on Skills Hub uploads",
    "replacement_model_allowed": "a caller's per-model limits on an embedding model that replaces that of the memory routes",
}

# The fields of a descriptor, and of its `rate_limit`. Any other field may be a limit, or one of these under a new name.
_DESCRIPTOR_FIELDS = frozenset(("key", "value", "rate_limit"))
_AMOUNT_FIELDS = frozenset(("requests_per_unit", "tokens_per_unit", "max_parallel_requests", "window_size"))


class Counting(NamedTuple):
    """Which tokens count against a limit."""

    # total, input or output
    tokens: str
    # Whether prompt tokens from the provider's cache count.
    cached: bool = False

    def of(self, prompt: int, cached: int, completion: int, total: int) -> tuple[int, int, int]:
        """Returns the prompt, completion and total tokens that count."""
        free = 0 if self.cached else min(cached, prompt)
        if self.tokens == "input":
            return prompt - free, 0, prompt - free
        if self.tokens == "output":
            return 0, completion, completion
        return prompt - free, completion, max(total - free, 0)


class Held(NamedTuple):
    """A reservation in those limits of a caller that count tokens in the same way."""

    number: int
    counting: Counting


Limits = dict[Counting, list[Payer]]


class CallerLimits:
    """Finds the limits of requests, and remembers which per-pod limits it has logged."""

    def __init__(self, pod: Pod) -> None:
        self._pod = pod
        self._logged: set[str] = set()

    async def find(self, auth: Any, request: Mapping[str, Any], call_type: str, falls_back: bool) -> Limits:
        """Returns the limits to enforce for a request, grouped by how they count tokens.

        It also takes the slot of the request's key, which comes before all other limits. Raises Denied if none is free.
        """
        self._log_unseen(auth, call_type)
        await self._take_slot(auth, call_type)
        limits = await self.of_request(auth, request, call_type, falls_back)
        if output := _callers.declared_output(auth, str(request.get("model") or "")):
            for payers in limits.values():
                for payer in payers:
                    payer["output"] = output
        return limits

    async def of_request(self, auth: Any, request: Mapping[str, Any], call_type: str, falls_back: bool) -> Limits:
        """Like `find`, but takes no slot."""
        model = str(request.get("model") or "")
        if call_type == "acreate_batch":
            self._per_pod("the caller limits of batches, including tpd_limit and batch_enqueued_token_limit")
            return {}
        descriptors = await _private.caller_limits(auth, request, call_type)
        if not model:
            # Such a request reaches no deployment, so nothing would settle its reservation.
            if descriptors:
                self._per_pod("the caller limits of requests that name no model")
            return {}
        if descriptors is None:
            payers = _callers.payers(auth, model)
            return {Counting(_private.token_rate_limit_type()): payers} if payers else {}
        if falls_back and _private.limits_fallbacks():
            self._per_pod("a caller's per-model limits on the model that a request falls back to")
        if getattr(getattr(litellm, "priority_reservation_settings", None), "model_limit_borrowing_entities", None):
            self._per_pod("per-model limits that borrow idle capacity (borrow_idle_capacity)")
        limits: Limits = {}
        for descriptor in descriptors:
            found = self._limit(descriptor, auth, model)
            if found is not None:
                _add(limits.setdefault(found[0], []), found[1])
        return limits

    async def _take_slot(self, auth: Any, call_type: str) -> None:
        key, limit = getattr(auth, "api_key", None), self.parallel_limit(auth)
        if limit and call_type != TOOL_CALL and _parallel.takes_slot(call_type):
            await _in_flight.hold_for_caller(str(key), auth, functools.partial(self._pod.caller_slot, "key", [str(key)], limit))

    def parallel_limit(self, auth: Any) -> int | None:
        """Returns the `max_parallel_requests` of a request's key, if it applies to the fleet."""
        is_shared = self._pod.shares_parallel and getattr(auth, "api_key", None)
        return _callers.amount_of(getattr(auth, "max_parallel_requests", None)) if is_shared else None

    def _log_unseen(self, auth: Any, call_type: str) -> None:
        """Logs the limits for which LiteLLM's limiter returns no descriptor."""
        if call_type in _CHECKED_LATER:
            self._per_pod(_CHECKED_LATER[call_type])
        if _private.limits_sessions(auth):
            self._per_pod("the limits of sessions (max_iterations, max_budget_per_session)")
        for function, what in _WITHOUT_A_HOOK.items():
            # Whether they are ever used is unknown, so they are no reason for a warning.
            if _private.limiter_has(function):
                self._per_pod(what, logging.INFO)

    def _limit(self, descriptor: Mapping[str, Any], auth: Any, model: str) -> tuple[Counting, Payer] | None:
        amounts = descriptor.get("rate_limit") or {}
        self._log_unknown(descriptor, _DESCRIPTOR_FIELDS)
        self._log_unknown(amounts, _AMOUNT_FIELDS)
        if "key" not in descriptor or "value" not in descriptor:
            self._per_pod("limits that LiteLLM describes without a kind or a caller")
            return None

        kind = str(descriptor["key"])
        if amounts.get("max_parallel_requests") is not None and not self._pod.shares_parallel:
            self._per_pod("max_parallel_requests", advice=" Set QUOTUM_PARALLEL=fleet to make it a total for all pods.")
        elif amounts.get("max_parallel_requests") and (kind != "api_key" or not self.parallel_limit(auth)):
            self._per_pod(f"max_parallel_requests of the kind {kind}")
        tpm, rpm = (_callers.amount_of(amounts.get(unit)) for unit in ("tokens_per_unit", "requests_per_unit"))
        if not tpm and not rpm:
            return None
        one_way = _ONE_WAY.get(kind[-5:])
        scope, seconds = _SCOPES.get(kind[:-5] if one_way else kind), int(amounts.get("window_size") or _MINUTE)
        if scope is None:
            self._per_pod(f"limits of the kind {kind}")
            return None
        if not 1 <= seconds <= _DAY:
            self._per_pod(f"limits with a window of {seconds} s")
            return None
        if not self._pod.is_dry_run:
            # LiteLLM counts this limit too, in a window that would begin with the caller's first request.
            _private.align_window(kind, str(descriptor["value"]), int(time.time()) // seconds * seconds, seconds)
        each, field = scope
        values = _split(str(descriptor["value"]), auth, field)
        payer = _callers.named_payer(f"{each} ({one_way})" if one_way else each, values, auth)
        if tpm:
            payer["tpm"] = tpm
        if rpm:
            payer["rpm"] = rpm
        if seconds != _MINUTE:
            payer["seconds"] = seconds
        cached = kind == "model_per_team" and _private.counts_cached_tokens(auth, model, values[-1])
        return Counting(one_way or _private.token_rate_limit_type(), cached), payer

    def _log_unknown(self, fields: Mapping[str, Any], known: frozenset[str]) -> None:
        # The value is left out, because it may be the caller's key.
        for name in fields.keys() - known:
            if fields[name]:
                self._per_pod(f"limits with the unknown field {name}")

    def _per_pod(self, what: str, level: int = logging.WARNING, advice: str = "") -> None:
        if what not in self._logged:
            self._logged.add(what)
            message = "Not shared between pods: %s. Without Redis, LiteLLM counts this separately on each pod.%s"
            _log.log(level, message, what, advice)


def kind_of(each: str) -> str | None:
    """Returns LiteLLM's kind of descriptor for the name of a counter."""
    return _KINDS.get(each)


def _split(value: str, auth: Any, field: str | None) -> list[str]:
    """Splits a descriptor's value, such as `team:model`. Ids and model names may contain colons themselves."""
    first = f"{getattr(auth, field, None)}:" if field else None
    return [first[:-1], value[len(first) :]] if first and value.startswith(first) else [value]


def _add(payers: list[Payer], new: Payer) -> None:
    """Adds a limit. If two descriptors name the same counter, the lower amounts apply and the request is counted once."""
    for known in payers:
        if (known["each"], known["values"]) == (new["each"], new["values"]):
            for unit in ("tpm", "rpm"):
                if unit in new:
                    known[unit] = min(new[unit], known.get(unit, new[unit]))
            return
    payers.append(new)


def is_hang_up(error: BaseException) -> bool:
    """Whether LiteLLM cancelled the call because its client disconnected."""
    return getattr(error, "status_code", None) == 499


def may_have_generated(error: BaseException) -> bool:
    """Whether a call that was sent ended in a hang-up, a timeout or a lost connection, and not in an error response."""
    if is_hang_up(error) or getattr(error, "status_code", None) in (408, 504, 524):
        return True
    cause: BaseException | None = error
    for _ in range(8):
        if cause is None or isinstance(cause, (httpx.ReadError, httpx.ReadTimeout, httpx.RemoteProtocolError)):
            return cause is not None
        cause = cause.__cause__ or cause.__context__
    return False


def generates_text(call_type: Any) -> bool:
    """Whether a response to such a call has used tokens, even if it reports none."""
    return str(call_type).endswith(("completion", "responses", "messages"))


def settle(pod: Pod, held: Sequence[Held], prompt: int, cached: int, completion: int, total: int) -> None:
    """Replaces each reservation with the tokens that its limits count."""
    for number, counting in held:
        pod.used(number, *counting.of(prompt, cached, completion, total))


def end(pod: Pod, held: Sequence[Held], outcome: Literal["unsent", "rejected", "unreported"]) -> None:
    """Ends reservations without usage: `unsent` counts nothing, `rejected` the request, and `unreported` its bound."""
    for number, _ in held:
        pod.ended(number, outcome)
