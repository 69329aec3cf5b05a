"""The names under which operators and 429s show LiteLLM's callers: the alias, with the id in brackets.

Names never decide which counter a request is charged to, and never contain an API key.
"""

from __future__ import annotations

import hashlib
import re
from typing import Any, TypedDict

__all__ = ["Name", "names", "shown"]

# For each label: the fields of LiteLLM's authentication object with the id and the alias.
_FIELDS = {
    "key": ("api_key", "key_alias"),
    "user": ("user_id", "user_email"),
    "team": ("team_id", "team_alias"),
    "project": ("project_id", "project_alias"),
    "organization": ("org_id", "organization_alias"),
}

# The label of a limit that counts only input or only output tokens.
_DIRECTION = "tokens"

_HASH = re.compile("[0-9a-f]{64}")
_SHOWN_DIGITS = 8
# A longer alias is truncated, so that the id remains in the 200 characters that the status keeps of a name.
_MAX_ALIAS = 64


class Name(TypedDict):
    """One part of a caller's name, such as its team or its model."""

    # The word before `=` in `quotum budget team=search`.
    label: str
    # For a key, its SHA-256 hash.
    id: str
    alias: str | None
    shown: str


def names(each: str, values: list[str], auth: Any) -> list[Name]:
    """Returns the name of the caller with these values, in a counter such as `team and model (input)`."""
    kind, _, direction = each.removesuffix(")").partition(" (")
    labels = kind.replace("team member", "team and user").replace(" ", "_").split("_and_")

    found = [_name(label, value, auth) for label, value in _paired(labels, values, auth)]
    return [*found, _name(_DIRECTION, direction, auth)] if direction else found


def shown(parts: list[Name]) -> str:
    """Returns the whole name, as the status shows it below the kind of caller."""
    return " x ".join(part["shown"] for part in parts if part["label"] != _DIRECTION)


def _paired(labels: list[str], values: list[str], auth: Any) -> list[tuple[str, str]]:
    """Gives each value its label. The last value may still be a compound, such as `user:model`."""
    label, *other_labels = labels
    value, *other_values = values
    if not other_labels:
        return [(label, ":".join(values))]
    if other_values:
        return [(label, value), *_paired(other_labels, other_values, auth)]

    own = _own_id(label, auth)
    if own and value.startswith(f"{own}:"):
        return [(label, own), *_paired(other_labels, [value[len(own) + 1 :]], auth)]
    # Only a value with the label `key` is hashed.
    return [(label if label == "key" else "_and_".join(labels), value)]


def _own_id(label: str, auth: Any) -> str | None:
    found = getattr(auth, _FIELDS[label][0], None) if label in _FIELDS else None
    return None if found is None else str(found)


def _name(label: str, value: str, auth: Any) -> Name:
    alias = _alias(label, value, auth)
    short = value
    if label == "key":
        value = value if _HASH.fullmatch(value) else hashlib.sha256(value.encode()).hexdigest()
        short = value[:_SHOWN_DIGITS]

    if alias is None:
        return Name(label=label, id=value, alias=None, shown=short)
    return Name(label=label, id=value, alias=alias, shown=f"{alias[:_MAX_ALIAS]} ({short})")


def _alias(label: str, value: str, auth: Any) -> str | None:
    """Returns the alias of one of the request's own ids, unless it adds nothing or may be an API key."""
    alias = getattr(auth, _FIELDS[label][1], None) if value == _own_id(label, auth) else None
    if not isinstance(alias, str) or alias in ("", value, getattr(auth, "api_key", None)) or alias.startswith("sk-"):
        return None
    # JSON with a lone surrogate would be rejected, and the request with it.
    return alias.encode(errors="replace").decode()
