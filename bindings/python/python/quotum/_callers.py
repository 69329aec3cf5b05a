"""Who asks LiteLLM's proxy, and which limits they have.

Knows where LiteLLM keeps the limits of keys, users, teams and others. Must not know how a limit is held. What a version
does not have is no limit there.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple, TypedDict

import litellm

__all__ = ["Payer", "amount_of", "asker", "payers", "priorities", "shown_key"]


class Payer(TypedDict, total=False):
    """Somebody with limits, as the pod is told of it."""

    each: str
    values: list[str]
    # The name that operators are shown.
    shown: str
    tpm: int
    rpm: int
    # The length of the window, if it is not a minute.
    seconds: int
    # Which tokens `tpm` limits: total, input or output.
    counts: str


class _Kind(NamedTuple):
    """A kind of callers: its name here, what one of them is known by, and where its limits stand."""

    each: str
    known_by: tuple[str, ...]
    # Before `tpm_limit` and `rpm_limit`.
    prefix: str
    # Where the limits of single models stand.
    metadata: str | None


_KINDS = (
    _Kind("key", ("api_key",), "", "metadata"),
    _Kind("user", ("user_id",), "user_", None),
    _Kind("team", ("team_id",), "team_", "team_metadata"),
    _Kind("team member", ("team_id", "user_id"), "team_member_", None),
    _Kind("end user", ("end_user_id",), "end_user_", None),
    _Kind("project", ("project_id",), "project_", "project_metadata"),
    _Kind("organization", ("org_id",), "organization_", "organization_metadata"),
)

# Such a limit holds only while a model fails: LiteLLM alone knows when.
_ONLY_SOMETIMES = "dynamic"


def payers(who: Any, model: str) -> list[Payer]:
    """Returns the basic limits in a key's own fields. It is the substitute for a LiteLLM whose limiter cannot be asked."""
    found = {payer["each"]: payer for kind in _KINDS for payer in _of_kind(kind, who, model)}
    # A key's own limit for a model replaces its team's.
    own, team = found.get("key and model", Payer()), found.get("team and model", Payer())
    if "tpm" in own:
        team.pop("tpm", None)
    if "rpm" in own:
        team.pop("rpm", None)
    return [payer for payer in found.values() if "tpm" in payer or "rpm" in payer]


def asker(who: Any) -> tuple[str | None, str | None]:
    """Returns the priority of who asks, its team's or else its key's, and its team or key itself."""
    places = (getattr(who, "team_metadata", None) or {}, getattr(who, "metadata", None) or {})
    named = next((place["priority"] for place in places if place.get("priority") is not None), None)
    one = getattr(who, "team_id", None) or getattr(who, "api_key", None)
    return None if named is None else str(named), None if one is None else str(one)


def priorities() -> dict[str, Any]:
    """Returns LiteLLM's `priority_reservation` and its default, from which the pod makes the classes."""
    reserved = getattr(litellm, "priority_reservation", None)
    default = getattr(getattr(litellm, "priority_reservation_settings", None), "default_priority", None)
    return {"priority_reservation": reserved, "priority_reservation_settings": {"default_priority": default}}


def _of_kind(kind: _Kind, who: Any, model: str) -> Iterator[Payer]:
    values = [str(getattr(who, name, None) or "") for name in kind.known_by]
    if not all(values):
        return
    metadata = (getattr(who, kind.metadata, None) if kind.metadata else None) or {}
    sometimes = {limit for limit in ("tpm", "rpm") if metadata.get(f"{limit}_limit_type") == _ONLY_SOMETIMES}
    own = {limit: getattr(who, f"{kind.prefix}{limit}_limit", None) for limit in ("tpm", "rpm") if limit not in sometimes}
    of_models = {limit: metadata.get(f"model_{limit}_limit") for limit in ("tpm", "rpm") if limit not in sometimes}
    of_model = {limit: models.get(model) for limit, models in of_models.items() if isinstance(models, Mapping)}
    for each, named, limits in ((kind.each, values, own), (f"{kind.each} and model", [*values, model], of_model)):
        tpm, rpm = amount_of(limits.get("tpm")), amount_of(limits.get("rpm"))
        if tpm or rpm:
            payer = Payer(each=each, values=named, shown=" x ".join([_shown(kind, values), *named[len(values) :]]))
            if tpm:
                payer["tpm"] = tpm
            if rpm:
                payer["rpm"] = rpm
            yield payer


def _shown(kind: _Kind, values: list[str]) -> str:
    """Returns a name that does not reveal a key."""
    if kind.known_by != ("api_key",):
        return " x ".join(values)
    return shown_key(values[0])


def shown_key(key: str) -> str:
    """Returns the first digits of a key's hash."""
    is_hash = len(key) == 64 and all(digit in "0123456789abcdef" for digit in key)
    return (key if is_hash else hashlib.sha256(key.encode()).hexdigest())[:8]


def amount_of(written: Any) -> int | None:
    """Returns a limit; None where there is none, or one of 0, which LiteLLM refuses by itself."""
    try:
        return int(written) if written is not None and int(written) > 0 else None
    except (TypeError, ValueError, OverflowError):
        return None
