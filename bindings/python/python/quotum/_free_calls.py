"""The calls that run no model, such as counting tokens and polling a response. They cost a deployment nothing.

Invariant: only the server's route and LiteLLM's call type decide that, and never anything that a client sends.
"""

from __future__ import annotations

import contextvars
from collections.abc import Mapping
from typing import Any

from . import _parallel

__all__ = ["COUNTING_HANDLERS", "is_counting", "runs_model", "scope"]

# The handlers that ask LiteLLM's router for a deployment only to learn its tokenizer. No other hook sees their requests.
COUNTING_HANDLERS = {"count_tokens", "google_count_tokens", "responses_input_tokens", "token_counter"}

# The ASGI scope of the current request. Routing adds the handler to it.
scope: contextvars.ContextVar[Mapping[str, Any] | None] = contextvars.ContextVar("quotum_scope", default=None)


def is_counting() -> bool:
    """Whether the current request only counts tokens. A model call inside it still reserves when it is sent."""
    handler = (scope.get() or {}).get("endpoint")
    return getattr(handler, "__name__", None) in COUNTING_HANDLERS


def runs_model(call_type: Any) -> bool:
    return _parallel.takes_slot(str(getattr(call_type, "value", call_type)))
