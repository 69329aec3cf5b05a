"""What the hooks of one call share."""

from __future__ import annotations

import contextvars
from typing import Any

from . import _caller_limits, _calls, _free_calls, _payment, _private, _sizing, _stream_failures, _waiting
from ._denied import Denied
from ._deployments import Deployments
from ._settlement import Attempt

# A call's running attempt. If LiteLLM picks its deployment, how to size it there, and how many it picks from.
attempt: _calls.Variable[Attempt | None] = _calls.Variable(None)
asked: _calls.Variable[tuple[_sizing.Sizer, int] | None] = _calls.Variable(None)
# The caller's priority class, and its id within that class.
asker: contextvars.ContextVar[tuple[str | None, str | None]] = contextvars.ContextVar("quotum_asker", default=(None, None))
# Whether the request may wait if no deployment has room. That needs its router, which knows its fallbacks.
waits: contextvars.ContextVar[bool] = contextvars.ContextVar("quotum_waits", default=False)
journey: _calls.Variable[_waiting.Journey | None] = _calls.Variable(None)
# Whether the request runs a model, as opposed to reading a stored resource, for example.
takes_slot: _calls.Variable[bool] = _calls.Variable(True)
# The rejection of this request's first attempt, and its model.
rejected: _calls.Variable[tuple[Denied, str] | None] = _calls.Variable(None)
# What the request holds of its caller's limits, through all of its attempts.
paying: _calls.Variable[_payment.Payment | None] = _calls.Variable(None)

sent: _calls.Variable[_stream_failures.SentAttempt | None] = _calls.Variable(None)


def runs_model(call_type: Any) -> bool:
    """Older versions of LiteLLM give a deployment's hooks no type for some calls. That of the request then decides."""
    return takes_slot.get() if call_type is None else _free_calls.runs_model(call_type)


def held(payment: _payment.Payment | None) -> tuple[_caller_limits.Held, ...]:
    return () if payment is None else payment.held


def current_journey(deployments: Deployments) -> _waiting.Journey:
    """Returns the journey of the selected call. One that names its deployment may not have started it yet."""
    if (found := journey.get()) is None:
        journey.set(found := _waiting.Journey(deployments, _private.router(), {}, False))
    return found
