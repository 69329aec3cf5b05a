"""quotum's 429 in LiteLLM. Some routes drop an exception's headers or status, so they are also set on the HTTP response."""

from __future__ import annotations

import contextvars
import copy
import math
from collections.abc import Awaitable, Callable
from typing import Any

import httpx
import litellm

from . import _private, _remaining, _reports
from ._denied import Denied
from ._rejection_headers import caller_limit, headers_of
from ._stream_failures import SentAttempt

__all__ = ["Response", "current", "is_caller_rejection", "refusal"]

_PREFIX = "quotum: "
# The seconds after which a deployment that has failed is worth another try. It is LiteLLM's default cooldown.
_AFTER_FAILURE = 5.0


def is_caller_rejection(error: BaseException) -> bool:
    """Whether an error comes from a caller's limit, in LiteLLM's limiter or in quotum."""
    return getattr(error, "category", None) == "litellm_rate_limit"


def _message(denied: Denied) -> str:
    """Returns a message with the time to retry. After a keepalive ping, a stream's client gets no headers of ours."""
    message = f"{_PREFIX}{denied}"
    if denied.retry_after is None or "try again in" in message.lower():
        return message
    return f"{message.removesuffix('.')}. Please try again in {max(1, math.ceil(denied.retry_after))}s."


def refusal(model: str, denied: Denied, retry: bool = False, in_retry_loop: bool = False) -> litellm.RateLimitError:
    """Returns the exception for a rejection. LiteLLM passes it on at once, unless `retry` is set, and starts no cooldown.

    A retry policy, a request's `num_retries` or a running retry loop makes LiteLLM retry anyway, and it would sleep for the
    exception's `retry-after`. In the proxy, only the HTTP response therefore gets that header. A program without the proxy
    gets it on the exception, unless `in_retry_loop` is set.
    """
    message, limit = _message(denied), caller_limit(denied)
    error = _private.caller_rejection(message, model, *limit) if limit else None
    if error is None:
        response = httpx.Response(429, request=httpx.Request("POST", "https://quotum.invalid"))
        error = litellm.RateLimitError(message=message, llm_provider="", model=model, response=response)
    error.num_retries = 1 if retry else 0
    _private.spare_deployment(error)

    http = current.get()
    hides_time = in_retry_loop or http is not None
    headers = headers_of(denied)
    error.headers = {name: value for name, value in headers.items() if not (hides_time and name.startswith("retry-after"))}
    if http is not None:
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
        self.remaining = _remaining.Headers()
        self.counted = _reports.ClientRequest()
        self._has_failed_briefly = False
        # The request's latest attempt. The task that reads a stream does not share the context of the one that sent it.
        self.attempt: SentAttempt | None = None

    def attempt_failed(self, error: BaseException) -> None:
        """Notes a provider's failure."""
        status = getattr(error, "status_code", None)
        self._has_failed_briefly |= not isinstance(status, int) or status in (408, 429) or status >= 500

    async def failed_with(self, error: BaseException, has_cooldown: Callable[[str], Awaitable[bool]]) -> None:
        """Notes the request's final error, which may be that of a fallback's provider."""
        self._has_failed_with_it = _PREFIX in str(getattr(error, "message", error))
        if not self._has_failed_with_it:
            self.rejection = None
        denied = self.rejection
        if denied is None or caller_limit(denied) or (denied.retry_after or math.inf) <= _AFTER_FAILURE:
            return
        if self._has_failed_briefly or await has_cooldown(denied.deployment):
            # Another deployment may serve the request long before this limit has room.
            self.rejection = copy.copy(denied)
            self.rejection.retry_after = _AFTER_FAILURE

    async def send(self, message: dict[str, Any]) -> None:
        if message["type"] == "http.response.start":
            message = {**message, "headers": await self.remaining.corrected(message.get("headers") or ())}
        if message["type"] == "http.response.start" and message["status"] >= 400:
            for call in self.on_error:
                call()
            if self.rejection is not None and (message["status"] == 429 or self._has_failed_with_it):
                ours = {name.encode(): value.encode() for name, value in headers_of(self.rejection).items()}
                others = [it for it in message["headers"] if it[0].lower() not in {*ours, b"x-should-retry"}]
                message = {**message, "status": 429, "headers": [*others, *ours.items()]}
        if message["type"] == "http.response.start":
            self.counted.status = message["status"]
        await self._send(message)


current: contextvars.ContextVar[Response | None] = contextvars.ContextVar("quotum_response", default=None)
