"""LiteLLM's config file as it is written, with its includes and its references to variables."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

__all__ = ["read", "section", "texts", "variable_of"]

_VARIABLE = "os.environ/"
_QUOTED_TEXT = re.compile(r""" ['"].{3,}['"]""")

# The keys and list positions that lead to a value.
Keys = tuple[Any, ...]


def read(root: Path) -> dict[str, Any]:
    """As in LiteLLM, an included file extends the lists of the earlier files, and replaces their other sections."""
    config: dict[str, Any] = {}
    paths = [root]
    for path in paths:
        sections = _read_one(path)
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


def _read_one(path: Path) -> dict[str, Any]:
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


def section(parent: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    found = parent.get(name) or {}
    if not isinstance(found, Mapping):
        raise ValueError(f"{name} must be a mapping")
    return found


def variable_of(value: Any) -> str | None:
    """Returns NAME for `os.environ/NAME`."""
    return value.removeprefix(_VARIABLE) if isinstance(value, str) and value.startswith(_VARIABLE) else None


def texts(value: Any, keys: Keys = ()) -> Iterator[tuple[Keys, str]]:
    """Yields every text inside a value, with its place."""
    if isinstance(value, str):
        yield keys, value
    elif isinstance(value, Mapping | list):
        for key, part in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from texts(part, (*keys, key))
