"""The pod's metrics on LiteLLM's own endpoint."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Any

from ._quotum import Pod

__all__ = ["Metrics", "register"]

_log = logging.getLogger("quotum")


class Metrics:
    """The pod's metrics among LiteLLM's, as prometheus_client collects them."""

    def __init__(self, pod: Pod) -> None:
        self.pod = pod

    def describe(self) -> Iterable[Any]:
        # Nothing is asked of a pod that has not started.
        return ()

    def collect(self) -> Iterable[Any]:
        from prometheus_client.openmetrics.parser import text_string_to_metric_families

        if self.pod.seat == "standing":
            return []
        try:
            return list(text_string_to_metric_families(self.pod.metrics()))
        except Exception as error:
            # LiteLLM's own metrics must not fail for ours.
            _log.warning("Cannot collect quotum's metrics: %s", error)
            return []


def register(pod: Pod, replaced: Metrics | None) -> Metrics | None:
    """Adds the quotum_* series to LiteLLM's endpoint, where prometheus_client is installed."""
    try:
        from prometheus_client import REGISTRY
    except ImportError:
        return None
    if replaced is not None:
        REGISTRY.unregister(replaced)
    REGISTRY.register(metrics := Metrics(pod))
    return metrics
