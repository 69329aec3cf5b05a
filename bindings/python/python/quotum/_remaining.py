"""LiteLLM's headers with the remaining quota, which it computes from one pod's usage, lowered to what the fleet has left."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from typing import Any

from ._caller_limits import Limits, kind_of
from ._declarations import limit_id
from ._quotum import Pod, Standing

__all__ = ["Headers"]

_UNITS = {"tpm": "tokens", "rpm": "requests", "itpm": "input_tokens", "otpm": "output_tokens"}

# A header's name, its unit, and the limits whose sum it reports.
_Query = tuple[bytes, str, list[Awaitable[list[Standing]]]]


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
        # All queries are sent before the first reply is awaited.
        for name, unit, replies in [*self._of_callers(self.pod, amounts), *self._of_model(self.pod, amounts)]:
            left = [[int(one.remaining) for one in await reply if one.quota.unit == unit] for reply in replies]
            if all(left):
                amounts[name] = min(amounts[name], sum(map(min, left)))
        return [(name, str(amounts[name]).encode() if name in amounts else value) for name, value in headers]

    def _of_callers(self, pod: Pod, amounts: Mapping[bytes, int]) -> Iterator[_Query]:
        for payer in (payer for payers in self.callers.values() for payer in payers):
            reply = None
            for unit in ("tokens", "requests"):
                if (name := f"x-ratelimit-{kind_of(payer['each'])}-remaining-{unit}".encode()) in amounts:
                    reply = reply or pod.caller_standings(json.dumps(payer))
                    yield name, unit, [reply]

    def _of_model(self, pod: Pod, amounts: Mapping[bytes, int]) -> Iterator[_Query]:
        deployments, replies = None, dict[str, Awaitable[list[Standing]]]()
        for field, unit in _UNITS.items():
            name, limit = (f"x-ratelimit-{what}-{unit}".replace("_", "-").encode() for what in ("remaining", "limit"))
            if name not in amounts:
                continue
            deployments = self.deployments() if deployments is None else deployments
            limited = [one for one in deployments if field in one]
            # With another limit, the header is the provider's own.
            if limited and amounts.get(limit) == sum(one[field] for one in limited):
                ids = {limit_id(one): one["id"] for one in limited}.values()
                replies |= {id: pod.standings(id) for id in ids if id not in replies}
                yield name, unit, [replies[id] for id in ids]
