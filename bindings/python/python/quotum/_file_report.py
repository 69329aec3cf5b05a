"""The report of `check-config`: the table of limits that a pod would enforce, and the file's problems."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from . import _config_file, _declarations, _file_check, _installation, _mistakes, _notices, _preset, _shared_upstreams
from ._declarations import Declaration
from ._file_check import FileEntry
from ._limits import AMOUNTS, declaration_of
from ._quotum import Pod
from .litellm import handler

__all__ = ["FileReport", "Findings"]


@dataclass
class Findings:
    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    # One line for each deployment that has a limit.
    table: list[str] = field(default_factory=list)


class FileReport:
    """`config` is the `written` one with the values of its variables. Without `knows_variables`, any may be missing."""

    def __init__(
        self, path: Path, written: Mapping[str, Any], config: Mapping[str, Any], pod: Pod, knows_variables: bool
    ) -> None:
        self._path = path
        self._written = written
        self._config = config
        self._pod = pod
        self._knows_variables = knows_variables
        self._entries = _file_check.entries_of(written, config, pod)
        self._found = Findings()

    def findings(self) -> Findings:
        self._found.warnings += _preset.warnings(self._config, self._pod.preset)
        self._check_callback()
        self._check_mistakes()
        self._check_limits()

        if skipped := len(self._config["model_list"]) - len(self._entries):
            self._found.warnings.append(f"Entries not checked, because LITELLM_ENVIRONMENT is not one of theirs: {skipped}.")
        return self._found

    def _check_callback(self) -> None:
        listed = _installation.listed(self._config)
        misspelt = _installation.misspelt(self._config)
        misplaced = _installation.misplaced(self._config)
        for name in misspelt:
            self._found.problems.append(_notices.sentences(f"the callback {name!r} does not exist", _installation.ADVICE))
        if misplaced:
            self._found.problems.append(misplaced)
        if misspelt or misplaced or _installation.HANDLER in listed:
            return

        if own := next(filter(self._may_export_handler, listed), None):
            why = f"no limit is enforced, unless the callback {own!r} is quotum's handler"
            self._found.warnings.append(_notices.sentences(why, f"if it is not, {_installation.ADVICE}"))
        else:
            why = "the file does not load quotum's callback, so no limit is enforced"
            self._found.problems.append(_notices.sentences(why, _installation.ADVICE))

    def _may_export_handler(self, callback: str) -> bool:
        """Reads the user's module as text, because importing it would run it."""
        *module, _ = callback.split(".")
        if not module:
            return False
        try:
            return b"quotum" in (self._path.parent / f"{'/'.join(module)}.py").read_bytes()
        except (OSError, ValueError):
            return True

    def _check_mistakes(self) -> None:
        mistakes = [*_mistakes.of_entries(self._entries), *_mistakes.of_sections(self._config)]
        if self._knows_variables:
            mistakes += _file_check.of_variables(self._entries, self._written, self._config, self._pod)
        for mistake in mistakes:
            (self._found.problems if mistake.loses_limit else self._found.warnings).append(str(mistake))

        for entry in self._entries:
            if entry.limits.is_paused():
                self._found.warnings.append(str(_mistakes.paused(entry)))
            if not entry.unset and (idle := _mistakes.idle_settings(entry)):
                self._found.warnings.append(idle)
            if not self._knows_variables:
                self._found.warnings += [f"Not checked: {one.field} of {entry}, from {one.variable}." for one in entry.unset]

    def _check_limits(self) -> None:
        declarations = {entry.name: one for entry in self._entries if (one := self._declaration(entry)) is not None}
        entries = {entry.name: entry for entry in self._entries if entry.name in declarations}

        # An entry with unknown values cannot be compared with those that share its limit.
        complete = {name: one for name, one in declarations.items() if not self._has_unknown_values(entries[name])}
        problems = _declarations.problems_of(complete, {})
        for problem, name in {problem: name for name, problem in problems.items()}.items():
            self._add_problem(entries[name], problem)
        if self._found.problems:
            return

        self._found.table = [self._row(entries[name], one) for name, one in declarations.items()]
        if any(map(_declarations.inferred_counting, declarations.values())):
            self._found.warnings.append(
                "Some counting is inferred from the host. If such a limit is your own cap, set `provider: none`."
            )
        if self._knows_variables:
            hints = _shared_upstreams.hints({name: entry.deployment for name, entry in entries.items()})
            self._found.warnings += dict.fromkeys(_notices.sentences(hint["why"], hint["resolve"]) for hint in hints.values())

    def _declaration(self, entry: FileEntry) -> Declaration | None:
        """Checks an entry's settings, and returns its declaration if it gets requests under a limit."""
        limits = entry.limits
        if self._has_unknown_values(entry) and any(one.is_setting for one in entry.unset):
            # Settings depend on each other, so only their names can be checked.
            limits = limits._replace(terms=dict.fromkeys(limits.terms or ()))

        try:
            declaration = declaration_of(entry.name, self._with_credential(entry.deployment), limits) | self._classes()
            self._pod.check_terms(json.dumps([declaration]))
        except (TypeError, ValueError) as error:
            self._add_problem(entry, str(error))
            return None

        is_limited = limits.is_limited() or bool(self._unknown_amounts(entry))
        return declaration if is_limited and not limits.is_paused() else None

    def _with_credential(self, deployment: Mapping[str, Any]) -> Mapping[str, Any]:
        """Adds the values of an entry's named credential, which can have its host."""
        params = deployment["litellm_params"]
        for credential in self._config.get("credential_list") or []:
            if isinstance(credential, Mapping) and credential.get("credential_name") == params.get("litellm_credential_name"):
                return {**deployment, "litellm_params": {**params, **_config_file.section(credential, "credential_values")}}
        return deployment

    def _classes(self) -> Declaration:
        settings = _config_file.section(self._config, "litellm_settings")
        priorities = {name: settings.get(name) for name in ("priority_reservation", "priority_reservation_settings")}
        return {"priorities": priorities} if handler.holds_callers else {}

    def _has_unknown_values(self, entry: FileEntry) -> bool:
        return not self._knows_variables and bool(entry.unset)

    def _unknown_amounts(self, entry: FileEntry) -> list[str]:
        unknown = () if self._knows_variables else entry.unset
        return [f"{one.path[-1]} from {one.variable}" for one in unknown if one.path[-1] in (*AMOUNTS, _mistakes.PARALLEL)]

    def _row(self, entry: FileEntry, declaration: Declaration) -> str:
        return _declarations.table_row(entry.model, declaration, self._unknown_amounts(entry))

    def _add_problem(self, entry: FileEntry, problem: str) -> None:
        self._found.problems.append(f"entry {entry.number} of model_list: {problem}")
