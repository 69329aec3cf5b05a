"""The headers that describe a rejection to a client."""

from __future__ import annotations

import math
from urllib.parse import quote

from . import _caller_limits
from ._denied import Denied

__all__ = ["caller_limit", "headers_of"]

_PRINTABLE = "".join(map(chr, range(32, 127)))
# Some SDKs sleep for any `retry-after`. Beyond this many seconds, a header forbids the retry.
_LONGEST_SLEEP = 600


def caller_limit(denied: Denied) -> tuple[str, str] | None:
    """Returns LiteLLM's names for the kind and the unit of the caller's limit that has rejected a request."""
    kind = _caller_limits.kind_of(denied.deployment.removeprefix("each ")) if denied.deployment.startswith("each ") else None
    return (kind, "max_parallel_requests" if denied.unit == "parallel_requests" else denied.unit) if kind else None


def headers_of(denied: Denied) -> dict[str, str]:
    headers = {"x-quotum-refused-by": "quotum", "x-quotum-reason": denied.reason}
    if denied.unit == "parallel_requests":
        scope = "each=key" if denied.deployment == "each key" else f"deployment={denied.deployment}"
        headers["x-quotum-limit"] = f"{denied.limit};{scope}"
    elif denied.limit:
        headers["x-quotum-limit"] = f"{denied.deployment}: {denied.limit}"
    if limit := caller_limit(denied):
        headers["rate_limited_by"], headers["rate_limit_type"] = limit
    if denied.retry_after is None or denied.retry_after > _LONGEST_SLEEP:
        headers["x-should-retry"] = "false"
    if denied.retry_after is not None:
        headers["retry-after"] = str(max(1, math.ceil(denied.retry_after)))
        headers["retry-after-ms"] = str(max(1, math.ceil(denied.retry_after * 1_000)))
    return {name: quote(value, safe=_PRINTABLE) for name, value in headers.items()}
