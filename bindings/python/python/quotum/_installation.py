"""The handler's place in LiteLLM's config and in its lists of callbacks.

LiteLLM calls the hooks that reserve only for `litellm.callbacks`, and once for each time that a callback is listed there.
"""

from __future__ import annotations

import difflib
from collections.abc import Mapping
from typing import Any

import litellm

from . import _config_file

__all__ = ["ADVICE", "HANDLER", "install_once", "listed", "misplaced", "misspelt"]

HANDLER = "quotum.litellm.handler"
ADVICE = f'write `callbacks: ["{HANDLER}"]` under `litellm_settings`'

_PLACE = ("litellm_settings", "callbacks")
# LiteLLM's lists of callbacks that get only some of the events.
_PARTIAL_LISTS = ("success_callback", "failure_callback", "_async_success_callback", "_async_failure_callback")
# The similarity, from 0 to 1, from which a name counts as a misspelling of the handler's. It allows about two letters.
_SIMILAR = 0.9


def listed(config: Mapping[str, Any]) -> list[str]:
    """Returns the names in `litellm_settings.callbacks`, which may be a list or one text."""
    return [text for keys, text in _config_file.texts(config) if keys[:2] == _PLACE and len(keys) <= 3]


def misplaced(config: Mapping[str, Any]) -> str | None:
    """Describes the problem of a config that names the handler, but not in its place."""
    keys = next((keys for keys, text in _config_file.texts(config) if HANDLER in text), None)
    if keys is None or HANDLER in listed(config):
        return None

    place = ".".join(key for key in keys if isinstance(key, str))
    return f"{HANDLER} is named in `{place}` in a way that enforces no limit. Instead, {ADVICE}."


def misspelt(config: Mapping[str, Any]) -> list[str]:
    """Returns the names of callbacks that are meant to be the handler's."""
    texts = (text for keys, text in _config_file.texts(config) if any("callback" in str(key) for key in keys[:2]))
    return [text for text in texts if HANDLER not in text and _resembles_handler(text)]


def _resembles_handler(name: str) -> bool:
    return name.lower().partition(".")[0] == "quotum" or difflib.SequenceMatcher(None, name, HANDLER).ratio() >= _SIMILAR


def install_once(handler: object) -> None:
    """Makes a handler that is in any list of callbacks appear exactly once in `litellm.callbacks`.

    The config does not show every such case, because a module of the user's can export the handler under another name.
    """
    callbacks = litellm.callbacks
    count = callbacks.count(handler)

    # These are new lists, because requests may be iterating over the present one.
    if count > 1:
        first = callbacks.index(handler)
        litellm.callbacks = [one for index, one in enumerate(callbacks) if one is not handler or index == first]
    elif count == 0 and any(handler in getattr(litellm, name, ()) for name in _PARTIAL_LISTS):
        litellm.callbacks = [*callbacks, handler]
