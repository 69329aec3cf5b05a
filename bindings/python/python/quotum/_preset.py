"""Reads `preset` from LiteLLM's config file, in the same places as `quotum serve`. `QUOTUM_PRESET` overrides it."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

__all__ = ["of_file", "warnings"]

_FIELDS = ("preset", "quotum.preset")
# Other sections in which users may expect the setting to work.
_OTHER_SECTIONS = ("litellm_settings", "general_settings", "router_settings")


def of_file(config: Mapping[str, Any]) -> str | None:
    """Returns the file's preset, unless the variable is set. Raises ValueError if the file sets it twice."""
    presets = [preset for field, preset in _written(config).items() if field in _FIELDS]
    if len(presets) > 1:
        raise ValueError("quotum.preset is also set at the top level of LiteLLM's config. Remove one of the two")

    return presets[0] if presets and not os.environ.get("QUOTUM_PRESET") else None


def warnings(config: Mapping[str, Any], running: str) -> list[str]:
    """Returns a warning for each `preset` in the file that differs from the one in effect."""
    return [
        f"`{field}: {preset}` in LiteLLM's config has no effect on quotum's callback, which runs with {running}. "
        + _advice(field, preset)
        for field, preset in _written(config).items()
        if preset != running
    ]


def _advice(field: str, preset: str) -> str:
    if os.environ.get("QUOTUM_PRESET"):
        return "The variable QUOTUM_PRESET overrides it. Remove one of the two."
    if field not in _FIELDS:
        return "Move it to the top level."
    return f"The callback was imported before the file was read, so set the variable QUOTUM_PRESET={preset}."


def _written(config: Mapping[str, Any]) -> dict[str, str]:
    """Returns each preset in the file, under the path of its field."""
    written = {"preset": config.get("preset")}
    for name in ("quotum", *_OTHER_SECTIONS):
        if isinstance(section := config.get(name), Mapping):
            written[f"{name}.preset"] = section.get("preset")
    return {field: str(preset) for field, preset in written.items() if preset is not None}
