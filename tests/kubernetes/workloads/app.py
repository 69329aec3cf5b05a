"""An application with the limiter inside, written like bindings/python/examples/fastapi_app.py."""

import asyncio
import os
import urllib.request
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

from fastapi import FastAPI, Response

from quotum import Denied, Limiter, Quota

TOKENS = int(os.environ["TOKENS"])


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(100))  # An admitted request must not queue.
    quota = Quota("tokens", int(os.environ["LIMIT"]), float(os.environ["WINDOW"]))
    limiter = Limiter({"gpt-4o": [quota]}, edge=float(os.environ["EDGE"]))
    limiter.join()
    async with limiter:
        app.state.limiter = limiter
        yield


app = FastAPI(lifespan=lifespan)


def call_upstream() -> None:
    with urllib.request.urlopen(os.environ["UPSTREAM"], b"{}") as response:
        response.read()


@app.post("/v1/chat/completions")
async def complete() -> Response:
    try:
        with await app.state.limiter.acquire_async("gpt-4o", TOKENS) as permit:
            await asyncio.to_thread(call_upstream)
            permit.settle(TOKENS)
    except Denied:
        return Response(status_code=429)
    return Response()
