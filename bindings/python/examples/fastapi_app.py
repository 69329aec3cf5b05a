"""A FastAPI service whose worker processes share one token limit.

pip install fastapi uvicorn quotum
uvicorn fastapi_app:app --workers 2            # one pod; set QUOTUM_SEEDS to join other pods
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
MAX_OUTPUT_TOKENS = 300


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    # Runs in each worker. join() makes them share the limit.
    limiter = Limiter({MODEL: {"tpm": 10_000}})
    limiter.join()
    async with limiter:  # on exit, transfers unused quota to the other pods
        app.state.limiter = limiter
        yield


app = FastAPI(lifespan=lifespan)


class Question(BaseModel):
    question: str


@app.exception_handler(Denied)
async def reject(request: Request, denied: Denied) -> JSONResponse:
    """Returns 429 with `retry-after`, so that clients retry automatically."""
    headers = {} if denied.retry_after is None else {"retry-after": str(math.ceil(denied.retry_after))}
    return JSONResponse({"error": str(denied)}, status_code=429, headers=headers)


@app.post("/ask")
async def ask(body: Question) -> dict[str, object]:
    # At most one token per byte, plus the longest response.
    estimate = len(body.question.encode()) + MAX_OUTPUT_TOKENS
    async with app.state.limiter.acquire_async(MODEL, estimate) as permit:
        answer, used = await call_the_model(body.question)
        permit.settle(used)
    return {"answer": answer, "tokens": used}


async def call_the_model(question: str) -> tuple[str, int]:
    """Placeholder for your provider's client. Returns the response text and the total tokens from `usage`."""
    await asyncio.sleep(0)
    return f"You asked: {question}", len(question.split()) + 200
