"""Caller identities and limits, read from LiteLLM's authentication object.

Covers keys, users, teams and other scopes. A field that the installed LiteLLM version lacks means no limit.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple, TypedDict

import litellm

from . import _caller_names, _notices
from ._quotum import Pod

__all__ = ["Payer", "amount_of", "asker", "declared_output", "named_payer", "payers", "priorities"]


class Payer(TypedDict, total=False):
    """A caller and its limits, in the form that `Pod.pay` takes."""

    each: str
    values: list[str]
    # The name that operators are shown.
    shown: str
    # The parts of that name, by which they look the caller up.
    names: list[_caller_names.Name]
    tpm: int
    rpm: int
    # The length of the window, if it is not a minute.
    seconds: int
    # Which tokens `tpm` limits: total, input or output.
    counts: str
    # The usual output that the request's key or team declares.
    output: int


class _Scope(NamedTuple):
    """A caller scope: its name in quotum, the fields that identify a caller, and the fields that hold its limits."""

    each: str
    id_fields: tuple[str, ...]
    # The prefix of the fields `tpm_limit` and `rpm_limit`.
    prefix: str
    # The metadata field that holds per-model limits.
    metadata: str | None


_SCOPES = (
    _Scope("key", ("api_key",), "", "metadata"),
    _Scope("user", ("user_id",), "user_", None),
    _Scope("team", ("team_id",), "team_", "team_metadata"),
    _Scope("team member", ("team_id", "user_id"), "team_member_", None),
    _Scope("end user", ("end_user_id",), "end_user_", None),
    _Scope("project", ("project_id",), "project_", "project_metadata"),
    _Scope("organization", ("org_id",), "organization_", "organization_metadata"),
)

# A dynamic limit applies only while a model is failing. Only LiteLLM knows when that is, so it is not shared.
_DYNAMIC = "dynamic"


def payers(auth: Any, model: str) -> list[Payer]:
    """Returns the basic limits in a key's own fields. This is the fallback if LiteLLM's limiter cannot be queried."""
    found = {payer["each"]: payer for kind in _SCOPES for payer in _of_kind(kind, auth, model)}
    # A key's own limit for a model replaces its team's.
    own, team = found.get("key and model", Payer()), found.get("team and model", Payer())
    if "tpm" in own:
        team.pop("tpm", None)
    if "rpm" in own:
        team.pop("rpm", None)
    return [payer for payer in found.values() if "tpm" in payer or "rpm" in payer]


def asker(auth: Any) -> tuple[str | None, str | None]:
    """Returns the caller's priority and id. Each comes from the team if set, and otherwise from the API key."""
    places = (getattr(auth, "team_metadata", None) or {}, getattr(auth, "metadata", None) or {})
    named = next((place["priority"] for place in places if place.get("priority") is not None), None)
    one = getattr(auth, "team_id", None) or getattr(auth, "api_key", None)
    return None if named is None else str(named), None if one is None else str(one)


def priorities() -> dict[str, Any]:
    """Returns LiteLLM's `priority_reservation` and its default, from which the pod makes the classes."""
    reserved = getattr(litellm, "priority_reservation", None)
    default = getattr(getattr(litellm, "priority_reservation_settings", None), "default_priority", None)
    return {"priority_reservation": reserved, "priority_reservation_settings": {"default_priority": default}}


def _of_kind(kind: _Scope, auth: Any, model: str) -> Iterator[Payer]:
    values = [str(getattr(auth, name, None) or "") for name in kind.id_fields]
    if not all(values):
        return
    metadata = (getattr(auth, kind.metadata, None) if kind.metadata else None) or {}
    dynamic = {limit for limit in ("tpm", "rpm") if metadata.get(f"{limit}_limit_type") == _DYNAMIC}
    own = {limit: getattr(auth, f"{kind.prefix}{limit}_limit", None) for limit in ("tpm", "rpm") if limit not in dynamic}
    of_models = {limit: metadata.get(f"model_{limit}_limit") for limit in ("tpm", "rpm") if limit not in dynamic}
    of_model = {limit: models.get(model) for limit, models in of_models.items() if isinstance(models, Mapping)}
    for each, named, limits in ((kind.each, values, own), (f"{kind.each} and model", [*values, model], of_model)):
        tpm, rpm = amount_of(limits.get("tpm")), amount_of(limits.get("rpm"))
        if tpm or rpm:
            payer = named_payer(each, named, auth)
            if tpm:
                payer["tpm"] = tpm
            if rpm:
                payer["rpm"] = rpm
            yield payer


def named_payer(each: str, values: list[str], auth: Any) -> Payer:
    """Returns a caller with its names, and without limits."""
    names = _caller_names.names(each, values, auth)
    return Payer(each=each, values=values, shown=_caller_names.shown(names), names=names)


def declared_output(auth: Any, model: str) -> int | None:
    """Returns the output tokens that a key or else its team expects. LiteLLM logs a malformed value, and skips it too."""
    for metadata in (getattr(auth, "metadata", None), getattr(auth, "team_metadata", None)):
        if not isinstance(metadata, Mapping):
            continue
        by_model = metadata.get("default_estimated_output_tokens_per_model")
        of_model = by_model.get(model) if isinstance(by_model, Mapping) else None
        for written in (of_model, metadata.get("default_estimated_output_tokens")):
            with contextlib.suppress(TypeError, ValueError, OverflowError):
                if (tokens := int(float(written or 0))) > 0:
                    return min(tokens, Pod.MAX_AMOUNT)
    return None


def amount_of(written: Any) -> int | None:
    """Parses a limit. Returns None if it is missing, invalid, out of range or 0. LiteLLM enforces a limit of 0 itself."""
    if written is not None and _notices.is_out_of_range(written, Pod.MAX_AMOUNT):
        _notices.no_limit("A limit of a key, user or team", written, Pod.MAX_AMOUNT)
        return None
    try:
        return int(written) if written is not None and int(written) > 0 else None
    except (TypeError, ValueError, OverflowError):
        return None
