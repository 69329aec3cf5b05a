"""LiteLLM's headers with the remaining quota, which it computes from one pod's usage, lowered to what the fleet has left."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from ._caller_limits import Limits, kind_of
from ._callers import Payer
from ._declarations import limit_id
from ._quotum import Pod

__all__ = ["Headers"]

_UNITS = {"tpm": "tokens", "rpm": "requests", "itpm": "input_tokens", "otpm": "output_tokens"}


class _Header(NamedTuple):
    name: bytes
    unit: str
    # The positions, in the query, of the limits whose sum it reports.
    limits: list[int]


class Headers:
    """The limits of one request. Their usage is read only if the response has a header for them."""

    def __init__(self) -> None:
        self.pod: Pod | None = None
        self.callers: Limits = {}
        # Returns the declarations of the model that has served the request.
        self.deployments: Callable[[], list[Mapping[str, Any]]] = list

    async def corrected(self, headers: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
        headers = list(headers)
        amounts = {name: int(value) for name, value in headers if name.startswith(b"x-ratelimit-") and value.isdigit()}
        if self.pod is None or not amounts:
            return headers

        positions: dict[str, int] = {}
        ours = self._of_model(amounts, positions)
        payers = [payer for payers in self.callers.values() for payer in payers]
        ours += _of_callers(payers, amounts, len(positions))

        remaining = await self.pod.remaining(list(positions), json.dumps(payers)) if ours else []
        for name, unit, limits in ours if remaining else ():
            if all(unit in remaining[limit] for limit in limits):
                amounts[name] = min(amounts[name], sum(remaining[limit][unit] for limit in limits))
        return [(name, str(amounts[name]).encode() if name in amounts else value) for name, value in headers]

    def _of_model(self, amounts: Mapping[bytes, int], positions: dict[str, int]) -> list[_Header]:
        """Returns the headers that report the model's limits, and gives each of their deployments a position."""
        deployments, found = None, []
        for field, unit in _UNITS.items():
            name, limit = (f"x-ratelimit-{what}-{unit}".replace("_", "-").encode() for what in ("remaining", "limit"))
            if name not in amounts:
                continue
            deployments = self.deployments() if deployments is None else deployments
            limited = [one for one in deployments if field in one]
            # With another limit, the header is the provider's own.
            if limited and amounts.get(limit) == sum(one[field] for one in limited):
                ids = {limit_id(one): one["id"] for one in limited}.values()
                found.append(_Header(name, unit, [positions.setdefault(id, len(positions)) for id in ids]))
        return found


def _of_callers(payers: list[Payer], amounts: Mapping[bytes, int], first_position: int) -> list[_Header]:
    return [
        _Header(name, unit, [position])
        for position, payer in enumerate(payers, first_position)
        for unit in ("tokens", "requests")
        if (name := f"x-ratelimit-{kind_of(payer['each'])}-remaining-{unit}".encode()) in amounts
    ]
