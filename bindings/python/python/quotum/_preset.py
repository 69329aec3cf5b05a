"""Finds a `preset` in LiteLLM's config file. The callback does not apply it, because it takes its settings from variables."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

__all__ = ["warnings"]

# The sections in which users may expect the setting to work.
_SECTIONS = ("quotum", "litellm_settings", "general_settings", "router_settings")


def warnings(config: Mapping[str, Any], running: str | None) -> list[str]:
    """Returns a warning for each `preset` in the file that differs from the one in effect."""
    written = {"preset": config.get("preset")}
    for name in _SECTIONS:
        if isinstance(section := config.get(name), Mapping):
            written[f"{name}.preset"] = section.get("preset")

    actual = f"runs with the preset {running}" if running else "runs without a preset"
    return [
        f"`{field}: {preset}` in LiteLLM's config has no effect on quotum's callback, which {actual}. "
        f"Set the variable QUOTUM_PRESET={preset} instead."
        for field, preset in written.items()
        if preset is not None and preset != running
    ]
