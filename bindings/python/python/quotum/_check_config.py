"""`python -m quotum check-config`: checks LiteLLM's config file with the code that the callback runs at its start.

Invariant: it contacts nothing, needs no provider's key, and prints none.
"""

from __future__ import annotations

import datetime
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from . import _config_file, _preset
from ._quotum import Pod

if TYPE_CHECKING:
    from ._file_report import Findings

__all__ = ["check"]

_SHORTEST_SECRET = 8
# LiteLLM converts such a text in litellm_params to a number.
_WHOLE_DECIMAL = re.compile(r"(\d+)\.0*")


def check(path: Path, is_offline: bool) -> Findings:
    """Raises ValueError if the file cannot be read, or if a variable of quotum is invalid."""
    written = _config_file.read(path)

    # As in LiteLLM, the references do not see the file's own variables.
    references: dict[str, str] = {}
    config = _resolve(written, {} if is_offline else dict(os.environ), references)
    for name, value in _config_file.section(config, "environment_variables").items():
        if value is not None:
            os.environ[str(name)] = str(value)
    config["model_list"] = _converted_entries(config)

    # This import comes late, because LiteLLM reads the variables. It would also download its prices.
    os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"
    from ._file_report import FileReport

    try:
        pod = Pod(preset=_preset.of_file(config))
    except ValueError as error:
        raise ValueError(_without_secrets(str(error), references)) from None

    has_secret_manager = bool(_config_file.section(config, "general_settings").get("key_management_system"))
    findings = FileReport(path, written, config, pod, knows_variables=not is_offline and not has_secret_manager).findings()

    findings.problems = [_without_secrets(problem, references) for problem in findings.problems]
    findings.warnings = [_without_secrets(warning, references) for warning in findings.warnings]
    return findings


def _converted_entries(config: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Returns the entries of `model_list` with their numbers converted, as LiteLLM's router has them."""
    entries = config.get("model_list") or []
    if not isinstance(entries, list):
        raise ValueError("model_list must be a list")

    converted: list[Mapping[str, Any]] = []
    for number, entry in enumerate(entries, 1):
        if not isinstance(entry, Mapping):
            raise ValueError(f"entry {number} of model_list must be a mapping")
        params = {key: _as_number(value) for key, value in _config_file.section(entry, "litellm_params").items()}
        converted.append({**entry, "litellm_params": params, "model_info": _config_file.section(entry, "model_info")})
    return converted


def _as_number(value: Any) -> Any:
    decimal = _WHOLE_DECIMAL.fullmatch(value) if isinstance(value, str) else None
    return int(decimal[1]) if decimal else value


def _resolve(value: Any, variables: Mapping[str, str], references: dict[str, str]) -> Any:
    """Replaces each `os.environ/NAME` with that variable's value or None, and adds it to `references` under the value."""
    if isinstance(value, Mapping):
        return {key: _resolve(part, variables, references) for key, part in value.items()}
    if isinstance(value, list):
        return [_resolve(part, variables, references) for part in value]
    if isinstance(value, datetime.date):
        return value.isoformat()
    if (name := _config_file.variable_of(value)) is None:
        return value

    resolved = variables.get(name)
    references[resolved or ""] = value
    return resolved


def _without_secrets(message: str, references: Mapping[str, str]) -> str:
    for value in sorted(references, key=len, reverse=True):
        if len(value) >= _SHORTEST_SECRET:
            message = message.replace(value, references[value]).replace(repr(value)[1:-1], references[value])
    return message
