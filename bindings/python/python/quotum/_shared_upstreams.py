"""A hint about deployments that have one upstream and one key, but separate limits.

They are never merged, because an operator may have split the provider's limit between them on purpose.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

__all__ = ["hints"]

# The parameters that select an account and a model at a provider.
_ACCOUNT = (
    "model", "api_base", "base_url", "api_key", "organization", "litellm_credential_name", "azure_ad_token", "client_id",
    "aws_region_name", "aws_access_key_id", "aws_role_name", "aws_profile_name", "model_id",
    "vertex_project", "vertex_location", "vertex_credentials",
)  # fmt: skip

_MAX_NAMED = 5


def hints(deployments: Mapping[str, Mapping[str, Any]]) -> dict[str, dict[str, str]]:
    """Returns the hint for each affected deployment, in the form of the status. It never includes a parameter's value."""
    by_account: dict[str, list[str]] = {}
    for name, deployment in deployments.items():
        params = deployment.get("litellm_params") or {}
        account = json.dumps([params.get(field) for field in _ACCOUNT], default=str)
        by_account.setdefault(account, []).append(name)

    found: dict[str, dict[str, str]] = {}
    for names in by_account.values():
        written = {name: _limit_id(deployments[name]) for name in names}
        limits = {limit_id or name for name, limit_id in written.items()}
        if len(limits) > 1 and not all(written.values()):
            models = sorted(str(deployments[name].get("model_name")) for name in names)
            found |= dict.fromkeys(names, _hint(min(names), models))
    return found


def _limit_id(deployment: Mapping[str, Any]) -> str | None:
    terms = (deployment.get("model_info") or {}).get("quotum")
    limit_id = terms.get("limit_id") if isinstance(terms, Mapping) else None
    return None if limit_id is None else str(limit_id)


def _hint(first: str, models: list[str]) -> dict[str, str]:
    named = ", ".join(map(repr, models[:_MAX_NAMED]))
    more = f" and {len(models) - _MAX_NAMED} more" if len(models) > _MAX_NAMED else ""
    return {
        "who": first,
        "why": f"the entries {named}{more} have the same upstream and key, but separate limits, which add up",
        "resolve": (
            "if the provider has one limit for them, give them the same model_info.quotum.limit_id. "
            "If you have split that limit on purpose, give each its own limit_id, which ends this hint"
        ),
    }
