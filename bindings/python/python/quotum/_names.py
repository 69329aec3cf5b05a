"""The names of deployments, which are the same on all pods and in `check-config`."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Mapping
from typing import Any

__all__ = ["new_name"]


def new_name(
    number: str, deployment: Mapping[str, Any], names: Mapping[str, str], listed_ids: Callable[[], Collection[Any]]
) -> str:
    """Returns the name for the deployment with LiteLLM's id `number`. `names` has those that are given, by id."""
    is_generated = len(number) == 64 and all(digit in "0123456789abcdef" for digit in number)
    if number and not is_generated:
        return number

    params = deployment.get("litellm_params") or {}
    base = str(params.get("api_base") or params.get("base_url") or "").split("?")[0]
    model = str(deployment.get("model_name"))
    parts = "\0".join((model, str(params.get("model")), base))
    name = first = f"{model}-{hashlib.sha256(parts.encode()).hexdigest()[:16]}"

    taken = set(names.values())
    if name in taken and number in (listed := listed_ids()):
        # A changed limit changes the generated id, and must not change the name.
        taken = {known for other, known in names.items() if other in listed}

    # Deployments that differ only in their API key are numbered in the order of the list.
    for more in range(2, len(taken) + 3):
        if name not in taken:
            break
        name = f"{first}-{more}"
    return name
