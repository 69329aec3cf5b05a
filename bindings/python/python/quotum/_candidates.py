"""The deployments that LiteLLM's other filters leave for a request (docs/decisions/0075).

The filters of other callbacks run before quotum's, because `LastFilter` keeps itself at the end of LiteLLM's list. The
router's own filters, such as tags, run later. Their result is found by a trial selection in which quotum removes nothing.
"""

from __future__ import annotations

import contextvars
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import litellm
from litellm.integrations.custom_logger import CustomLogger

from . import _private

__all__ = ["Call", "LastFilter", "allowed", "are_interchangeable", "id_of", "may_fall_back", "order_of"]

# The settings in which copies of one deployment differ. The choice among those is quotum's own.
_OWN_SETTINGS = {"id", "api_base", "api_key", "tpm", "rpm", "itpm", "otpm", "tpd", "rpd", "weight", "order", "quotum"}


@dataclass(frozen=True)
class Call:
    """The arguments of LiteLLM's deployment filter."""

    model: str
    deployments: list[Any]
    messages: list[Any] | None
    kwargs: dict[str, Any]
    # Whether the filters of all other callbacks have run.
    is_last: bool = True


@dataclass
class _Trial:
    # None stands for those that the filter is given.
    deployments: list[Any] | None
    has_reached_filter: bool = False


_trial: contextvars.ContextVar[_Trial | None] = contextvars.ContextVar("quotum_trial", default=None)


class LastFilter(CustomLogger):
    """A second callback that only runs the first one's deployment filter. The other hooks keep their configured order."""

    def __init__(self, owner: CustomLogger, choose: Callable[[Call], Awaitable[list[Any]]]) -> None:
        super().__init__()
        self._owner, self._choose = owner, choose

    def move_last(self) -> None:
        """Call this before each request, because LiteLLM adds callbacks while it runs."""
        callbacks = litellm.callbacks
        if self._owner in callbacks and callbacks[-1] is not self:
            # A new list, because other requests may be iterating over this one.
            litellm.callbacks = [*(other for other in callbacks if other is not self), self]

    async def in_owners_turn(self, model: str, deployments: list[Any], messages: Any, kwargs: dict[str, Any]) -> list[Any]:
        """Filters at the owner's position only if this callback is not registered, as without a proxy."""
        return deployments if self in litellm.callbacks else await self._filter(model, deployments, messages, kwargs)

    async def async_filter_deployments(
        self,
        model: str,
        healthy_deployments: list[Any],
        messages: list[Any] | None,
        request_kwargs: dict[str, Any] | None = None,
        parent_otel_span: Any = None,
    ) -> list[Any]:
        if self._owner not in litellm.callbacks:
            return healthy_deployments
        return await self._filter(model, healthy_deployments, messages, request_kwargs or {})

    async def _filter(self, model: str, deployments: list[Any], messages: Any, kwargs: dict[str, Any]) -> list[Any]:
        if (trial := _trial.get()) is not None:
            trial.has_reached_filter = True
            return deployments if trial.deployments is None else trial.deployments
        is_last = self._owner not in litellm.callbacks or litellm.callbacks[-1] in (self, self._owner)
        return await self._choose(Call(model, deployments, messages, kwargs, is_last))


def id_of(deployment: Mapping[str, Any]) -> Any:
    return (deployment.get("model_info") or {}).get("id")


def order_of(deployment: Mapping[str, Any]) -> float:
    places = (deployment.get("litellm_params") or {}, deployment.get("model_info") or {})
    order = next((place["order"] for place in places if place.get("order") is not None), None)
    return math.inf if order is None else float(order)


def are_interchangeable(deployments: Sequence[Mapping[str, Any]]) -> bool:
    """Whether deployments have the same settings, so that no filter of the router can tell them apart."""
    blanks = dict.fromkeys(_OWN_SETTINGS)
    for place in ("litellm_params", "model_info"):
        settings = [{**(deployment.get(place) or {}), **blanks} for deployment in deployments]
        if settings.count(settings[0]) < len(settings):
            return False
    return True


async def allowed(router: Any, call: Call, is_interchangeable: bool) -> list[Any] | None:
    """Returns the deployments that LiteLLM would accept for a call, or None if its router cannot be asked."""
    if len(call.deployments) == 1:
        return call.deployments
    left = call.deployments
    if not call.is_last or _private.filters_later(router, call.kwargs) or not is_interchangeable:
        target = _private.steering(call.kwargs).order
        # A selection returns only its lowest `order`, but a full deployment passes requests on to the next.
        later = sorted({order_of(one) for one in call.deployments} - {math.inf})[1:] if target is None else []
        selections = [await _select(router, call, order) for order in [target, *map(int, later)]]
        if selections[0] is None:
            return None
        ids = {id_of(one) for selected in selections for one in selected or ()}
        left = [one for one in left if id_of(one) in ids]
    preferred = await _private.preferred_id(call.model, call.deployments, call.messages, call.kwargs)
    if preferred is None:
        return left
    return [one for one in left if id_of(one) == preferred and order_of(one) == min(map(order_of, left))] or left


async def may_fall_back(router: Any, call: Call, model: str, deployment: Any) -> bool:
    """Whether LiteLLM would send a call to this deployment of a fallback. It may be in cooldown, or closed to the caller."""
    if not await _private.allows_fallback(router, model, call.kwargs):
        return False
    if id_of(deployment) == model != deployment.get("model_name"):
        return True  # No filter runs for a deployment that is named by its id.
    order = order_of(deployment)
    there = Call(model, [], call.messages, _private.at_fallback(call.kwargs, model))
    return id_of(deployment) in map(id_of, await _select(router, there, None if order == math.inf else int(order)) or ())


async def _select(router: Any, call: Call, order: float | None) -> list[Any] | None:
    trial = _Trial(call.deployments or None)
    token = _trial.set(trial)
    try:
        selected = await _private.healthy_deployments(router, call.model, call.messages, call.kwargs, order)
    except Exception:
        # If this came from a filter that leaves nothing, the real selection raises it too.
        selected = []
    finally:
        _trial.reset(token)
    return selected if trial.has_reached_filter else None
