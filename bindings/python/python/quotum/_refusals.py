"""quotum's 429 in LiteLLM. Some routes drop an exception's headers or status, so they are also set on the HTTP response."""

from __future__ import annotations

import contextvars
import math
from collections.abc import Awaitable, Callable
from typing import Any
from urllib.parse import quote

import httpx
import litellm

from ._denied import Denied

__all__ = ["Response", "current", "headers_of", "refusal"]

_PREFIX = "quotum: "
_PRINTABLE = "".join(map(chr, range(32, 127)))
# Some SDKs sleep for any `retry-after`. Beyond this many seconds, a header forbids the retry.
_LONGEST_SLEEP = 600


def headers_of(denied: Denied) -> dict[str, str]:
    headers = {"x-quotum-refused-by": "quotum", "x-quotum-reason": denied.reason}
    if denied.unit == "parallel_requests":
        scope = "each=key" if denied.deployment == "each key" else f"deployment={denied.deployment}"
        headers["x-quotum-limit"] = f"{denied.limit};{scope}"
    elif denied.limit:
        headers["x-quotum-limit"] = f"{denied.deployment}: {denied.limit}"
    if denied.retry_after is None or denied.retry_after > _LONGEST_SLEEP:
        headers["x-should-retry"] = "false"
    if denied.retry_after is not None:
        headers["retry-after"] = str(max(1, math.ceil(denied.retry_after)))
        headers["retry-after-ms"] = str(max(1, math.ceil(denied.retry_after * 1_000)))
    return {name: quote(value, safe=_PRINTABLE) for name, value in headers.items()}


def refusal(model: str, denied: Denied, retry: bool = False, in_retry_loop: bool = False) -> litellm.RateLimitError:
    """Returns the exception for a rejection. LiteLLM passes it on at once, unless `retry` is set.

    Inside its retry loop LiteLLM would sleep for the `retry-after`, so only the client gets that header there.
    """
    response = httpx.Response(429, request=httpx.Request("POST", "https://quotum.invalid"))
    error = litellm.RateLimitError(
        message=f"{_PREFIX}{denied}", llm_provider="", model=model, response=response, num_retries=None if retry else 0
    )
    headers = headers_of(denied)
    error.headers = {name: value for name, value in headers.items() if not (in_retry_loop and name.startswith("retry-after"))}
    if (http := current.get()) is not None:
        http.rejection = min(http.rejection or denied, denied, key=lambda it: it.retry_after or math.inf)
    return error


class Response:
    """The sending side of an HTTP request."""

    def __init__(self, send: Callable[[Any], Awaitable[None]]) -> None:
        self._send = send
        # The rejection that the client may get: of the request's models, the one that has room first.
        self.rejection: Denied | None = None
        self._has_failed_with_it = False
        # What to call if the request ends with an error status.
        self.on_error: list[Callable[[], None]] = []

    def failed_with(self, error: BaseException) -> None:
        """Notes the request's final error, which may be that of a fallback's provider."""
        self._has_failed_with_it = _PREFIX in str(getattr(error, "message", error))
        if not self._has_failed_with_it:
            self.rejection = None

    async def send(self, message: dict[str, Any]) -> None:
        if message["type"] == "http.response.start" and message["status"] >= 400:
            for call in self.on_error:
                call()
            if self.rejection is not None and (message["status"] == 429 or self._has_failed_with_it):
                ours = {name.encode(): value.encode() for name, value in headers_of(self.rejection).items()}
                others = [it for it in message["headers"] if it[0].lower() not in {*ours, b"x-should-retry"}]
                message = {**message, "status": 429, "headers": [*others, *ours.items()]}
        await self._send(message)


current: contextvars.ContextVar[Response | None] = contextvars.ContextVar("quotum_response", default=None)
