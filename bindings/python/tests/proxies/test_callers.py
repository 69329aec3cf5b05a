"""LiteLLM's key and team limits, enforced across two proxies without Redis."""

from __future__ import annotations

from collections import Counter

import httpx
import pytest

from fleet import Fleet, config, deployment
from machine import in_a_window_with, starting, until

# Replaces LiteLLM's database: sets the limits of each key and of its team. `sk-red-alice` belongs to the team red.
AUTH = """
from litellm.proxy._types import UserAPIKeyAuth

async def check(request, api_key):
    return UserAPIKeyAuth(api_key=api_key, rpm_limit=10, tpm_limit=2_000, team_id=api_key.split("-")[1], team_rpm_limit=15)
"""


def written(base: str) -> dict[str, object]:
    whole = config(
        deployment(base, number="one"),
        deployment(base, number="two", model="strict", tpm=10**6, about={"quotum": {"reserve": "bound"}}),
        deployment(base, number="three", model="backed"),
        deployment(base, number="four", model="impatient", timeout=0.5, max_retries=0),
        router={"fallbacks": [{"backed": ["strict"]}]},
    )
    whole["general_settings"]["custom_auth"] = "auth.check"
    return whole


@pytest.fixture(scope="module")
def fleet():
    fleets = []
    try:
        with starting():
            fleets.append(Fleet(2, written, modules={"auth": AUTH}))
            fleets[0].wait()
        yield fleets[0]
    finally:
        for fleet in fleets:
            fleet.close()


def send_requests(fleet: Fleet, key: str, requests: int, **more: object) -> Counter[int]:
    """Sends requests to the pods in turn, and returns the number of responses with each status."""
    body = {"model": "gpt", "messages": [{"role": "user", "content": "Hello."}], "max_tokens": 5, **more}
    pods = (fleet.pods[number % 2] for number in range(requests))
    return Counter(pod.post("/v1/chat/completions", body, authorization=f"Bearer {key}").status_code for pod in pods)


def test_key_and_team_limits_are_enforced_across_pods(fleet):
    in_a_window_with(50.0)
    assert send_requests(fleet, "sk-red-alice", 16) == {200: 10, 429: 6}
    assert send_requests(fleet, "sk-red-bob", 8) == {200: 5, 429: 3}


def test_a_caller_is_charged_its_actual_usage(fleet):
    in_a_window_with(50.0)
    # Each request allows 1,500 output tokens but uses only a few.
    assert send_requests(fleet, "sk-blue-carol", 6, max_tokens=1_500) == {200: 6}
    refused = fleet.pods[0].post(
        "/v1/chat/completions",
        {"model": "gpt", "messages": [{"role": "user", "content": "word " * 4_000}]},
        authorization="Bearer sk-blue-carol",
    )
    assert (refused.status_code, refused.headers["x-quotum-reason"]) == (429, "too_large")
    assert "each key" in refused.text and "carol" not in refused.text


# The request's upper bound exceeds the key's limit of 2,000 tokens. Its estimate is half of that limit.
LONG = {"model": "gpt", "messages": [{"role": "user", "content": "word " * 600}], "max_tokens": 100}


@pytest.mark.parametrize(("model", "status"), [("gpt", 200), ("strict", 429), ("backed", 429)])
def test_a_caller_reserves_the_upper_bound_if_a_deployment_or_fallback_requires_it(fleet, model, status):
    response = fleet.pods[0].post("/v1/chat/completions", {**LONG, "model": model}, authorization=f"Bearer sk-{model}-dave")
    assert response.status_code == status, response.text
    assert ("reserve: bound" in response.text) == (status == 429)


@pytest.mark.parametrize("how", ["in_a_stream", "before_a_stream", "timeout"])
def test_a_stopped_stream_or_a_timeout_costs_an_estimate(fleet, how):
    pod, key = fleet.pods[0], {"authorization": f"Bearer sk-{how}-erin"}
    url = f"{pod.url}/v1/chat/completions"
    if how == "timeout":
        body = {**LONG, "model": "impatient", "num_retries": 0, "extra_headers": {"x-stub-fault": "hang"}}
        assert pod.post("/v1/chat/completions", body, **key).status_code == 408
    elif how == "in_a_stream":
        body = {**LONG, "stream": True, "extra_headers": {"x-stub-body-ms": "2000", "x-stub-completion-tokens": "50"}}
        with httpx.stream("POST", url, json=body, headers=key, timeout=30.0) as response:
            next(response.iter_text())
    else:
        body = {**LONG, "stream": True, "extra_headers": {"x-stub-first-byte-ms": "2000"}}
        with pytest.raises(httpx.ReadTimeout):
            httpx.post(url, json=body, headers=key, timeout=1.0)

    def charged() -> list[int]:
        kinds = httpx.get(f"http://127.0.0.1:{fleet.admin[0]}/status", timeout=5.0).json()["callers"]
        return [one["tokens"] for kind in kinds for one in kind["busiest"] if one["who"] == how and one["requests"]]

    [tokens] = until(charged, 20.0, "the charge")
    assert 900 < tokens < 1_100
