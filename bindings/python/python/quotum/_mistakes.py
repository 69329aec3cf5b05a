"""Mistakes in LiteLLM's models that LiteLLM itself accepts, for `check-config`, the pod's start and its status.

Invariant: a message names models, ids and fields. It quotes no other value, which may be a key.
"""

from __future__ import annotations

import difflib
import functools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from . import _notices, _payment
from ._limits import AMOUNTS, DeploymentLimits

__all__ = ["PARALLEL", "Entry", "Mistake", "has_limit", "idle_settings", "invalid", "of_entries", "of_sections", "paused"]

PARALLEL = "max_parallel_requests"

_PER_MINUTE = ("tpm", "rpm", "itpm", "otpm")
# The fields that take effect in each part of an entry. The entry itself has the empty path.
_READ_IN: dict[tuple[str, ...], tuple[str, ...]] = {
    (): _PER_MINUTE,
    ("litellm_params",): (*AMOUNTS, PARALLEL),
    ("litellm_params", "model_info"): (),
    ("model_info",): (*_PER_MINUTE, "quotum"),
    ("model_info", "quotum"): (PARALLEL, "limit_id"),
}
_RIGHT_PLACE = {
    **{amount: f"litellm_params.{amount}" for amount in AMOUNTS},
    PARALLEL: f"model_info.quotum.{PARALLEL}",
    "limit_id": "model_info.quotum.limit_id",
    "quotum": "model_info.quotum",
}
# The sections in which users may expect a limit to apply to all models.
_SECTIONS = (("litellm_settings",), ("general_settings",), ("router_settings",), ("router_settings", "default_litellm_params"))
# The similarity, from 0 to 1, from which a name counts as a misspelling. It allows about one letter in six.
_SIMILAR = 0.82


@dataclass(frozen=True)
class Entry:
    """An entry of `model_list`, or a model from the database."""

    name: str
    deployment: Mapping[str, Any]
    limits: DeploymentLimits

    @property
    def model(self) -> str:
        return str(self.deployment.get("model_name"))

    def __str__(self) -> str:
        return f"the deployment {self.name!r} of the model {self.model!r}"


@dataclass(frozen=True)
class Mistake:
    # The name of its deployment, or the field if it is in none.
    subject: str
    why: str
    advice: str
    # Whether a limit is not enforced as it is written, and no request shows that.
    loses_limit: bool = False

    def hint(self) -> dict[str, str]:
        return {"who": self.subject, "why": self.why, "resolve": self.advice}

    def __str__(self) -> str:
        return _notices.sentences(self.why, self.advice)


def of_entries(entries: Sequence[Entry]) -> list[Mistake]:
    """Returns the fields that have no effect where they are, and the ids that several entries have."""
    by_name: dict[str, list[Entry]] = {}
    for entry in entries:
        by_name.setdefault(entry.name, []).append(entry)

    repeated = [same for same in by_name.values() if len(same) > 1 and any(entry.limits.is_limited() for entry in same)]
    return [*(mistake for entry in entries for mistake in _ignored_fields(entry)), *map(_repeated_id, repeated)]


def of_sections(config: Mapping[str, Any]) -> list[Mistake]:
    """Returns the limits that are written for all models at once. Only an entry's own take effect."""
    places = [".".join((*path, field)) for path in _SECTIONS for field in AMOUNTS if _part(config, path).get(field) is not None]
    advice = "write the limit in the `litellm_params` of each model"
    return [Mistake(place, f"the config has `{place}`, which limits no model", advice) for place in places]


def paused(entry: Entry) -> Mistake:
    return Mistake(entry.name, f"{entry} has a limit of 0, which allows no requests", "if you meant no limit, remove that one")


def invalid(entry: Entry) -> Mistake:
    advice = 'correct the setting that the log names after "Invalid limit configuration"'
    return Mistake(entry.name, f"{entry} has an invalid setting, which allows no requests", advice)


def idle_settings(entry: Entry) -> str | None:
    """Returns a warning if an entry has settings for limits, but no limit."""
    terms = entry.limits.terms
    if not terms or _payment.applies_without_limits(terms) or entry.limits.is_limited():
        return None
    return (
        f"A deployment of {entry.model} has model_info.quotum but no limit, so it has no effect apart from its waits and "
        "its callers' reservations. Set tpm, rpm or max_parallel_requests."
    )


def has_limit(entry: Entry, field: str) -> bool:
    """Whether an entry has a value in effect for one of the fields that make up its limits."""
    if field in AMOUNTS:
        return entry.limits.amounts[AMOUNTS.index(field)] is not None
    if field == PARALLEL:
        return entry.limits.slots is not None or _part(entry.deployment, ("litellm_params",)).get(PARALLEL) is not None
    return field == "limit_id" and _part(entry.deployment, ("model_info", "quotum")).get(field) is not None


def _repeated_id(entries: Sequence[Entry]) -> Mistake:
    name = entries[0].name
    models = ", ".join(repr(entry.model) for entry in entries)
    written = [(list(map(str, entry.limits.amounts)), entry.limits.slots, entry.limits.terms or None) for entry in entries]
    differ = written.count(written[0]) < len(written)

    effect = "the limits of one replace those of the others" if differ else "they share one limit"
    advice = "give each its own model_info.id. To let them share a limit, also give them the same model_info.quotum.limit_id"
    return Mistake(name, f"the entries {models} have the same id {name!r}, so {effect}", advice, loses_limit=differ)


def _ignored_fields(entry: Entry) -> Iterator[Mistake]:
    for path, read in _READ_IN.items():
        for field, value in _part(entry.deployment, path).items():
            meant = None if field in read else _meant_field(str(field))
            if meant is None or not _could_be(meant, value):
                continue

            # Users keep notes of their own in model_info, so a name that only resembles a limit may be one of those.
            may_be_note = path == ("model_info",) and meant != "quotum" and meant != field
            why = f"{entry} has `{'.'.join((*path, str(field)))}`, which has no effect"
            loses_limit = not may_be_note and not has_limit(entry, meant)
            yield Mistake(entry.name, why, f"write it as `{_RIGHT_PLACE[meant]}`, or remove it", loses_limit)


def _part(deployment: Mapping[str, Any], path: tuple[str, ...]) -> Mapping[str, Any]:
    part: Any = deployment
    for name in path:
        part = part.get(name) if isinstance(part, Mapping) else None
    return part if isinstance(part, Mapping) else {}


@functools.lru_cache(maxsize=4_096)
def _meant_field(field: str) -> str | None:
    """Returns the field that this name is, or misspells: `tpm` for `TPM`, `tmp`, `tpm_limit` and `max_tpm`."""
    name = field.lower()
    letters = sorted(name.removeprefix("max_").removesuffix("_limit"))
    amount = next((amount for amount in AMOUNTS if sorted(amount) == letters), None)
    return amount or next(iter(difflib.get_close_matches(name, (PARALLEL, "limit_id", "quotum"), 1, _SIMILAR)), None)


def _could_be(field: str, value: Any) -> bool:
    if field == "quotum":
        return isinstance(value, Mapping) and bool(value)
    if field == "limit_id":
        return value is not None
    return str(value)[:1].isdigit()
