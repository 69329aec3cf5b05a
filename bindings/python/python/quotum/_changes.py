"""Changes to the router's deployments while a call is queued. LiteLLM keeps the settings with which the call arrived."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from . import _private
from ._candidates import id_of
from ._denied import Denied

__all__ = ["Changes", "changed"]

# The parameters that say where a request goes and how it is authenticated. The last hook can still replace these.
_CONNECTION = re.compile(
    r"api_(key|base|version)|base_url|organization|extra_headers|tenant_id|client_(id|secret)|(aws|azure|vertex)_.*"
)
# The parameters that do not change what the provider receives.
_NOT_SENT = re.compile(r"[io]?tpm.*|rpm|[tr]pd|daily_reset_time|max_parallel_requests|weight|order|.*(cost|timeout|retries).*")


def changed(name: str) -> Denied:
    message = f'deployment "{name}" was changed or removed while the request was queued. Try again.'
    return Denied(message, deployment=name, reason="unreachable", retry_after=1.0)


class Changes:
    """Compares the deployments that one call has waited for with those that the router has now."""

    def __init__(self, router: Any, name_of: Callable[[Any], str]) -> None:
        self._router, self._name_of = router, name_of
        # The id and the parameters of each deployment, by name.
        self._before: dict[str, tuple[str, dict[str, Any]]] = {}

    def watch(self, ids: Iterable[Any]) -> None:
        for number in map(str, ids if self._router is not None else ()):
            if (listed := _private.deployment(self._router, number)) is not None:
                self._before.setdefault(self._name_of(listed), (str(id_of(listed)), dict(listed["litellm_params"])))

    def is_watching(self) -> bool:
        return bool(self._before)

    def is_watched(self, name: str) -> bool:
        return name in self._before

    def current(self, name: str) -> Any:
        """Returns a watched deployment as it is now, or None if the call can no longer be sent there."""
        # An id that LiteLLM has generated changes with the key.
        now = _private.deployment(self._router, self._before[name][0]) or next(
            (one for one in _private.deployments(self._router) if self._name_of(one) == name), None
        )
        if now is None or (now.get("model_info") or {}).get("blocked"):
            return None
        return now if all(map(_CONNECTION.fullmatch, self._differences(name, now))) else None

    def updated(self, name: str, kwargs: Mapping[str, Any]) -> dict[str, Any] | None:
        """Returns a call's arguments with the deployment's current address and credentials, or None if it has those."""
        if not self.is_watched(name):
            return None
        if (now := self.current(name)) is None:
            raise changed(name)
        new, old = self._differences(name, now), self._before[name][1]
        if all(kwargs.get(field) == value for field, value in new.items()):
            return None
        # A call may bring its own key or address. Neither may be combined with the deployment's new one.
        if any(kwargs.get(field) != old.get(field) for field in (*new, "api_key", "api_base")):
            raise changed(name)
        # The router's client has the old credentials.
        return {**kwargs, **new, **({"client": None} if "client" in kwargs else {})}

    def _differences(self, name: str, now: Mapping[str, Any]) -> dict[str, Any]:
        old, new = self._before[name][1], now["litellm_params"]
        fields = (field for field in {*old, *new} if old.get(field) != new.get(field))
        return {field: new.get(field) for field in fields if not _NOT_SENT.fullmatch(field)}
