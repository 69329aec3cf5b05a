"""The deployments that LiteLLM's routers have: their names, their limits, and which of them get no requests."""

from __future__ import annotations

import json
import logging
import threading
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from . import (
    _callers,
    _declarations,
    _middleware,
    _mistakes,
    _names,
    _notices,
    _parallel,
    _private,
    _reports,
    _shared_upstreams,
    _watch,
)
from ._candidates import id_of
from ._denied import Denied
from ._deployment_list import DeploymentList
from ._limits import NO_LIMITS, DeploymentLimits, declaration_of, limits_of, model_list
from ._quotum import Pod

__all__ = ["Deployments"]

_log = logging.getLogger("quotum")

# How many lists of deployments are remembered. Clients choose the names that a wildcard's copies have.
_MAX_LISTS = 1_024


class Deployments:
    """Keeps the pod's deployments equal to the routers'."""

    def __init__(self, pod: Pod, reporter: _reports.Reporter, parallel: _parallel.ParallelLimits, holds_callers: bool) -> None:
        self.pod, self._reporter, self._parallel, self._holds_callers = pod, reporter, parallel, holds_callers
        # The limits of each deployment, as they were last declared.
        self._limits: dict[str, DeploymentLimits] = {}
        self._declared = _declarations.Declarations(pod)
        self.declaring = threading.RLock()
        self._deletions = _watch.Deletions()
        self._names: dict[str, str] = {}
        # The latest list with each sequence of ids, since the last declaration.
        self._lists: dict[tuple[Any, ...], DeploymentList] = {}
        # The deployments that get no traffic, because they have a limit of 0 or an invalid setting.
        self.closed: set[str] = set()
        self.is_declared = False
        # The mistakes in the config file with which a dry run has started.
        self.mistakes_of_file: list[_mistakes.Mistake] = []
        self._shared_upstreams: dict[str, dict[str, str]] = {}

    def poll(self, joins_empty: bool) -> list[Any]:
        """Declares the models that have changed, and returns all deployments."""
        with self.declaring:
            deployments = model_list()
            self._refresh_default()
            limits = {self.name(one): limits_of(one, self._parallel) for one in deployments}
            deleted = self._deletions.after_poll(limits)
            for name in deleted:
                self._declared.remove(name)
                self._limits.pop(name, None)
            if (
                deleted
                or (joins_empty and not self.is_declared)
                or any(self._limits.get(name) != limits[name] for name in limits)
            ):
                self.declare(deployments)
            self._show_hints(deployments)
        return deployments

    def _show_hints(self, deployments: Sequence[Any]) -> None:
        """Puts the present mistakes into the status. A running pod serves in spite of them."""
        entries = [_mistakes.Entry(self.name(one), one, limits_of(one, self._parallel)) for one in deployments]
        mistakes = [*self.mistakes_of_file, *_mistakes.of_entries(entries)]
        for mistake in mistakes:
            _notices.hint(mistake.why, mistake.advice)

        # The log has these since their declaration.
        mistakes += [_mistakes.paused(entry) for entry in entries if entry.limits.is_paused()]
        mistakes += [_mistakes.invalid(entry) for entry in entries if entry.name in self._declared.problems]

        hints = [mistake.hint() for mistake in mistakes]
        hints += self._shared_upstreams.values()
        self.pod.set_hints(json.dumps(list({hint["why"]: hint for hint in hints}.values())))

    def limits(self, name: str) -> DeploymentLimits:
        return self._limits.get(name, NO_LIMITS)

    def name_of_id(self, number: Any) -> str:
        """Returns the name of the deployment with this id of LiteLLM's, or an empty one if it is unknown."""
        return self._names.get(str(number), "")

    def declare(self, deployments: Iterable[Mapping[str, Any]]) -> None:
        """Declares these deployments and their limits to the pod."""
        with self.declaring:
            self._declare_locked(deployments)

    def _declare_locked(self, deployments: Iterable[Mapping[str, Any]]) -> None:
        # Of two with one name, the later is the one that a request is about.
        deployments = list(deployments)
        by_name = {self.name(deployment): deployment for deployment in deployments}
        # The earlier is the one in the config. A request's copy of a wildcard has the model that its client wrote.
        self._reporter.models = self._reporter.models | {
            self.name(one): str(one.get("model_name")) for one in reversed(deployments)
        }
        # The server may have started after this module was imported.
        _private.install_middleware(_middleware.Middleware)
        _notices.check_budgets(by_name.values(), _private.has_provider_budgets())
        self._parallel.load(by_name.values())
        limits = {name: limits_of(deployment, self._parallel) for name, deployment in by_name.items()}
        for name, its in limits.items():
            if self._limits.get(name) != its and (idle := _mistakes.idle_settings(_mistakes.Entry(name, by_name[name], its))):
                _log.warning("%s", idle)
            if not its.is_limited():
                self._declared.remove(name)
        paused = {name for name in limits if limits[name].is_paused()}
        models = {
            name: one.get("model_name") for name, one in by_name.items() if limits[name].is_limited() and name not in paused
        }
        classes = {"priorities": _callers.priorities()} if self._holds_callers else {}
        self._shared_upstreams = _shared_upstreams.hints({name: by_name[name] for name in models})
        self._declared.update(
            models,
            lambda name: (
                declaration_of(name, by_name[name], limits[name]) | classes | {"model_name": self._reporter.models[name]}
            ),
        )
        for hint in self._shared_upstreams.values():
            _notices.hint(hint["why"], hint["resolve"])
        for name in sorted(paused - self._reporter.blocked):
            _log.warning(
                "The deployment %r of the model %r has a limit of 0, so quotum %s it no requests.",
                name,
                by_name[name].get("model_name"),
                "would send" if self.pod.is_dry_run else "sends",
            )
        self._reporter.blocked = (self._reporter.blocked - limits.keys()) | paused | self._declared.problems.keys()
        self.closed = set() if self.pod.is_dry_run else self._reporter.blocked
        self._limits.update(limits)
        self._lists = {}
        self.is_declared = True

    def listed(self, deployments: Sequence[Any]) -> DeploymentList:
        """Returns what follows from these deployments, once the pod knows all of them as they are."""
        self._refresh_default()
        ids = tuple(map(id_of, deployments))
        if (known := self._lists.get(ids)) is not None and known.describes(deployments):
            return known

        # The lock keeps a declaration in another thread from outdating the list before it is stored.
        with self.declaring:
            names = [self._declare_if_changed(deployment) for deployment in deployments]
            limited = [name for name in names if self.limits(name).is_limited()]
            if len(self._lists) >= _MAX_LISTS:
                self._lists = {}
            found = self._lists[ids] = DeploymentList(deployments, names, limited, self.has_slots(names))
            return found

    def _declare_if_changed(self, deployment: Mapping[str, Any]) -> str:
        """Returns the deployment's name."""
        name = self.name(deployment)
        if self._limits.get(name) != limits_of(deployment, self._parallel):
            self.declare([*model_list(), deployment])
        return name

    def _refresh_default(self) -> None:
        if self._parallel.refresh():
            self._lists = {}

    def limited(self, deployments: Sequence[Any]) -> list[str]:
        """Returns the names of those that have limits."""
        return self.listed(deployments).limited

    def usable(self, deployments: Sequence[Any]) -> dict[str, Any]:
        """Returns the deployments of a synchronous call by name, or nothing if none has limits."""
        if not (limited := self.limited(deployments)):
            return {}
        usable = {name: one for one in deployments if (name := self.name(one)) not in self.closed}
        if not usable:
            raise self.why_closed(limited[0])
        return usable

    def open_levels(self, deployments: Sequence[Any]) -> list[dict[str, Any]]:
        """Returns deployments by name in the order in which they are asked, without the closed ones."""
        listed = self.listed(deployments)
        names = listed.names
        return [{names[one]: deployments[one] for one in level if names[one] not in self.closed} for level in listed.levels({})]

    def name(self, deployment: Mapping[str, Any]) -> str:
        """Returns the name that all pods have for a deployment.

        An id that LiteLLM made is a hash of everything, keys and all: it may differ between pods.
        """
        about = deployment.get("model_info") or {}
        number = str(about.get("original_model_id") or about.get("id") or "")
        name = self._names.get(number)
        if name is not None:
            return name
        with self.declaring:
            if number not in self._names:
                self._names[number] = _names.new_name(number, deployment, self._names, lambda: set(map(id_of, model_list())))
            return self._names[number]

    def declarations_of(self, router: Any, model: str) -> list[Mapping[str, Any]]:
        group = _private.may_serve(router, {"model": model, "disable_fallbacks": True}) if router is not None else []
        return [found for one in group if (found := self._declared.valid.get(self.name(one)))]

    def has_slots(self, names: Iterable[str]) -> bool:
        return any(self.limits(name).slots is not None for name in names)

    def learns(self, name: str) -> bool:
        """Whether the deployment names its provider."""
        terms = self.limits(name).terms
        return isinstance(terms, Mapping) and bool(terms.get("provider"))

    def unfiltered(self, number: str, kwargs: Mapping[str, Any]) -> str | None:
        """Returns the name of a deployment that a request names by its id, once the pod knows it; None if it
        has no limits.
        """
        router = _private.router()
        deployment = _private.deployment(router, number) if router is not None else None
        if deployment is None:
            # The router has it no more, or never had: what the call itself carries counts.
            deployment = {"model_name": kwargs.get("model"), "litellm_params": kwargs, "model_info": kwargs["model_info"]}
            if not limits_of(deployment, self._parallel).is_limited():
                return None
        self._refresh_default()
        name = self._declare_if_changed(deployment)
        return name if self.limits(name).is_limited() else None

    def why_closed(self, name: str) -> Denied:
        if (problem := self._declared.problems.get(name)) and not self.limits(name).is_paused():
            return Denied(f"the limits cannot be checked: {problem}", deployment=name, reason="unreachable", retry_after=1.0)
        return Denied(
            f"deployment {json.dumps(name)} has a limit of 0. Raise it to send requests there.",
            deployment=name,
            reason="too_large",
        )
