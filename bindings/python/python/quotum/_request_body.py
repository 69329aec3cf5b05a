"""The body that LiteLLM sends to the provider for a call's arguments. Rust decides what each of its fields costs."""

from __future__ import annotations

import functools
import marshal
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import litellm
import pydantic

from . import _private
from ._quotum import Body

__all__ = ["Cache", "are_embedders", "fields_of", "of_call", "own_fields", "snapshot_of"]

# The arguments with which LiteLLM adds Anthropic's `cache_control` to a call's messages.
_ADDS_CACHE_MARKERS = ("cache_control_injection_points", "enable_prompt_caching")

# The field that holds the prompt in each API.
_API_OF_PROMPT = {"messages": "chat", "input": "responses", "prompt": "completions"}

_JSON_TYPES = (str, int, float, list, tuple, dict)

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
    fields = _private.provider_arguments(params) | {name: params[name] for name in _ADDS_CACHE_MARKERS if params.get(name)}
    return {name: value for name, value in fields.items() if name != "model" and kwargs.get(name) is None}


def fields_of(model: str, kwargs: Mapping[str, Any], messages: list[Any] | None, embeds: bool) -> tuple[str, dict[str, Any]]:
    """Returns the name of a call's API, and the fields of its body. A call of no known API is counted by its size."""
    body = _as_json(_private.provider_arguments(kwargs))
    if "messages" not in body:
        body |= _prompt_for_filter(body, _private.client_body(kwargs), messages)
    elif messages is not None:
        body["messages"] = messages

    # LiteLLM's router adds `stream: false` after the first hook, which would have the body serialized twice.
    if body.get("stream") is False:
        del body["stream"]
    if _gets_cache_markers(kwargs):
        body.setdefault("cache_control", {"type": "ephemeral"})

    # A call inside a request may carry that request's metadata, and so its route.
    is_inner = "proxy_server_request" not in kwargs and "litellm_trace_id" in kwargs
    api = "embeddings" if embeds else _api("" if is_inner else _private.route(kwargs), body)
    if embeds:
        body.setdefault("input", "?")  # The router's filters may not get it.

    if isinstance(body.get("extra_body"), dict):
        _merge_extra(body, body.pop("extra_body"))
    if api in ("rerank", "other"):
        body = _of_unknown_api(body)
    return api, dict(sorted({**body, "model": model or "unnamed"}.items()))


def _as_json(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the arguments that LiteLLM can send as JSON. Other objects, such as clients and functions, are its own."""
    body: dict[str, Any] = {}
    for name, value in arguments.items():
        if isinstance(value, _JSON_TYPES):
            body[name] = value
        elif isinstance(value, Mapping):
            body[name] = dict(value)
        elif isinstance(value, type) and issubclass(value, pydantic.BaseModel):
            body[name] = _schema_of(value)
    return body


@functools.lru_cache(maxsize=256)
def _schema_of(output: type[pydantic.BaseModel]) -> object:
    """Returns the format that LiteLLM sends for a class in `response_format` or `text_format`."""
    try:
        return {"type": "json_schema", "json_schema": {"name": output.__name__, "schema": output.model_json_schema()}}
    except pydantic.PydanticUserError:
        return None  # LiteLLM raises this error itself.


def _prompt_for_filter(body: Mapping[str, Any], received: Mapping[str, Any], messages: list[Any] | None) -> dict[str, Any]:
    """Returns the prompt, which some versions of LiteLLM's router take out of the arguments before they run the filters."""
    prompt = {name: value for name in ("input", "prompt") if (value := body.get(name, received.get(name))) is not None}
    # For other APIs than chat, the router passes a copy of the prompt or a placeholder as `messages`.
    is_chat = messages is not None and (not prompt or "messages" in received)
    return {"messages": messages} if is_chat else prompt


def _merge_extra(body: dict[str, Any], extra: Mapping[Any, Any]) -> None:
    """Adds the fields of `extra_body`. Only some providers let them replace a call's own, so the larger value counts."""
    for key, value in extra.items():
        name = str(key)
        own = body.get(name)
        if own is None:
            body[name] = value
        elif isinstance(own, int) and isinstance(value, int):
            body[name] = max(own, value)
        elif type(own) is type(value):
            body[name] = max(own, value, key=lambda it: len(repr(it)))
        else:
            body[f"extra_body.{name}"] = value


def _gets_cache_markers(kwargs: Mapping[str, Any]) -> bool:
    is_always_on = getattr(litellm, "enable_anthropic_prompt_caching", False) is True
    return is_always_on or any(kwargs.get(name) for name in _ADDS_CACHE_MARKERS)


def are_embedders(deployments: Iterable[Mapping[str, Any]]) -> bool:
    """Whether deployments look like embedding models. The router's filters are not told the type of a call."""
    return all(
        "embed" in f"{(one.get('litellm_params') or {}).get('model')} {(one.get('model_info') or {}).get('mode')}"
        for one in deployments
    )


def _api(route: str, body: Mapping[str, Any]) -> str:
    """Returns the API that a call has the shape of. `route` is empty without a proxy."""
    if "embedding" in route or ("input" in body and "encoding_format" in body):
        return "embeddings"
    if route.endswith("/messages"):
        return "messages"
    if route.endswith("/rerank") or (not route and "documents" in body and body.keys().isdisjoint(_API_OF_PROMPT)):
        return "rerank"
    # On other routes, `messages` may be a placeholder of LiteLLM's router.
    is_known = not route or route.endswith(("/completions", "/responses", "/responses/compact"))
    return next((api for field, api in _API_OF_PROMPT.items() if is_known and field in body), "other")


def _of_unknown_api(body: dict[str, Any]) -> dict[str, Any]:
    """Returns a body with its media marked, and with its output limits under OpenAI's names."""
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
