"""The callback's counts of requests, tokens and upstream responses, which become the metrics of quotum's proxy.

Invariant: a label names a model or a deployment of the config, and never one that only a client has written.
"""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, MutableMapping
from typing import Any

from . import _caller_limits, _settlement, _unreserved
from ._quotum import Pod

__all__ = ["ClientRequest", "Reporter"]

# The status of a request whose client disconnected before the response, as in nginx.
_CLIENT_LEFT = 499
# Fields of LiteLLM's log entry: whether the latest attempt was `sent` or has `failed`, and the id of the counted response.
_STATE = "quotum_state"
_COUNTED = "quotum_counted"


class ClientRequest:
    """An HTTP request to the proxy. It is counted only if it has passed authentication and asks for a model."""

    def __init__(self) -> None:
        self._arrived = time.monotonic()
        self.pod: Pod | None = None
        self.model = ""
        self.deployment = ""
        self.team: str | None = None
        self.status = _CLIENT_LEFT

    def end(self) -> None:
        if self.pod is None:
            return

        seconds = time.monotonic() - self._arrived if self.deployment else None
        labels = {"model": self.model, "deployment": self.deployment, "team": self.team}
        self.pod.report(json.dumps({**labels, "event": "ended", "status": self.status, "seconds": seconds}))


class Reporter:
    def __init__(self, pod: Pod) -> None:
        self._pod = pod
        # The model of each deployment, by the deployment's name.
        self.models: dict[str, str] = {}
        # The deployments with a limit of 0 or an invalid setting. Only a dry run sends them requests.
        self.blocked: set[str] = set()

    def arrived(self, request: ClientRequest, auth: Any, model: Any) -> None:
        if request.pod is not None or not model:
            return

        request.pod = self._pod
        request.model = model if model in self.models.values() else ""
        request.team = _team(getattr(auth, "team_alias", None), getattr(auth, "team_id", None))

    def routed(self, request: ClientRequest, deployment: str) -> None:
        if deployment in self.models:
            request.model = self.models[deployment]
            request.deployment = deployment

    def sent(self, deployment: str, entry: MutableMapping[str, Any]) -> None:
        entry[_STATE] = "sent"
        if deployment in self.blocked:
            self._report(deployment, {"event": "blocked"})

    def served(self, deployment: str, event: MutableMapping[str, Any], tokens: _unreserved.Tokens | None) -> None:
        """Counts a success event, unless it repeats earlier usage. LiteLLM logs some calls twice, and some failures too."""
        logged = event.get("standard_logging_object") or {}
        response_id = str(logged.get("id"))
        if event.get(_COUNTED) == response_id or event.get(_STATE) == "failed" or not _unreserved.has_run_model(event):
            return
        event[_COUNTED] = response_id

        prompt, cached, completion, _ = tokens or (0, 0, 0, 0)
        metadata = logged.get("metadata") or {}
        team = _team(metadata.get("user_api_key_team_alias"), metadata.get("user_api_key_team_id"))
        usage = {"input": prompt, "cached_input": cached, "output": completion, "usd": logged.get("response_cost")}
        self._report(deployment, {"event": "served", "team": team, **usage})

    def failed(self, deployment: str, entry: Mapping[str, Any], error: BaseException | None) -> None:
        """Counts an attempt's error, if the attempt was sent. A translated call reports its error twice."""
        if not isinstance(entry, MutableMapping) or entry.get(_STATE) != "sent":
            return
        if error is None or _caller_limits.is_hang_up(error):
            return
        entry[_STATE] = "failed"

        written = getattr(error, "status_code", None)
        status = written if isinstance(written, int) and 100 <= written < 600 else 500
        is_unreachable = _settlement.outcome(error) == "unsent"
        self._report(deployment, {"event": "failed", "status": None if is_unreachable else status})

    def _report(self, deployment: str, fields: Mapping[str, Any]) -> None:
        if deployment in self.models:
            self._pod.report(json.dumps({"model": self.models[deployment], "deployment": deployment, **fields}))


def _team(alias: Any, team_id: Any) -> str | None:
    name = alias or team_id
    return str(name) if name else None
