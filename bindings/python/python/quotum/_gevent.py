"""Native waits under gevent, where a blocked thread stops all of its greenlets."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable
from typing import TypeVar

__all__ = ["cooperatively"]

_Result = TypeVar("_Result")

# Threads start on demand. gevent's own pool has ten, and also resolves host names for the requests that are waited for.
_MAX_THREADS = 1_000


def cooperatively(wait: Callable[[], _Result]) -> _Result:
    """Calls `wait`, on a real thread if gevent has patched this process."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not monkey.is_module_patched("socket"):
        return wait()
    hub = sys.modules["gevent"].get_hub()
    if not hasattr(hub, "quotum_threads"):
        hub.quotum_threads = importlib.import_module("gevent.threadpool").ThreadPool(_MAX_THREADS, hub=hub)

    def caught() -> _Result | Exception:
        # The pool would print the traceback of every rejection.
        try:
            return wait()
        except Exception as error:
            return error

    result: _Result | Exception = hub.quotum_threads.apply(caught)
    if isinstance(result, Exception):
        raise result
    return result
