"""Far below every limit, three pods with the callback serve 99% of what LiteLLM serves without it.

A burst of slow responses without `max_tokens` gets at least 75%. It needs four rounds of responses, and the last may not start
within `burst_wait`.

Each case has its own models, keys and team, so that all run at the same time.
"""

from __future__ import annotations

import asyncio
import json
import re
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from typing import Any

import aiohttp
import pytest

from fleet import Fleet, Proxy, config, deployment
from machine import measuring, starting, until
from mock_upstream import MockUpstream, Request, Response, completion

PROMPT, OUTPUT, TPM = 100, 200, 100_000
RPM = TPM // (PROMPT + OUTPUT)
STEADY_SECONDS = 75

AUTH = f"""
from litellm.proxy._types import UserAPIKeyAuth

async def check(request, api_key):
    case, limits = api_key.split(".")[0], {{}}
    if "key" in case:
        limits |= dict(tpm_limit={TPM}, rpm_limit={RPM})
    if "team" in case:
        limits |= dict(team_id=case, team_tpm_limit={TPM}, team_rpm_limit={RPM})
    return UserAPIKeyAuth(api_key=api_key, **limits)
"""


@dataclass(frozen=True)
class Case:
    # `steady` is 40% of each limit, and a `burst` is 25% at once.
    shape: str
    # What has limits: any of key, team, model and fallback.
    limits: str
    # The duration of a response.
    seconds: int
    max_tokens: int | None = None
    stream: bool = False
    # The least that must be served, as a fraction of what LiteLLM serves without the callback.
    floor: float = 0.99

    def __str__(self) -> str:
        parts = (self.shape, *self.limits.split(), f"{self.seconds}s", self.max_tokens, self.stream and "stream")
        return "-".join(str(part) for part in parts if part)

    def arrivals(self) -> list[float]:
        if self.shape == "burst":
            return [0.0] * (RPM // 4)
        gap = 60 / (0.4 * RPM)
        return [number * gap for number in range(int(STEADY_SECONDS / gap))]

    def models(self, base: str) -> Iterator[dict[str, Any]]:
        limits = {"tpm": TPM, "rpm": RPM} if "model" in self.limits else {}
        for name in [str(self), f"{self}-spare"] if "fallback" in self.limits else [str(self)]:
            yield deployment(base, number=f"id-{name}", model=name, name="openai/gpt-4o", **limits)


CASES = [
    Case("steady", "key", 15),
    Case("steady", "team", 15, stream=True),
    Case("steady", "model", 15),
    Case("steady", "key team model fallback", 15),
    Case("steady", "key model", 15, max_tokens=1_000, stream=True),
    Case("steady", "key model", 4, max_tokens=4_096),
    Case("burst", "key", 4),
    Case("burst", "key", 15, stream=True, floor=0.75),
    Case("burst", "team", 15, floor=0.75),
    Case("burst", "model", 15, stream=True, floor=0.75),
    Case("burst", "model fallback", 15, floor=0.75),
    Case("burst", "key team model", 15, floor=0.75),
    Case("burst", "key team model fallback", 4, stream=True),
    Case("burst", "team model", 15, max_tokens=300),
    Case("burst", "key model", 15, max_tokens=4_096),
]


def respond(request: Request) -> Response:
    if request.method == "GET":
        return Response(status=404)
    body, whole = request.json(), completion(PROMPT, OUTPUT)
    time.sleep(int(body["messages"][0]["content"].split()[0]))
    if not body.get("stream"):
        return Response(whole)
    choice = {"index": 0, "delta": {"role": "assistant", "content": " river" * OUTPUT}, "finish_reason": "stop"}
    events = [json.dumps(whole | {"choices": [choice], "usage": None}), json.dumps(whole | {"choices": []}), "[DONE]"]
    return Response("".join(f"data: {event}\n\n" for event in events).encode(), headers={"content-type": "text/event-stream"})


def written(base: str, **settings: Any) -> dict[str, Any]:
    models = [model for case in CASES for model in case.models(base)]
    fallbacks = [{str(case): [f"{case}-spare"]} for case in CASES if "fallback" in case.limits]
    whole = config(deployment(base, number="warm", rpm=RPM), *models, router={"fallbacks": fallbacks}, **settings)
    whole["general_settings"]["custom_auth"] = "auth.check"
    return whole


def chat(model: str, seconds: int) -> dict[str, Any]:
    return {"model": model, "messages": [{"role": "user", "content": str(seconds) + " lake" * (PROMPT - 8)}]}


async def send(case: Case, pods: list[Proxy]) -> Counter[str]:
    """Returns how many requests were `served`, and the errors of the others."""
    body = (
        chat(str(case), case.seconds) | {"stream": case.stream} | ({"max_tokens": case.max_tokens} if case.max_tokens else {})
    )

    async def one(number: int, at: float) -> str:
        # The cases start in turn, so that the bursts do not compete for the processor.
        await asyncio.sleep(at + 3 * CASES.index(case))
        headers = {"authorization": f"Bearer sk-{case}.{0 if 'key' in case.limits else number % 5}"}
        url = f"{pods[number % len(pods)].url}/v1/chat/completions"
        async with aiohttp.request("POST", url, json=body, headers=headers) as response:
            text = await response.text()
            return "served" if response.status == 200 and '"error"' not in text else re.sub(r"\d+", "N", text)[:300]

    return Counter(await asyncio.gather(*(one(number, at) for number, at in enumerate(case.arrivals()))))


@pytest.fixture(scope="module")
def outcomes() -> dict[Case, Any]:
    with ExitStack() as stack:
        base, modules = stack.enter_context(MockUpstream(respond)).base, {"auth": AUTH}
        with starting():
            ours = Fleet(3, lambda _: written(base), modules=modules, environment={"QUOTUM_STATE_DIR": "state"})
            stack.enter_context(closing(ours))
            # One proxy counts each limit once, as several would with Redis.
            plain = stack.enter_context(closing(Proxy(written(base, callbacks=[]), modules=modules)))
            for pod in [*ours.wait().pods, plain.wait()]:
                until(lambda pod=pod: pod.post("/v1/chat/completions", chat("gpt", 0)).is_success, 120.0, "the first response")

        async def run() -> list[Any]:
            return await asyncio.gather(*(asyncio.gather(send(case, ours.pods), send(case, [plain])) for case in CASES))

        with measuring():
            return dict(zip(CASES, asyncio.run(run())))


@pytest.mark.parametrize("case", CASES, ids=str)
def test_the_callback_serves_what_plain_litellm_serves(outcomes: dict[Case, Any], case: Case) -> None:
    ours, plain = outcomes[case]
    print(f"{case}: {ours['served']} with the callback and {plain['served']} without, of {ours.total()}")
    assert plain["served"] > 0, plain
    assert ours["served"] >= case.floor * plain["served"], ours
