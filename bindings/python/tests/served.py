"""An application for uvicorn (`asgi`) and gunicorn (`asgi` or `wsgi`), which `test_servers.py` starts.

It never calls `leave()`. `JOIN` says where it joins: at `import`, or in the `lifespan`.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable
from typing import Any

from quotum import Denied, Limiter, Quota

limiter = Limiter({"gpt": Quota("tokens", 10_000, window=600.0)}, wait=float(os.environ.get("WAIT", "0.02")))
users = limiter.callers("user", {"rpm": 5})
if os.environ["JOIN"] == "import":
    limiter.join()


def respond(path: str) -> bytes:
    """`/spend/N` uses N tokens, `/borrow/N` reserves and refunds them, and `/user/NAME` makes a request as that user."""
    _, action, value = path.split("/")
    # Blocks this worker, so that another one accepts the next connection.
    time.sleep(0.02)
    try:
        if action == "user":
            users.caller(value).acquire(1).settle(1)
        elif action == "borrow":
            limiter.acquire("gpt", int(value)).refund()
        else:
            limiter.acquire("gpt", int(value)).settle(int(value))
        admitted = True
    except Denied:
        admitted = False
    return json.dumps({"pid": os.getpid(), "admitted": admitted}).encode()


def wsgi(environ: dict[str, Any], start_response: Callable[..., Any]) -> list[bytes]:
    body = respond(environ["PATH_INFO"])
    start_response("200 OK", [])
    return [body]


async def asgi(scope: dict[str, Any], receive: Callable[..., Any], send: Callable[..., Any]) -> None:
    if scope["type"] == "http":
        body = respond(scope["path"])
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": body})
        return
    await receive()
    if os.environ["JOIN"] == "lifespan":
        limiter.join()
    await send({"type": "lifespan.startup.complete"})
    await receive()
    await send({"type": "lifespan.shutdown.complete"})
