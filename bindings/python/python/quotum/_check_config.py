"""`python -m quotum check-config`: checks LiteLLM's config file with the code that the callback runs at its start.

Invariant: it contacts nothing, needs no provider's key, and prints none.
"""

from __future__ import annotations

import datetime
import json
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

__all__ = ["Findings", "check"]

_VARIABLE = "os.environ/"
_SHORTEST_SECRET = 8
_QUOTED_TEXT = re.compile(r""" ['"].{3,}['"]""")
# LiteLLM converts such a text in litellm_params to a number.
_WHOLE_DECIMAL = re.compile(r"(\d+)\.0*")


@dataclass
class Findings:
    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    # The number of deployments that have a limit.
    limited: int = 0


def check(path: Path) -> Findings:
    """Raises ValueError if the file cannot be read, or if a variable of quotum is invalid."""
    config = _read_with_includes(path)
    references: dict[str, str] = {}
    for name, value in _mapping(config, "environment_variables").items():
        if (resolved := _resolve(value, references)) is not None:
            os.environ[str(name)] = str(resolved)
    config = _resolve(config, references)

    # These imports come late, because they read the variables. LiteLLM would also download its prices.
    os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"
    from . import _preset
    from ._quotum import Pod

    try:
        preset = Pod(preset=_preset.of_file(config)).preset
    except ValueError as error:
        raise ValueError(_without_secrets(str(error), references)) from None

    findings = Findings(warnings=_preset.warnings(config, preset))
    _check_deployments(config, findings)

    findings.problems = [_without_secrets(problem, references) for problem in findings.problems]
    findings.warnings = [_without_secrets(warning, references) for warning in findings.warnings]
    return findings


def _check_deployments(config: Mapping[str, Any], findings: Findings) -> None:
    from . import _declarations, _parallel
    from ._limits import declaration_of, limits_of
    from .litellm import handler

    deployments = _deployments(config)
    parallel = _parallel.ParallelLimits(handler.pod)
    parallel.load_file(deployments.values(), _mapping(config, "router_settings").get("default_max_parallel_requests"))

    settings = _mapping(config, "litellm_settings")
    priorities = {name: settings.get(name) for name in ("priority_reservation", "priority_reservation_settings")}
    classes = {"priorities": priorities} if handler.holds_callers else {}

    limited = {}
    for name, deployment in deployments.items():
        limits = limits_of(deployment, parallel)
        try:
            declaration = declaration_of(name, deployment, limits) | classes
            handler.pod.check_terms(json.dumps([declaration]))
        except (TypeError, ValueError) as error:
            findings.problems.append(str(error))
            continue
        if limits.is_limited() and not limits.is_paused():
            limited[name] = declaration

    problems = _declarations.problems_of(limited, {})
    findings.problems += dict.fromkeys(problems.values())
    findings.limited = len(limited)

    for name, declaration in limited.items():
        if name not in problems and (counting := _declarations.inferred_counting(declaration)):
            findings.warnings.append(f"At {name}, {counting}. If the limit is your own cap, set `provider: none`.")


def _deployments(config: Mapping[str, Any]) -> dict[str, Mapping[str, Any]]:
    """Returns the entries of `model_list`, each under a name by which its author can find it."""
    entries = config.get("model_list") or []
    if not isinstance(entries, list):
        raise ValueError("model_list must be a list")

    deployments: dict[str, Mapping[str, Any]] = {}
    for number, entry in enumerate(entries, 1):
        if not isinstance(entry, Mapping):
            raise ValueError(f"entry {number} of model_list must be a mapping")
        about = _mapping(entry, "model_info")
        name = str(about.get("id") or "")
        if not name or name in deployments:
            name = f"{entry.get('model_name')} (entry {number} of model_list)"

        params = {key: _as_number(value) for key, value in _mapping(entry, "litellm_params").items()}
        deployments[name] = {**entry, "litellm_params": params, "model_info": {**about, "id": name}}
    return deployments


def _as_number(value: Any) -> Any:
    decimal = _WHOLE_DECIMAL.fullmatch(value) if isinstance(value, str) else None
    return int(decimal[1]) if decimal else value


def _read_with_includes(root: Path) -> dict[str, Any]:
    """As in LiteLLM, an included file extends the lists of the earlier files, and replaces their other sections."""
    config: dict[str, Any] = {}
    paths = [root]
    for path in paths:
        sections = _read(path)
        names = sections.pop("include", None) or []
        if not isinstance(names, list):
            raise ValueError(f"{path}: include must be a list of files")

        for key, value in sections.items():
            is_extended = isinstance(value, list) and isinstance(config.get(key), list)
            config[key] = config[key] + value if is_extended else value

        for name in names:
            # A nested file may also be beside the main one.
            places = [path.parent / str(name), root.parent / str(name)]
            included = next(filter(Path.exists, places), places[0])
            if included.resolve() not in map(Path.resolve, paths):
                paths.append(included)
    return config


def _read(path: Path) -> dict[str, Any]:
    import yaml  # type: ignore[import-untyped]

    try:
        config = yaml.safe_load(path.read_bytes())
    except OSError as error:
        raise ValueError(f"cannot read {path}: {error.strerror}") from None
    except ValueError:
        raise ValueError(f"{path} has an impossible date or number. Put that value in quotes") from None
    except yaml.YAMLError as error:
        # The error quotes the file, which may have a key.
        problem = _QUOTED_TEXT.sub("", getattr(error, "problem", None) or type(error).__name__)
        mark = getattr(error, "problem_mark", None)
        place = f"{path}:{mark.line + 1}" if mark else str(path)
        raise ValueError(f"{place} is not valid YAML: {problem}") from None

    if not isinstance(config, dict):
        raise ValueError(f"{path} is not a config of LiteLLM, which has sections such as model_list")
    return config


def _mapping(parent: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    section = parent.get(name) or {}
    if not isinstance(section, Mapping):
        raise ValueError(f"{name} must be a mapping")
    return section


def _resolve(value: Any, references: dict[str, str]) -> Any:
    """Replaces each `os.environ/NAME` with that variable's value or None, and adds it to `references` under the value."""
    if isinstance(value, Mapping):
        return {key: _resolve(part, references) for key, part in value.items()}
    if isinstance(value, list):
        return [_resolve(part, references) for part in value]
    if isinstance(value, datetime.date):
        return value.isoformat()
    if not isinstance(value, str) or not value.startswith(_VARIABLE):
        return value

    resolved = os.environ.get(value.removeprefix(_VARIABLE))
    references[resolved or ""] = value
    return resolved


def _without_secrets(message: str, references: Mapping[str, str]) -> str:
    for value in sorted(references, key=len, reverse=True):
        if len(value) >= _SHORTEST_SECRET:
            message = message.replace(value, references[value]).replace(repr(value)[1:-1], references[value])
    return message
