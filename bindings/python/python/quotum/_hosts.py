"""Finds the host to which LiteLLM sends a deployment's requests. The pod infers from it how tokens are counted."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

import litellm

__all__ = ["of"]


@dataclass(frozen=True)
class _Api:
    host: str = ""
    # The variables with which LiteLLM's users replace the host.
    variables: tuple[str, ...] = ()


# Bedrock's host also has a region, which does not change how it counts.
_BEDROCK = _Api("bedrock-runtime", ("AWS_BEDROCK_RUNTIME_ENDPOINT",))
_APIS = {
    "anthropic": _Api("api.anthropic.com", ("ANTHROPIC_API_BASE", "ANTHROPIC_BASE_URL")),
    "bedrock": _BEDROCK,
    "bedrock_converse": _BEDROCK,
    "groq": _Api("api.groq.com", ("GROQ_API_BASE",)),
    "openai": _Api("api.openai.com", ("OPENAI_BASE_URL", "OPENAI_API_BASE")),
}


def of(params: Mapping[str, Any]) -> str:
    """Returns the host for these `litellm_params`, or an empty text if it is not known."""
    params = {**params, **_credential(params.get("litellm_credential_name"))}
    api = _APIS.get(_provider(params), _Api())

    bases = [params.get("api_base"), params.get("aws_bedrock_runtime_endpoint"), *map(os.environ.get, api.variables)]
    base = next(filter(None, bases), None)
    if base is None:
        return api.host

    try:
        return urlsplit(str(base)).hostname or ""
    except ValueError:
        return ""


def _provider(params: Mapping[str, Any]) -> str:
    model = str(params.get("model"))
    prefix, slash, _ = model.partition("/")
    of_model = prefix if slash else litellm.model_cost.get(model, {}).get("litellm_provider")
    return str(params.get("custom_llm_provider") or of_model)


def _credential(name: object) -> Mapping[str, Any]:
    stored = (one.credential_values for one in litellm.credential_list if one.credential_name == name)
    return next(stored, {})
