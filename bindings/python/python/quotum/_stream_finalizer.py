"""Workaround for a segmentation fault that LiteLLM's streams cause in Python 3.10 and 3.11.

These versions can collect garbage inside `ContextVar.set`, and use freed memory if a finalizer then sets a context variable
(https://github.com/python/cpython/issues/148891). A stream's finalizer sets two, to restore the ids in LiteLLM's log lines.
Each variable that the callback sets is one more occasion for that crash.
"""

from __future__ import annotations

import functools
import sys
from typing import Any

import litellm

__all__ = ["skip_unused_restore"]


@functools.cache
def skip_unused_restore() -> None:
    """Makes the finalizer restore the ids only with `request_correlation_in_logs`. Without that setting, LiteLLM sets none."""
    stream: Any = getattr(litellm, "CustomStreamWrapper", None)
    original = getattr(stream, "_restore_consumer_correlation_context", None)
    if sys.version_info >= (3, 12) or original is None:
        return

    def restore(self: object, *arguments: object, **options: object) -> None:
        # Only the finalizer passes `guarded`.
        if not options.get("guarded") or getattr(litellm, "request_correlation_in_logs", True):
            original(self, *arguments, **options)

    stream._restore_consumer_correlation_context = restore
