"""Test of the unmodified FastAPI example."""

from __future__ import annotations

import sys
from pathlib import Path

from fastapi.testclient import TestClient

from machine import in_a_window_with

sys.path.insert(0, str(Path(__file__).parent.parent / "examples"))
from fastapi_app import app


def test_requests_over_the_limit_are_rejected_with_a_retry_time(monkeypatch):
    monkeypatch.delenv("QUOTUM_SEEDS", raising=False)
    # Close to a minute's end, a request would wait for the next one.
    in_a_window_with(15.0)
    with TestClient(app) as client:
        answers = [client.post("/ask", json={"question": "What is a token?"}) for _ in range(50)]
    statuses = [answer.status_code for answer in answers]
    # Each request reserves 316 of the 10,000 tokens, and uses 204.
    assert statuses == [200] * 48 + [429] * 2
    assert answers[0].json()["tokens"] == 204
    refused = next(answer for answer in answers if answer.status_code == 429)
    assert 1 <= int(refused.headers["retry-after"]) <= 60
    assert "10000 tokens per 60s" in refused.json()["error"]
