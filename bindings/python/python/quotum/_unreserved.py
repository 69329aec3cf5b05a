"""Charges for usage that LiteLLM logs although nothing was reserved for it."""

from __future__ import annotations

import contextvars
import json
from collections.abc import Mapping
from typing import Any

from . import _caller_limits, _parallel, _private
from ._quotum import Pod

__all__ = ["Tokens", "auth", "charge_caller", "charge_deployment", "has_run_model", "tokens_of"]

# Prompt, cached, completion and total tokens.
Tokens = tuple[int, int, int, int]

# The key of the request in which a call is made.
auth: contextvars.ContextVar[Any] = contextvars.ContextVar("quotum_auth", default=None)


def tokens_of(usage: Any) -> Tokens | None:
    """Reads a usage object or dictionary. Returns None if it is empty."""
    return None if usage is None else Pod.usage([usage])


def has_run_model(event: Mapping[str, Any]) -> bool:
    """Whether an event's usage is new. A cache hit, a stored response and a finished batch repeat earlier usage."""
    logged = event.get("standard_logging_object") or {}
    is_cached = logged.get("cache_hit") or event.get("cache_hit")
    return not is_cached and _parallel.takes_slot(str(logged.get("call_type")))


def charge_deployment(pod: Pod, name: str, usage: Any) -> None:
    pod.charge(name, "[]", tokens_of(usage) or (0, 0, 0, 0))


async def charge_caller(pod: Pod, limits: _caller_limits.CallerLimits, event: Mapping[str, Any], usage: Any) -> None:
    """Charges a call inside a request as LiteLLM's limiter does: its tokens but no request, and only if it names a key."""
    metadata = _private.metadata_of_event(event)
    key = metadata.get("user_api_key_hash") or metadata.get("user_api_key")
    if not key or _private.is_free_for_caller(metadata) or (tokens := tokens_of(usage)) is None:
        return
    who = next((one for one in (auth.get(), metadata.get("user_api_key_auth")) if getattr(one, "api_key", None) == key), None)
    if who is not None:
        request = {"model": metadata.get("model_group") or event.get("model"), "metadata": dict(metadata)}
        for counting, payers in (await limits.of_request(who, request, str(event.get("call_type")), False)).items():
            prompt, completion, total = counting.of(*tokens)
            pod.charge(None, json.dumps(payers), (prompt, 0, completion, total))
