"""The callback's state for each model call (docs/decisions/0082).

A cache, a guardrail or a router can call a model in the middle of a request, in the request's task or in one that
inherits its context. So each hook first selects its call by LiteLLM's ids, and a `Variable` has one value for each call.
"""

from __future__ import annotations

import asyncio
import contextvars
import weakref
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, Generic, NamedTuple, TypeVar

__all__ = [
    "Variable",
    "end",
    "for_routing",
    "for_sending",
    "has_further_rounds",
    "is_request",
    "note_written",
    "select",
    "select_request",
    "start_request",
]

_Value = TypeVar("_Value")

# A stream's end is not seen here, so a task remembers only this many of its outermost calls, and as many of its latest.
_KEPT = 16


@dataclass
class _Send:
    """One request to a deployment. It is mutable, because LiteLLM may write it from a thread with a copy of the context."""

    deployment: Any
    is_written: bool = False
    has_further_rounds: bool = False


class _Call(NamedTuple):
    # LiteLLM's call ids. A call that does not come from the proxy gets its id only after routing.
    ids: tuple[Any, ...] = ()
    # Until then, its trace id and its task identify it.
    routing: tuple[Any, Any] | None = None
    # Whether it is the call that a client of the proxy asked for.
    is_request: bool = False
    send: _Send | None = None
    values: Mapping[object, Any] = MappingProxyType({})
    # If it is a further round of another call, the values of that call.
    first_round: Mapping[object, Any] = MappingProxyType({})


# The selected call is the last.
_calls: contextvars.ContextVar[tuple[_Call, ...]] = contextvars.ContextVar("quotum_calls", default=())
_NONE = _Call()


class Variable(Generic[_Value]):
    """A context variable with a separate value for each call."""

    def __init__(self, default: _Value) -> None:
        self._default = default

    def of_first_round(self) -> _Value:
        """Returns the value in the call that the selected one is a further round of."""
        return _selected().first_round.get(self, self._default)

    def get(self) -> _Value:
        return _selected().values.get(self, self._default)

    def set(self, value: _Value) -> None:
        if value is not self.get():
            _update(values={**_selected().values, self: value})


def _selected() -> _Call:
    calls = _calls.get()
    return calls[-1] if calls else _NONE


def _update(**changes: Any) -> None:
    _calls.set((*_calls.get()[:-1], _selected()._replace(**changes)))


def _add(call: _Call) -> None:
    calls = _calls.get()
    _calls.set((*calls[:_KEPT], *calls[_KEPT:][-_KEPT:], call))


def _find(matches: Callable[[_Call], bool]) -> bool:
    """Selects the latest call that matches. Returns whether there is one."""
    calls = _calls.get()
    for index in reversed(range(len(calls))):
        if matches(calls[index]):
            _calls.set((*calls[:index], *calls[index + 1 :], calls[index]))
            return True
    return False


def _ids(kwargs: Mapping[str, Any]) -> tuple[Any, ...]:
    return (kwargs["litellm_call_id"],) if kwargs.get("litellm_call_id") else ()


def _find_known(kwargs: Mapping[str, Any]) -> bool:
    call_id = kwargs.get("litellm_call_id")
    if not call_id and not kwargs.get("litellm_trace_id"):
        return True  # It cannot be distinguished from the selected call.
    # A few routes give their request no id. Its calls cannot be told apart, and must not escape the caller's limits.
    return _find(lambda call: call_id in call.ids or (call.is_request and not call.ids))


def _routing(kwargs: Mapping[str, Any]) -> tuple[Any, Any]:
    task = asyncio.current_task()
    return kwargs.get("litellm_trace_id"), task and weakref.ref(task)


def is_request() -> bool:
    return _selected().is_request


def has_further_rounds() -> bool:
    """Whether another round has been sent inside the selected call. Its response may then be that round's."""
    send = _selected().send
    return send is not None and send.has_further_rounds


def start_request(data: Mapping[str, Any]) -> None:
    _add(_Call(_ids(data), is_request=True))


def select_request() -> None:
    _find(lambda call: call.is_request)


def select(kwargs: Mapping[str, Any]) -> None:
    """Selects the call that a hook's arguments belong to."""
    if not _find_known(kwargs):
        _add(_Call(_ids(kwargs)))


def for_routing(kwargs: Mapping[str, Any]) -> None:
    """Selects the call for which the router is choosing a deployment."""
    routing = _routing(kwargs)
    if not _find_known(kwargs) and not _find(lambda call: call.routing == routing):
        _add(_Call(_ids(kwargs), routing))
    if _selected().send is not None:
        _update(send=None)


def for_sending(kwargs: Mapping[str, Any], deployment: Any) -> None:
    """Selects the call that is about to be sent to a deployment.

    When LiteLLM translates between APIs, it announces one request twice before it writes it. An announcement after that
    is a further round of an agent loop, which is a call of its own even if it has the same id.
    """

    def is_routed(call: _Call) -> bool:
        return deployment is not None and call.routing is not None and call.routing[0] == kwargs.get("litellm_trace_id")

    if not _find_known(kwargs):
        if _find(is_routed) or (deployment is not None and _selected().send == _Send(deployment)):
            _update(ids=(*_selected().ids, *_ids(kwargs)))
        else:
            _add(_Call(_ids(kwargs)))
    send = _selected().send
    if send is not None and send.is_written:
        send.has_further_rounds = True
        earlier = _selected()
        _add(_Call(_ids(kwargs), send=_Send(deployment), first_round=earlier.first_round or earlier.values))
    elif send is None:
        _update(send=_Send(deployment), routing=None)


def note_written(kwargs: Mapping[str, Any]) -> bool:
    """Selects the call whose request LiteLLM is writing. Returns False if no hook has seen that call."""
    is_known = _find_known(kwargs)
    if is_known and (send := _selected().send) is not None:
        send.is_written = True
    return is_known


def end(has_failed: bool) -> None:
    """Forgets the selected call after its response. A client's request stays, for its retries and the proxy's hooks."""
    if not is_request():
        _calls.set(_calls.get()[:-1])
    elif has_failed:
        _update(send=None)
