"""Warnings about what the callback cannot limit or share. Each is logged once, and docs/litellm-reference.md lists them."""

from __future__ import annotations

import functools
import logging
import re
from collections.abc import Iterable, Mapping
from typing import Any

from . import _preset

__all__ = [
    "UNLIMITED",
    "check_budgets",
    "check_route",
    "counted_twice",
    "hint",
    "ignored_preset",
    "is_out_of_range",
    "no_limit",
    "not_installed",
    "sentences",
    "unlimited_kind",
]

_log = logging.getLogger("quotum")

# The routes that can spend tokens without a reservation, as patterns for the module and the name of their handlers.
UNLIMITED = {
    "pass-through routes": r"pass_through_endpoints\.(?!.*_pass_through_endpoints$)",
    "realtime and live sessions": r"realtime|[._]live_",
    "batches": r"\.create_batch$",
    "fine-tuning": r"\.create_fine_tuning_job$",
    "evaluation runs": r"evals_endpoints.*\.create_run$",
    "assistants' runs": r"\.run_thread$",
    "RAG and vector stores": r"rag_endpoints|\.vector_store_search$",
    "changes to videos": r"\.video_(create_character|edit|extension|remix)$",
    "A2A agents": r"\.invoke_agent_a2a$",
    "policy suggestions": r"\.suggest_policy_templates$",
    "health checks of models": r"\.(health_endpoint|test_model_connection)$",
}


@functools.cache
def unlimited_kind(handler: str) -> str | None:
    return next((kind for kind, pattern in UNLIMITED.items() if re.search(pattern, handler)), None)


def check_route(scope: Mapping[str, Any]) -> None:
    """Warns if a request that has been routed may spend a deployment's tokens without a reservation."""
    endpoint = scope.get("endpoint")
    if kind := unlimited_kind(f"{getattr(endpoint, '__module__', '')}.{getattr(endpoint, '__name__', '')}"):
        route = getattr(scope.get("route"), "path", "")
        _warn(f"Not limited: {kind} ({route}). quotum cannot count their tokens, so they can exceed a deployment's limits.")


def check_budgets(deployments: Iterable[Mapping[str, Any]], has_provider_budgets: bool) -> None:
    has_own = any((one.get("litellm_params") or {}).get("max_budget") is not None for one in deployments)
    for what, is_set in (("a deployment's max_budget", has_own), ("provider_budget_config", has_provider_budgets)):
        if is_set:
            _warn(f"Not shared between pods: {what}. Without Redis, LiteLLM counts this separately on each pod.")


def is_out_of_range(written: Any, largest: int) -> bool:
    """Whether an amount is negative or huge. Users write those for no limit, because LiteLLM's API cannot remove one."""
    try:
        return not 0 <= (float(written) if isinstance(written, str) else written) <= largest
    except (TypeError, ValueError):
        return False


def no_limit(what: str, written: Any, largest: int) -> None:
    advice = " LiteLLM itself may reject requests at a negative one, so remove it or write a huge one." * str(
        written
    ).startswith("-")
    _warn(f"{what} is {written!r}, which quotum takes as no limit. It enforces amounts from 0 to {largest:,}.{advice}")


def sentences(why: str, advice: str) -> str:
    return f"{why[0].upper()}{why[1:]}. {advice[0].upper()}{advice[1:]}."


def hint(why: str, advice: str) -> None:
    _warn(sentences(why, advice))


def not_installed(advice: str) -> None:
    hint("the callback of quotum was imported, but LiteLLM does not call it, so this pod enforces no limit", advice)


def ignored_preset(config: Mapping[str, Any], running: str) -> None:
    for warning in _preset.warnings(config, running):
        _warn(warning)


def counted_twice() -> None:
    _warn(
        "With usage-based-routing-v2, LiteLLM's enforce_model_rate_limits counts the same usage again, and rejects requests at "
        "half of a limit. Remove it from optional_pre_call_checks, because quotum enforces these limits."
    )


@functools.cache
def _warn(message: str) -> None:
    _log.warning("%s", message)
