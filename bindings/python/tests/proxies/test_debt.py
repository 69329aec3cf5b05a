"""An operator finds a team that its debt blocks, sees why, and releases it from a pod that has never served it."""

from __future__ import annotations

import re
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from fleet import Fleet, config, deployment
from machine import in_a_window_with, starting, until

# Replaces LiteLLM's database. Only the team of `sk-ads-secret` has a limit.
AUTH = """
from litellm.proxy._types import UserAPIKeyAuth

async def check(request, api_key):
    if api_key != "sk-ads-secret":
        return UserAPIKeyAuth(api_key=api_key)
    team = {"team_id": "t-search", "team_alias": "search", "team_tpm_limit": 20_000, "team_rpm_limit": 1_000}
    return UserAPIKeyAuth(api_key=api_key, key_alias="ads-prod", rpm_limit=1_000, **team)
"""


def written(base: str) -> dict[str, object]:
    whole = config(deployment(base, number="one"))
    whole["general_settings"]["custom_auth"] = "auth.check"
    return whole


@pytest.fixture(scope="module")
def fleet(version):
    fleets = []
    try:
        with starting():
            fleets.append(Fleet(3, written, version=version, modules={"auth": AUTH}))
            fleets[0].wait().warm_up()
        yield fleets[0]
    finally:
        for fleet in fleets:
            fleet.close()


def chat(fleet: Fleet, pod: int, tokens: int = 10, delay_ms: int = 0) -> httpx.Response:
    stub = {"x-stub-completion-tokens": str(tokens), "x-stub-first-byte-ms": str(delay_ms)}
    body = {"model": "gpt", "messages": [{"role": "user", "content": "Hello."}], "extra_headers": stub}
    return fleet.pods[pod].post("/v1/chat/completions", body, authorization="Bearer sk-ads-secret")


def budget(fleet: Fleet, pod: int, *arguments: str) -> str:
    command = [sys.executable, "-m", "quotum", "budget", *arguments, "--admin", f"127.0.0.1:{fleet.admin[pod]}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60.0, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "secret" not in done.stdout
    return done.stdout


def test_a_team_in_debt_is_found_and_released_from_another_pod(fleet):
    # Short responses make the next requests reserve little, and those then use six times the limit.
    in_a_window_with(20.0)
    assert [chat(fleet, 0).status_code for _ in range(6)] == [200] * 6
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(lambda _: chat(fleet, 0, 30_000, 3_000).status_code, range(4))) == [200] * 4

    # In the next minute, LiteLLM's own count has ended, and only the debt blocks the team.
    minute = time.time() // 60
    until(lambda: (time.time() - 1.0) // 60 > minute, 70.0, "the next minute")
    for pod in (0, 1):
        rejected = chat(fleet, pod)
        assert rejected.status_code == 429 and int(rejected.headers["retry-after"]) > 120, rejected.text
        assert "This caller has a debt" in rejected.text and "Caller: search (t-search)." in rejected.text

    listed = budget(fleet, 1)
    assert re.match(r"CALLER .*\nteam=search \(t-search\) +tokens +1m +.*20,000 +20,000 ", listed), listed
    assert "key=ads-prod (" in listed
    assert re.search(r"REJECTED +WOULD REJECT\nteam=search \(t-search\) +1 +0\n", listed), listed
    debt = r"DEBT +ENDS\nteam=\S+( \S+)? +tokens +1m +[1-9]\d+,\d{3} +in \d min"
    assert re.search(debt, budget(fleet, 1, "team=search"))

    # The third pod knows no alias, but it says so, and it finds the team by the id in the 429.
    assert "give its id" in budget(fleet, 2, "team=search")
    by_id = budget(fleet, 2, "team=t-search")
    assert re.search(debt, by_id) and "20,000" in by_id, by_id

    assert "Cleared a debt of" in budget(fleet, 2, "team=t-search", "--reset")
    for pod in range(3):
        until(lambda pod=pod: chat(fleet, pod).status_code == 200, 10.0, "the release")
    assert "DEBT" not in budget(fleet, 0, "team=search")
