"""What follows from a list of deployments, computed once for all requests that get an equal list."""

from __future__ import annotations

import functools
import math
import random
from collections.abc import Mapping, Sequence
from typing import Any

from . import _private
from ._candidates import are_interchangeable, id_of, order_of

__all__ = ["DeploymentList"]


class DeploymentList:
    """Its lists are in the order of the deployments."""

    def __init__(self, deployments: Sequence[Any], names: list[str], limited: list[str], has_slots: bool) -> None:
        # LiteLLM may change a deployment in place.
        self._deployments: list[Any] = _copy(list(deployments))
        self.names = names
        # The names of those that have limits.
        self.limited = limited
        self.has_slots = has_slots
        self.ids = [id_of(one) for one in deployments]

    def describes(self, deployments: Sequence[Any]) -> bool:
        return self._deployments == list(deployments)

    @functools.cached_property
    def is_interchangeable(self) -> bool:
        return are_interchangeable(self._deployments)

    @functools.cached_property
    def _orders(self) -> list[float]:
        return [order_of(one) for one in self._deployments]

    @functools.cached_property
    def _weights(self) -> list[list[Any]]:
        """The weights of the deployments by each setting that can give them, in LiteLLM's order."""
        places = [one.get("litellm_params") or {} for one in self._deployments]
        return [[place.get(metric) or 0 for place in places] for metric in ("weight", "rpm", "tpm")]

    def levels(self, kwargs: Mapping[str, Any]) -> list[list[int]]:
        """Returns the deployments' positions in the order in which they are asked: by `order`, and shuffled by weight."""
        steering = _private.steering(kwargs)
        left = [position for position, id in enumerate(self.ids) if id not in steering.excluded]
        left = [position for position in left if self.ids[position] not in steering.failed] or left
        if steering.order is not None:
            left = [position for position in left if self._orders[position] == float(steering.order)]

        by_order: dict[float, list[int]] = {}
        for position in left:
            by_order.setdefault(self._orders[position], []).append(position)
        return [self._shuffled(level, steering.weights) for _, level in sorted(by_order.items())]

    def _shuffled(self, level: list[int], own_weights: Mapping[str, Mapping[str, float]]) -> list[int]:
        """Returns positions in the order in which LiteLLM's `simple-shuffle` would draw them one after another."""
        if len(level) < 2:
            return level

        own = own_weights.get(self._deployments[level[0]].get("model_name")) or {}
        weights = [own.get(self.ids[position]) or 0 for position in level] if own else []
        for of_all in self._weights:
            if not any(weights):
                weights = [of_all[position] for position in level]

        # Each draws when its turn comes, the heavier the sooner. So the first is drawn by weight, and so is the first of
        # those that are left. What weighs nothing comes last.
        turns = [(random.expovariate(weight), 0.0) if weight > 0 else (math.inf, random.random()) for weight in weights]
        return [level[number] for number in sorted(range(len(level)), key=turns.__getitem__)]


def _copy(value: Any) -> Any:
    """Copies dictionaries and lists. Other objects, such as a client, are compared as they are."""
    if isinstance(value, dict):
        return {name: _copy(item) for name, item in value.items()}
    return [_copy(item) for item in value] if isinstance(value, list) else value
