"""A deployment's limits, as they are written in LiteLLM's config."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from . import _hosts, _notices, _parallel, _private
from ._quotum import Pod

__all__ = ["AMOUNTS", "NO_LIMITS", "DeploymentLimits", "declaration_of", "limits_of", "model_list", "model_of"]

_LIMITS = ("tpm", "rpm", "itpm", "otpm")
# Per day; LiteLLM looks for them in litellm_params alone.
_DAILY = ("tpd", "rpd")
AMOUNTS = _LIMITS + _DAILY


class DeploymentLimits(NamedTuple):
    """The values as they are written, which may be invalid."""

    # One for each of `AMOUNTS`, or None.
    amounts: tuple[Any, ...]
    # The limit on requests in flight, or what is wrong with it.
    slots: int | str | None
    daily_reset_time: Any
    # The value of `model_info.quotum`.
    terms: Any

    def is_limited(self) -> bool:
        return self.slots is not None or self.amounts.count(None) < len(self.amounts)

    def is_paused(self) -> bool:
        return any(str(amount).strip() in ("0", "0.0") for amount in self.amounts)


NO_LIMITS = DeploymentLimits((), None, None, None)


def model_list() -> list[Any]:
    return [one for router in _private.routers() for one in _private.deployments(router)]


def limits_of(deployment: Mapping[str, Any], parallel: _parallel.ParallelLimits) -> DeploymentLimits:
    """Reads a deployment's limits from the places where LiteLLM looks for them, in its order."""
    about, params = deployment.get("model_info") or {}, deployment.get("litellm_params") or {}
    amounts = []
    for limit in _LIMITS:
        if (amount := deployment.get(limit)) is None and (amount := params.get(limit)) is None:
            amount = about.get(limit)
        amounts.append(amount)
    amounts += map(params.get, _DAILY)
    for index, amount in enumerate(amounts):
        if amount is not None and _notices.is_out_of_range(amount, Pod.MAX_AMOUNT):
            _notices.no_limit(f"The {AMOUNTS[index]} of the model {deployment.get('model_name')!r}", amount, Pod.MAX_AMOUNT)
            amounts[index] = None
    terms = about.get("quotum")
    if (
        params.get("tpm_counts_cached_tokens") is False
        and isinstance(terms := terms or {}, Mapping)
        and isinstance(terms.get("weights", {}), Mapping)
    ):
        terms = {**terms, "weights": {"cached_input": 0, **terms.get("weights", {})}}
    return DeploymentLimits(tuple(amounts), parallel.of(deployment), params.get("daily_reset_time"), terms)


def declaration_of(name: str, deployment: Mapping[str, Any], limits: DeploymentLimits) -> dict[str, Any]:
    """Returns a deployment's declaration, in the format of `Pod.declare`."""
    amounts, slots, reset, terms = limits
    if isinstance(slots, str):
        raise ValueError(f"deployment {json.dumps(name)}: {slots}")
    written: dict[str, Any] = {
        limit: _amount(name, limit, amount) for limit, amount in zip(AMOUNTS, amounts) if amount is not None
    }
    if reset is not None:
        written["day_begins"] = _seconds(name, reset)
    if isinstance(terms, Mapping):
        terms = {field: value for field, value in terms.items() if field != "max_parallel_requests"}  # `slots` replaces it.
    return {
        "id": name,
        **written,
        "max_parallel_requests": slots,
        "model": model_of(deployment),
        "model_ids": _model_ids(deployment),
        "host": _hosts.of(_listed_params(deployment)),
        "terms": terms or {},
    }


def _seconds(name: str, reset: Any) -> int:
    """Returns how long after midnight UTC a day begins, from `HH:MM`."""
    hours, _, minutes = str(reset).partition(":")
    if not (hours.isdecimal() and minutes.isdecimal() and int(hours) < 24 and int(minutes) < 60):
        problem = f"daily_reset_time: {reset!r} is not a time in UTC. Use the format '08:00'."
        raise ValueError(f"deployment {json.dumps(name)}: {problem}")
    return int(hours) * 3_600 + int(minutes) * 60


def _amount(name: str, limit: str, written: Any) -> int:
    """Converts a limit to an integer. LiteLLM does not convert the values in `model_info`."""
    try:
        amount = int(written)
        if isinstance(written, bool) or (isinstance(written, float) and amount != written):
            raise ValueError
    except (TypeError, ValueError, OverflowError):
        raise ValueError(f"deployment {json.dumps(name)}: {limit}: {written!r} is not a whole number") from None
    return amount


def model_of(deployment: Mapping[str, Any]) -> str:
    """Returns the name of OpenAI's model that is served, if that is known: on Azure a name says nothing."""
    params, about = deployment.get("litellm_params") or {}, deployment.get("model_info") or {}
    base = about.get("base_model") or params.get("base_model")
    provider, _, model = str(base or params.get("model") or "").rpartition("/")
    if base is None and provider not in ("", "openai", "text-completion-openai"):
        return ""
    return model


def _model_ids(deployment: Mapping[str, Any]) -> list[str]:
    """Returns the ids that may identify the upstream model, best first."""
    params, about = _listed_params(deployment), deployment.get("model_info") or {}
    return [str(model) for model in (about.get("base_model"), params.get("base_model"), params.get("model")) if model]


def _listed_params(deployment: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns a deployment's `litellm_params` as the model list has them."""
    params, about = deployment.get("litellm_params") or {}, deployment.get("model_info") or {}
    # A request's copy of a wildcard deployment has the requested model in place of the pattern.
    number = about.get("original_model_id") or about.get("id")
    if "*" not in str(params.get("model")) and number:
        listed = (one for one in model_list() if (one.get("model_info") or {}).get("id") == number)
        params = next((one["litellm_params"] for one in listed if "*" in str(one["litellm_params"].get("model"))), params)
    return params
