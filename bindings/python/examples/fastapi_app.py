"""A FastAPI service whose processes hold one token limit together.

pip install fastapi uvicorn quotum
uvicorn fastapi_app:app --workers 2            # one pod; QUOTUM_SEEDS names the others, if there are any
curl -i 127.0.0.1:8000/ask -H 'content-type: application/json' -d '{"question": "What is a token?"}'
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel

from quotum import Denied, Limiter

MODEL = "gpt-4o"
ANSWER_AT_MOST = 300


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    # Runs in each worker. join() makes them share the limit.
    limiter = Limiter({MODEL: {"tpm": 1_000}})
    limiter.join()
    async with limiter:  # its end hands the rights over to the others
        app.state.limiter = limiter
        yield


app = FastAPI(lifespan=lifespan)


class Question(BaseModel):
    question: str


@app.exception_handler(Denied)
async def refuse(request: Request, denied: Denied) -> JSONResponse:
    """Clients with a rate limit's error and a time try again by themselves."""
    headers = {} if denied.retry_after is None else {"retry-after": str(math.ceil(denied.retry_after))}
    return JSONResponse({"error": str(denied)}, status_code=429, headers=headers)


@app.post("/ask")
async def ask(asked: Question) -> dict[str, object]:
    # At most one token per byte, plus the longest response.
    estimate = len(asked.question.encode()) + ANSWER_AT_MOST
    async with app.state.limiter.acquire_async(MODEL, estimate) as permit:
        answer, used = await call_the_model(asked.question)
        permit.settle(used)
    return {"answer": answer, "tokens": used}


async def call_the_model(question: str) -> tuple[str, int]:
    """Stands for your provider's client: its answer, and the tokens of its `usage`."""
    await asyncio.sleep(0)
    return f"You asked: {question}", len(question.split()) + 200
