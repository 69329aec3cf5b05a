"""What a caller is charged for a stream that it stops, or that breaks off, in each API of a real proxy.

- A stream of chat, completions, Messages or Responses is stopped, or breaks off after some text: the same estimate as
  in the proxy: the prompt, the text received, and an allowance for unseen reasoning.
- An attempt times out or loses its connection: the same estimate, without any text.
- Either of those happens with `reserve: bound`, or to a background request: the request's bound.
- The provider reports an error other than a timeout, as a status or as a stream's event before any text: one request
  and no tokens.
- The client disconnects, but LiteLLM reads the stream to its end, as 1.115 does for Responses and Bedrock: the reported
  usage.
- The client disconnects from any other request: the request's bound.

An estimated prompt, the allowance for reasoning and a bound are only guesses. They count in the current window, and are
never deducted from later ones.
"""

import uuid

import httpx
import pytest

from fleet import EXACT, Fleet, config, deployment
from machine import starting, until

AUTH = """
from litellm.proxy._types import UserAPIKeyAuth

async def check(request, api_key):
    return UserAPIKeyAuth(api_key=api_key, team_id=api_key[3:], team_tpm_limit=10_000_000)
"""
CHAT, MESSAGES, RESPONSES = "/v1/chat/completions", "/v1/messages", "/v1/responses"
PROMPT = "word " * 20_000
USAGE = {"x-stub-prompt-tokens": "20000", "x-stub-cached-tokens": "18000", "x-stub-completion-tokens": "100"}
# A reported prompt, with room for 40 s of reasoning. An estimated one, at a model that cannot reason. And the bound.
REPORTED, ESTIMATED, BOUND = range(2_001, 12_000), range(30_000, 30_400), range(132_000, 132_100)


def written(base):
    claude = {"base": base.removesuffix("/v1"), "name": "anthropic/claude-stub"}
    whole = config(
        deployment(base, number="gpt", name="openai/gpt-4o"),
        deployment(number="claude", model="claude", **claude),
        deployment(number="strict", model="strict", about=EXACT, **claude),
        deployment(number="limited", model="limited", about=EXACT, tpm=10**7, **claude),
        router={"num_retries": 0, "allowed_fails": 1_000},
    )
    whole["general_settings"]["custom_auth"] = "auth.check"
    return whole


@pytest.fixture(scope="module")
def fleet():
    fleet = Fleet(1, written, modules={"auth": AUTH}, environment={"LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS": "True"})
    try:
        with starting():
            fleet.wait()
        yield fleet
    finally:
        fleet.close()


def charge(fleet, path, model, stops, **stub):
    def total():
        lines = httpx.get(f"http://127.0.0.1:{fleet.admin[0]}/metrics").text.splitlines()
        return sum(int(line.split()[-1]) for line in lines if line.startswith("quotum_caller_tokens_total{"))

    body = {"messages": [{"role": "user", "content": PROMPT}], "max_tokens": 32_000}
    if path == RESPONSES:
        body = {"input": PROMPT, "max_output_tokens": 32_000}
    headers = {"authorization": f"Bearer sk-{uuid.uuid4().hex}", "x-stub-body-ms": "1500", **USAGE}
    headers |= {f"x-stub-{name}": value for name, value in stub.items()}
    before, url = total(), fleet.pods[0].url + path
    with httpx.stream("POST", url, json={**body, "model": model, "stream": True}, headers=headers, timeout=60.0) as response:
        assert response.status_code == 200, response.read()
        for line in response.iter_lines():
            if stops and '"delta"' in line:
                break
    return until(lambda: total() - before, 20.0, "the charge")


ROUTES = [
    (CHAT, "gpt", ESTIMATED),
    (CHAT, "claude", REPORTED),
    (MESSAGES, "claude", REPORTED),
    (MESSAGES, "gpt", ESTIMATED),
    (MESSAGES, "strict", BOUND),
    (MESSAGES, "limited", BOUND),
]


@pytest.mark.parametrize(("path", "model", "expected"), ROUTES)
def test_a_stopped_stream_costs_its_estimate(fleet, path, model, expected):
    assert charge(fleet, path, model, True, fault="stall") in expected


@pytest.mark.parametrize("fault", ["cut", "error-event"])
@pytest.mark.parametrize(("path", "model", "expected"), [*ROUTES, (RESPONSES, "gpt", ESTIMATED)])
def test_a_broken_stream_costs_its_estimate(fleet, path, model, expected, fault):
    assert charge(fleet, path, model, False, fault=fault) in expected


def test_a_stopped_stream_that_litellm_reads_to_its_end_costs_its_usage(fleet):
    assert charge(fleet, RESPONSES, "gpt", True) == 2_100
