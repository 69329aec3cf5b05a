"""The mistakes in LiteLLM's config file. `check-config` reports them, and those that lose a limit stop the pod's start."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from . import _config_file, _installation, _mistakes, _names, _parallel, _private
from ._limits import AMOUNTS, limits_of
from ._mistakes import PARALLEL, Entry, Mistake
from ._quotum import Pod

__all__ = ["FileEntry", "Unset", "at_start", "entries_of", "of_variables"]

_DEFAULT_PARALLEL = f"default_{PARALLEL}"


@dataclass(frozen=True)
class Unset:
    """A limit or a setting that refers to a variable without a value."""

    path: tuple[str, ...]
    variable: str

    @property
    def field(self) -> str:
        return ".".join(self.path)

    @property
    def is_setting(self) -> bool:
        return self.path[:2] == ("model_info", "quotum")


@dataclass(frozen=True)
class FileEntry(Entry):
    # Its position in `model_list`, from 1.
    number: int
    unset: tuple[Unset, ...]


def at_start(pod: Pod) -> list[Mistake]:
    """Returns the mistakes in the running server's config. Raises ValueError for those with which it must not start."""
    config = _private.server_config()
    if problem := _installation.misplaced(config):
        raise ValueError(problem)

    written = _written_config() or config
    entries = entries_of(written, config, pod)
    mistakes = [*of_variables(entries, written, config, pod), *_mistakes.of_entries(entries), *_mistakes.of_sections(config)]

    losses = [mistake for mistake in mistakes if mistake.loses_limit]
    if losses and not pod.is_dry_run:
        listed = "".join(f"\n  {mistake}" for mistake in losses)
        raise ValueError(f"quotum does not start, because it would not enforce the limits in LiteLLM's config:{listed}")
    return mistakes


def _written_config() -> Mapping[str, Any] | None:
    """Reads the file again, because in LiteLLM's copy an unset variable looks like `null`."""
    path = _private.server_config_path()
    try:
        return _config_file.read(Path(path)) if path else None
    except ValueError:
        return None


def _is_well_formed(entry: Any) -> bool:
    return isinstance(entry, Mapping) and all(
        isinstance(entry.get(name) or {}, Mapping) for name in ("litellm_params", "model_info")
    )


def entries_of(written: Mapping[str, Any], config: Mapping[str, Any], pod: Pod) -> list[FileEntry]:
    """Returns the entries that LiteLLM loads. `config` is the `written` one with the values of its variables."""
    originals = dict(enumerate(written.get("model_list") or [], 1))
    loaded = {
        number: _with_id(one, originals.get(number))
        for number, one in enumerate(config.get("model_list") or [], 1)
        if _is_well_formed(one) and _is_for_this_environment(one)
    }

    parallel = _parallel.ParallelLimits(pod)
    parallel.load_file(loaded.values(), _config_file.section(config, "router_settings").get(_DEFAULT_PARALLEL))

    names: dict[str, str] = {}
    entries = []
    for number, deployment in loaded.items():
        litellm_id = deployment["model_info"]["id"]
        if litellm_id not in names:
            names[litellm_id] = _names.new_name(litellm_id, deployment, names, tuple)
        unset = tuple(_unset_variables(originals.get(number), deployment))
        entries.append(FileEntry(names[litellm_id], deployment, limits_of(deployment, parallel), number, unset))
    return entries


def _is_for_this_environment(deployment: Mapping[str, Any]) -> bool:
    environments = (deployment.get("model_info") or {}).get("supported_environments")
    return not isinstance(environments, list) or os.environ.get("LITELLM_ENVIRONMENT") in environments


def _with_id(deployment: Mapping[str, Any], written: Any) -> Mapping[str, Any]:
    """As in LiteLLM, the default id is a hash of the model's name and its parameters."""
    about = deployment.get("model_info") or {}

    # The written parameters tell entries apart even if the variables with their keys are not set.
    params = (written if isinstance(written, Mapping) else deployment).get("litellm_params")
    identity = repr((deployment.get("model_name"), params))
    litellm_id = about.get("id") or hashlib.sha256(identity.encode()).hexdigest()
    return {**deployment, "model_info": {**about, "id": str(litellm_id)}}


def _unset_variables(written: Any, deployment: Mapping[str, Any]) -> Iterator[Unset]:
    for keys, text in _config_file.texts(written):
        variable = _config_file.variable_of(text)
        if variable is None or not keys or not _has_no_value(deployment, keys):
            continue

        unset = Unset(tuple(map(str, keys)), variable)
        if unset.is_setting or (len(keys) <= 2 and keys[-1] in (*AMOUNTS, PARALLEL, "daily_reset_time")):
            yield unset


def _has_no_value(value: Any, keys: _config_file.Keys) -> bool:
    for key in keys:
        if not isinstance(value, Mapping) or key not in value:
            return False
        value = value[key]
    return value is None


def of_variables(entries: list[FileEntry], written: Mapping[str, Any], config: Mapping[str, Any], pod: Pod) -> list[Mistake]:
    """Returns a mistake for each limit or setting whose variable is not set."""
    mistakes = [_unset_mistake(entry, unset, written, pod) for entry in entries for unset in entry.unset]

    variable = _config_file.variable_of(_config_file.section(written, "router_settings").get(_DEFAULT_PARALLEL))
    if variable and _has_no_value(config, ("router_settings", _DEFAULT_PARALLEL)):
        why = f"the config has no `router_settings.{_DEFAULT_PARALLEL}`, because the variable {variable} is not set"
        mistakes.append(Mistake(_DEFAULT_PARALLEL, why, _advice(variable, written), loses_limit=pod.shares_parallel))
    return mistakes


def _unset_mistake(entry: FileEntry, unset: Unset, written: Mapping[str, Any], pod: Pod) -> Mistake:
    field = unset.path[-1]
    is_shared_limit = field in (*AMOUNTS, "limit_id") or (field == PARALLEL and (unset.is_setting or pod.shares_parallel))

    why = f"{entry} has no `{unset.field}`, because the variable {unset.variable} is not set"
    loses_limit = is_shared_limit and not _mistakes.has_limit(entry, field)
    return Mistake(entry.name, why, _advice(unset.variable, written), loses_limit)


def _advice(variable: str, written: Mapping[str, Any]) -> str:
    if variable in _config_file.section(written, "environment_variables"):
        return "set it in the pod's environment, because LiteLLM reads the field before `environment_variables`"
    return "set the variable, or remove the field"
