"""Interception of the HTTP requests that LiteLLM sends to providers. No request leaves the process."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

import httpx

# Otherwise LiteLLM downloads files when it is imported.
os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"
os.environ["LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS"] = "True"

import litellm as litellm


@contextmanager
def asked() -> Iterator[list[httpx.Request]]:
    """Records the requests that LiteLLM sends inside the block, and responds to each with 418."""
    requests: list[httpx.Request] = []

    def answer(request: httpx.Request) -> httpx.Response:
        requests.append(request)
        return httpx.Response(418, json={"error": {"message": "seen"}}, request=request)

    def refuse(*_: object) -> None:
        raise ConnectionRefusedError("nothing leaves this process")

    async def send(_: httpx.AsyncClient, request: httpx.Request, **__: object) -> httpx.Response:
        return answer(request)

    with (
        mock.patch.object(httpx.AsyncClient, "send", send),
        mock.patch.object(httpx.Client, "send", lambda _, request, **__: answer(request)),
        # Some providers open their own connections to look for the machine's credentials.
        mock.patch.object(socket.socket, "connect", refuse),
        mock.patch.object(socket, "getaddrinfo", refuse),
        mock.patch.object(litellm, "disable_aiohttp_transport", True),
    ):
        yield requests
