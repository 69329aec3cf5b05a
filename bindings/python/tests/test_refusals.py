"""The time to retry in the callback's rejections."""

import asyncio
import os

import pytest

os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"

from quotum import Denied
from quotum._middleware import Middleware
from quotum._refusals import refusal


def test_in_the_proxy_only_the_client_gets_the_time_to_retry():
    """LiteLLM's router would sleep for an exception's `retry-after`."""
    errors, sent = [], []

    async def app(scope, receive, send):
        errors.append(refusal("chat", Denied("spent", retry_after=37.5)))
        await send({"type": "http.response.start", "status": 429, "headers": []})

    asyncio.run(Middleware(app)({"type": "http"}, None, lambda message: asyncio.sleep(0, sent.append(message))))
    assert not [name for name in (*errors[0].headers, *errors[0].response.headers) if name.startswith("retry-after")]
    assert {(b"retry-after", b"38"), (b"retry-after-ms", b"37500")} <= set(sent[0]["headers"])

    assert refusal("chat", Denied("spent", retry_after=37.5)).headers["retry-after"] == "38", "a program without the proxy"


@pytest.mark.parametrize(
    ("reason", "retry_after", "message"),
    [
        ("no slot is free", 0.2, "no slot is free. Please try again in 1s."),
        ("The limit is spent.", 37.5, "The limit is spent. Please try again in 38s."),
        ("Please try again in 37.5s.", 37.5, "Please try again in 37.5s."),
        ("Try again in a second", 1.0, "Try again in a second"),
        ("the request is too large", None, "the request is too large"),
    ],
)
def test_the_message_has_the_time_to_retry_once(reason, retry_after, message):
    assert refusal("chat", Denied(reason, retry_after=retry_after)).message.endswith(f"quotum: {message}")
