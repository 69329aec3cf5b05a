"""The deployments' limits that the pod enforces.

Invariant: an invalid setting affects only its own deployment, and those that change together with it under one `limit_id`.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import litellm

from ._quotum import Pod

__all__ = ["Declarations", "inferred_counting", "limit_id", "problems_of", "table_row"]

_log = logging.getLogger("quotum")

_AMOUNTS = ("tpm", "rpm", "itpm", "otpm", "tpd", "rpd", "max_parallel_requests")

# LiteLLM's UI before 1.102 saved these amounts with a model. They are copied now, because routers add their own to the table.
_CATALOGUE = {
    (model, field): entry[field] for model, entry in litellm.model_cost.items() for field in ("tpm", "rpm") if field in entry
}

Declaration = dict[str, Any]


def limit_id(declaration: Mapping[str, Any]) -> str:
    return str(declaration["terms"].get("limit_id") or declaration["id"])


def inferred_counting(declaration: Declaration) -> str | None:
    """Describes how a valid deployment's tokens are counted, if that is inferred from its host."""
    [counting] = Pod.inferred_counting(json.dumps([declaration]))
    return counting


def problems_of(changed: Mapping[str, Declaration], valid: Mapping[str, Declaration]) -> dict[str, str]:
    """Returns why each of the changed deployments is invalid, by itself or beside those that share its limit."""
    problems = {name: problem for name, one in changed.items() if (problem := _problem([one]))}

    groups: dict[str, list[Declaration]] = {}
    for one in {**valid, **{name: one for name, one in changed.items() if name not in problems}}.values():
        groups.setdefault(limit_id(one), []).append(one)

    for group in groups.values():
        names = [one["id"] for one in group if one["id"] in changed and one["id"] not in problems]
        if len(group) > 1 and names and (problem := _problem(group)):
            problems |= dict.fromkeys(names, problem)
    return problems


def _problem(declarations: list[Declaration]) -> str | None:
    try:
        Pod.check(json.dumps(declarations))
    except (TypeError, ValueError) as error:
        return str(error)
    return None


class Declarations:
    def __init__(self, pod: Pod) -> None:
        self._pod = pod
        # The last valid declaration of each deployment. An invalid or paused one keeps it, and so its usage.
        self.valid: dict[str, Declaration] = {}
        # Why each invalid deployment gets no requests.
        self.problems: dict[str, str] = {}

    def remove(self, name: str) -> None:
        self.valid.pop(name, None)
        self.problems.pop(name, None)

    def update(self, models: Mapping[str, object], describe: Callable[[str], Declaration]) -> None:
        """Declares these deployments beside the known ones. `models` maps each one's name to that of its model."""
        changed = dict[str, Declaration]()
        problems = dict[str, str]()
        for name in models:
            try:
                if (one := describe(name)) != self.valid.get(name):
                    changed[name] = one
            except ValueError as error:
                problems[name] = str(error)

        problems |= problems_of(changed, self.valid)
        changed = {name: one for name, one in changed.items() if name not in problems}
        try:
            self._pod.declare(json.dumps(list((self.valid | changed).values())))
        except (TypeError, ValueError) as error:
            # A change can still conflict with the deployments of another worker.
            problems |= dict.fromkeys(changed, str(error))
            changed = {}
            self._pod.declare(json.dumps(list(self.valid.values())))

        for name, problem in problems.items():
            if problem != self.problems.get(name):
                verb = "would get" if self._pod.is_dry_run else "gets"
                message = (
                    "Invalid limit configuration: %s. The deployment %r of the model %r %s no requests until this is fixed."
                )
                _log.error(message, problem, name, models[name], verb)
        new = [one for name, one in changed.items() if _amounts(one) != _amounts(self.valid.get(name, {}))]
        if new:
            listed = "".join(f"\n{table_row(models[one['id']], one)}" for one in new)
            scope = "on this pod, which has no QUOTUM_SEEDS" if self._pod.is_alone else "across all pods"
            if self._pod.is_dry_run:
                _log.warning("In this dry run, quotum counts these limits %s, but enforces none:%s", scope, listed)
            else:
                _log.warning("quotum now enforces these limits %s. By default, LiteLLM alone does not:%s", scope, listed)
        self.valid = self.valid | changed
        self.problems = {name: problem for name, problem in self.problems.items() if name not in models} | problems


def table_row(model: object, declaration: Declaration, unknown: Sequence[str] = ()) -> str:
    """Returns a valid deployment's line in the log and in `check-config`. `unknown` describes limits without an amount."""
    amounts = ", ".join(filter(None, (*unknown, _amounts(declaration))))
    return f"  {model!r} (deployment {declaration['id']!r}): {amounts}"


def _amounts(declaration: Declaration) -> str:
    models = [name for model in declaration.get("model_ids", ()) for name in (model, model.partition("/")[2])]
    parts = []
    for field in _AMOUNTS:
        if (amount := declaration.get(field)) is not None:
            is_listed = any(_CATALOGUE.get((model, field)) == amount for model in models)
            parts.append(f"{field} {amount}" + " (equals LiteLLM's catalogue, so check that it is your limit)" * is_listed)
    if parts and declaration["terms"].get("mode") == "observe":
        parts.append("only observed")
    if parts and (counting := inferred_counting(declaration)):
        parts.append(counting)
    return ", ".join(parts)
