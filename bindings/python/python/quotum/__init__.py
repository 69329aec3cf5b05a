"""One token budget for a whole fleet of LLM proxy pods, without a store."""

import atexit as _atexit
from importlib.metadata import version as _version

from . import _quotum
from ._denied import Denied
from ._quotum import Caller, Callers, Limiter, Permit, Quota, Standing
from ._slot import Slot

__all__ = ["Caller", "Callers", "Denied", "Limiter", "Permit", "Quota", "Slot", "Standing"]

__version__ = _version("quotum")

# An interpreter that ends must not be called by a thread that goes on.
_atexit.register(_quotum.stop)
# Registered last, so that it runs first.
_atexit.register(_quotum.leave_all)
