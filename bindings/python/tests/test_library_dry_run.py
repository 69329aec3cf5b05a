"""`QUOTUM_DRY_RUN` in the Python library."""

import json
import subprocess
import sys
import urllib.request
import uuid

import pytest

from machine import free_ports
from quotum import Limiter, Quota

YEAR = 365 * 86_400.0


@pytest.mark.parametrize("joins", [False, True])
def test_no_limit_rejects(monkeypatch, joins):
    [port] = free_ports(1)
    monkeypatch.setenv("QUOTUM_DRY_RUN", "true")
    monkeypatch.setenv("QUOTUM_NODE", uuid.uuid4().hex)
    monkeypatch.setenv("QUOTUM_ADMIN_LISTEN", f"127.0.0.1:{port}")

    with Limiter({"m": {"tpm": 10}}) as limiter:
        user = limiter.callers("user", [Quota("tokens", 10, YEAR), {"max_parallel_requests": 1}]).caller("alice")
        if joins:
            limiter.join()

        with user.slot(), user.slot():
            limiter.acquire("m", 50).settle(50)
            user.acquire(8).settle(8)
            user.try_acquire(8).settle(8)
        assert user.standing()[0].used == 8

        if joins:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/status") as response:
                counts = {one["limit"]: one["count"] for one in json.load(response)["would_refuse"]}
            assert counts == {"rate": 1, "tokens per 365d": 1, "parallel_requests": 1}


def test_a_limiter_that_never_joins_warns_too(monkeypatch):
    monkeypatch.setenv("QUOTUM_DRY_RUN", "true")
    script = "import quotum; quotum.Limiter({'m': {'tpm': 10}})"
    log = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stderr
    assert log.count("This is a dry run") == 1


def test_an_invalid_value_is_named(monkeypatch):
    monkeypatch.setenv("QUOTUM_DRY_RUN", "maybe")
    with pytest.raises(ValueError, match="QUOTUM_DRY_RUN: `maybe` is not a boolean"):
        Limiter({"m": {"tpm": 10}})
