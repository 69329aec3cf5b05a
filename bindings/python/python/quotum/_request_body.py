"""The part of a LiteLLM call's arguments that decides how many tokens it may use."""

from __future__ import annotations

import marshal
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import litellm

from . import _private
from ._quotum import Body

__all__ = ["Cache", "are_embedders", "fields_of", "of_call", "own_fields", "snapshot_of"]

# The fields of OpenAI's and Anthropic's APIs.
_FIELDS = (
    "messages", "prompt", "suffix", "input", "system", "instructions", "tools", "tool_choice", "functions",
    "response_format", "text", "max_tokens", "max_completion_tokens", "max_output_tokens", "n", "best_of",
    "thinking", "reasoning", "previous_response_id", "speed", "service_tier", "cache_control",
)  # fmt: skip

# The arguments with which LiteLLM adds Anthropic's `cache_control` to a call's messages.
_ADDS_CACHE_MARKERS = ("cache_control_injection_points", "enable_prompt_caching")
_OWN_FIELDS = frozenset(_FIELDS + _ADDS_CACHE_MARKERS)

# Where Gemini and Bedrock keep their output settings, and OpenAI's names for those.
_SETTINGS = ("config", "generationConfig", "generation_config", "inferenceConfig")
_OUTPUT_NAMES = {"maxoutputtokens": "max_tokens", "maxtokens": "max_tokens", "candidatecount": "n"}


class _Serialized(NamedTuple):
    model: str
    snapshot: bytes
    body: Body


class Cache:
    """The body that one call's hooks share, unless a guardrail or another hook changes the call in between."""

    def __init__(self) -> None:
        self._latest: _Serialized | None = None

    def serialize(self, fields: dict[str, Any], snapshot: bytes | None) -> Body:
        """`snapshot` is the result of `snapshot_of`. Without one, a Python object may have changed unnoticed."""
        if snapshot is None:
            return Body(fields)
        if self._latest is None or self._latest.model != fields["model"] or self._latest.snapshot != snapshot:
            self._latest = _Serialized(fields["model"], snapshot, Body(fields))
        return self._latest.body


def snapshot_of(fields: dict[str, Any]) -> bytes | None:
    """Returns a copy of all fields but the model, or None if they have other objects than those of JSON."""
    try:
        # This copies text without escaping it, which is many times faster than JSON. Later versions of the format depend on
        # reference counts.
        return marshal.dumps({**fields, "model": ""}, 2)
    except ValueError:
        return None


def of_call(model: str, kwargs: Mapping[str, Any], messages: list[Any] | None, embeds: bool = False) -> tuple[str, Body]:
    """Returns the name of a call's API, and its body as JSON."""
    api, fields = fields_of(model, kwargs, messages, embeds)
    return api, Body(fields)


def own_fields(deployment: Mapping[str, Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the fields that LiteLLM's router adds to a call from a deployment's parameters, such as `max_tokens`."""
    params = deployment.get("litellm_params") or {}
    fields = sorted(_OWN_FIELDS.intersection(params))
    return {field: params[field] for field in fields if params[field] is not None and kwargs.get(field) is None}


def fields_of(model: str, kwargs: Mapping[str, Any], messages: list[Any] | None, embeds: bool) -> tuple[str, dict[str, Any]]:
    """Returns the name of a call's API, and the fields of its body. A call of no known API is counted by its size."""
    body = {field: kwargs[field] for field in _FIELDS if kwargs.get(field) is not None}
    # Some versions of LiteLLM's router take these out of a call's arguments before they run the filters.
    sent = _private.client_body(kwargs)
    body |= {field: sent[field] for field in ("input", "prompt") if field not in body and sent.get(field) is not None}
    if messages is not None:
        body["messages"] = messages
    if _gets_cache_markers(kwargs):
        body.setdefault("cache_control", {"type": "ephemeral"})
    # A call inside a request may carry that request's metadata, and so its route.
    is_inner = "proxy_server_request" not in kwargs and "litellm_trace_id" in kwargs
    api = "embeddings" if embeds else _api("" if is_inner else _private.route(kwargs), body, kwargs)
    if embeds:
        body.setdefault("input", "?")  # The router's filters may not get it.
    if api in ("rerank", "other"):
        body = _everything({**kwargs, **body})
    return api, dict(sorted({**body, "model": model or "unnamed"}.items()))


def _gets_cache_markers(kwargs: Mapping[str, Any]) -> bool:
    is_always_on = getattr(litellm, "enable_anthropic_prompt_caching", False) is True
    return is_always_on or any(kwargs.get(name) for name in _ADDS_CACHE_MARKERS)


def are_embedders(deployments: Iterable[Mapping[str, Any]]) -> bool:
    """Whether deployments look like embedding models. The router's filters are not told the type of a call."""
    return all(
        "embed" in f"{(one.get('litellm_params') or {}).get('model')} {(one.get('model_info') or {}).get('mode')}"
        for one in deployments
    )


def _api(route: str, body: Mapping[str, Any], kwargs: Mapping[str, Any]) -> str:
    """Returns the API that a call has the shape of. `route` is empty without a proxy."""
    if "embedding" in route or ("input" in body and "encoding_format" in kwargs):
        return "embeddings"
    if route.endswith("/messages"):
        return "messages"
    if route.endswith("/rerank") or (not route and "documents" in kwargs and not body):
        return "rerank"
    # On other routes, `messages` may be a placeholder of LiteLLM's router.
    is_known = not route or route.endswith(("/completions", "/responses", "/responses/compact"))
    shapes = {"messages": "chat", "input": "responses", "prompt": "completions"}
    return next((api for field, api in shapes.items() if is_known and field in body), "other")


def _everything(kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Returns all arguments that may reach the provider, with their output limits under OpenAI's names."""
    body = {name: value for name, value in kwargs.items() if not _private.is_own_argument(name)}
    # Pass-through routes have the provider's body in one argument.
    for name in ("data", "json"):
        if isinstance(body.get(name), Mapping):
            body.update(body.pop(name))
    for settings in [body[name] for name in _SETTINGS if isinstance(body.get(name), Mapping)]:
        for name, value in settings.items():
            if isinstance(value, int) and (ours := _OUTPUT_NAMES.get(str(name).replace("_", "").lower())):
                body[ours] = value
    return {name: _content(value) for name, value in body.items()}


def _content(value: object) -> object:
    """Returns a value with its media marked as such, so that base64 is not counted as text. Python objects are dropped."""
    if isinstance(value, Mapping):
        media_type = value.get("mimeType") or value.get("mime_type")
        if media_type and isinstance(value.get("data"), str):
            return _media(str(media_type), value["data"])
        is_packed = ("bytes", "thoughtSignature").__contains__
        return {str(name): _media("", _content(it)) if is_packed(name) else _content(it) for name, it in value.items()}
    if isinstance(value, (list, tuple)):
        return [_content(item) for item in value]
    if isinstance(value, str) and value.startswith("data:") and ";base64," in value[:100]:
        return _media(value[5:100], value)
    return value if isinstance(value, (str, int)) else None


def _media(media_type: str, content: object) -> dict[str, object]:
    kind = media_type.partition("/")[0]
    return {"type": kind if kind in ("image", "audio", "video") else "base64", "data": content}
