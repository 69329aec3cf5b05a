"""The `max_parallel_requests` of LiteLLM's deployments, and LiteLLM's own count of it in each process."""

from __future__ import annotations

import functools
import json
import logging
import sys
from collections.abc import Iterable, Mapping
from typing import Any

from . import _notices, _private
from ._quotum import Pod

__all__ = ["ParallelLimits", "takes_slot"]

_log = logging.getLogger("quotum")

_FIELD = "max_parallel_requests"

# The words in LiteLLM's call types for requests that run no model, such as `aget_responses` and `afile_content`.
_EXEMPT = {"get", "list", "retrieve", "delete", "cancel", "status", "count"}
_EXEMPT_CALLS = {"afile_content", "avideo_content", "avector_store_file_content"}


@functools.lru_cache(maxsize=256)
def takes_slot(call_type: str) -> bool:
    """Whether a call needs a slot. Counting tokens and reading, cancelling or deleting a stored resource do not."""
    words = {*call_type.split("_"), *call_type.removeprefix("a").split("_")}
    return call_type not in _EXEMPT_CALLS and _EXEMPT.isdisjoint(words)


class ParallelLimits:
    """Finds the fleet-wide limit of each deployment."""

    def __init__(self, pod: Pod) -> None:
        self._is_fleet = pod.shares_parallel
        self._is_dry_run = pod.is_dry_run
        self._choose = functools.lru_cache(maxsize=1_024)(pod.parallel_limit)
        self._default: Any = None
        # The limit under each `limit_id`, which also applies to the deployments that do not repeat it.
        self._shared: dict[str, int] = {}
        self._has_advised = False
        # LiteLLM's counters whose limit is turned off.
        self._lifted: set[Any] = set()

    def refresh(self) -> bool:
        """Reads the router's default again, if it applies to the fleet. Returns whether it has changed."""
        before = self._default
        if self._is_fleet:
            self._read_default()
        return bool(self._default != before)

    def _read_default(self) -> None:
        router = _private.router()
        self._default = _private.default_parallel(router) if router is not None else None

    def load(self, deployments: Iterable[Mapping[str, Any]]) -> None:
        """Takes in all deployments, and logs once if a value of LiteLLM's is not shared between pods."""
        self._read_default()
        self.load_file(deployments, self._default)

        # Restore LiteLLM's own limits, which a changed deployment may need. The next request lifts those that it does not need.
        while self._lifted:
            vars(self._lifted.pop()).pop("acquire", None)

    def load_file(self, deployments: Iterable[Mapping[str, Any]], default: Any) -> None:
        """Like `load`, with the router's default as it is written."""
        self._default = default
        self._shared = {}
        for deployment in deployments:
            limit, advice = self._own(deployment)
            if isinstance(limit, int):
                self._shared[_limit_id(deployment)] = limit
            if advice is not None and not self._has_advised:
                self._has_advised = True
                _log.warning("%s", advice)

    def of(self, deployment: Mapping[str, Any]) -> int | str | None:
        """Returns a deployment's limit, or a description of the problem if its setting is invalid."""
        limit = self._own(deployment)[0]
        return self._shared.get(_limit_id(deployment)) if limit is None and self._shared else limit

    def _own(self, deployment: Mapping[str, Any]) -> tuple[int | str | None, str | None]:
        values = [_terms(deployment).get(_FIELD), (deployment.get("litellm_params") or {}).get(_FIELD), self._default]
        if values == [None] * 3:
            return None, None
        applied = next((it for it in (values if self._is_fleet else values[:1]) if it is not None), None)
        if _notices.is_out_of_range(applied, Pod.MAX_PARALLEL_REQUESTS):
            _notices.no_limit(f"The {_FIELD} of the model {deployment.get('model_name')!r}", applied, Pod.MAX_PARALLEL_REQUESTS)
            return None, None
        try:
            return self._choose(json.dumps(values, default=str))
        except ValueError as error:
            return str(error), None

    def lift_own_count(self, deployment: Mapping[str, Any]) -> None:
        """Turns off LiteLLM's limit for this process, if the fleet-wide limit replaces it.

        LiteLLM frees its slot a moment after quotum does. It would reject the next request, and start a cooldown.
        """
        limit = self.of(deployment)
        is_observed = self._is_dry_run or _terms(deployment).get("mode") == "observe"
        if not isinstance(limit, int) or is_observed or (router := _private.router()) is None:
            return
        counter = _private.parallel_counter(router, deployment)
        own = getattr(counter, _FIELD, None)
        written = ((deployment.get("litellm_params") or {}).get(_FIELD), self._default)
        if isinstance(own, int) and (own >= limit or (self._is_fleet and own in written)):
            counter.max_parallel_requests = sys.maxsize
            counter.acquire = functools.partial(_acquire_without_limit, counter)
            self._lifted.add(counter)


def _acquire_without_limit(counter: Any) -> None:
    """Counts a request. From 1.116 on, LiteLLM writes the configured limit back into its counter just before this."""
    counter.max_parallel_requests = sys.maxsize
    type(counter).acquire(counter)


def _terms(deployment: Mapping[str, Any]) -> Mapping[str, Any]:
    terms = (deployment.get("model_info") or {}).get("quotum")
    return terms if isinstance(terms, Mapping) else {}


def _limit_id(deployment: Mapping[str, Any]) -> str:
    return str(_terms(deployment).get("limit_id") or (deployment.get("model_info") or {}).get("id"))
