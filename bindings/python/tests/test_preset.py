"""The values and the precedence of a preset, in `Limiter` and in the LiteLLM callback."""

import asyncio
import json
import os
import subprocess
import sys
import urllib.request
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, nullcontext
from types import SimpleNamespace
from typing import Any

import openai
import pytest

from fleet import Stub
from machine import free_ports, in_a_window_with, until

os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"  # Otherwise importing LiteLLM downloads its price list.

import litellm

import quotum.litellm
from quotum import Denied, Limiter, Quota

WHOLE, NEVER = "whole_limit", "never_exceed"
LIMITS = {"m": {"tpm": 50_000}}
# Only `reserve: bound` rejects this request.
LARGE = {"model": "m", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 60_000}

SetVariables = Callable[..., None]
Start = Callable[..., quotum.litellm.Callback]


@pytest.fixture(autouse=True)
def variables(monkeypatch: pytest.MonkeyPatch) -> SetVariables:
    def set_all(**values: str) -> None:
        for name, value in values.items():
            monkeypatch.setenv(f"QUOTUM_{name}", value)

    set_all(NODE=uuid.uuid4().hex)
    return set_all


@pytest.fixture(scope="module")
def stub() -> Iterator[Stub]:
    stub = Stub()
    yield stub
    stub.close()


@pytest.fixture
def start(variables: SetVariables) -> Iterator[Start]:
    with ExitStack() as stack:

        def start(**values: str) -> quotum.litellm.Callback:
            variables(**values)
            callback = quotum.litellm.Callback()
            stack.callback(callback.pod.leave)
            callback.pod.declare("[]")
            until(lambda: callback.pod.seat != "standing")
            return callback

        yield start


def fleet_of_one() -> dict[str, str]:
    gossip, admin = (f"127.0.0.1:{port}" for port in free_ports(2))
    return {"SEEDS": gossip, "GOSSIP_LISTEN": gossip, "ADMIN_LISTEN": admin}


def gossip_values() -> str:
    with urllib.request.urlopen(f"http://{os.environ['QUOTUM_ADMIN_LISTEN']}/status") as response:
        status = json.load(response)
    return " ".join(status[name] for name in ("lost_pods", "first_window", "on_silence"))


@pytest.mark.parametrize(
    ("preset", "environment", "arguments", "expected"),
    [
        (None, {}, {}, "failover admit fair_share"),
        (WHOLE, {}, {}, "failover admit fair_share"),
        (None, {"PRESET": NEVER}, {}, "keep wait closed"),
        (WHOLE, {"PRESET": NEVER}, {}, "failover admit fair_share"),
        (WHOLE, {"LOST_PODS": "keep"}, {}, "keep admit fair_share"),
        (NEVER, {}, {"first_window": "admit"}, "keep admit closed"),
    ],
    ids=str,
)
def test_join(variables: SetVariables, preset: Any, environment: Any, arguments: Any, expected: str) -> None:
    variables(**fleet_of_one(), **environment)
    with Limiter(LIMITS, preset=preset) as limiter:
        limiter.join(**arguments)
        assert gossip_values() == expected


@pytest.mark.parametrize(
    ("preset", "reserve", "is_bound"),
    [(None, None, False), (WHOLE, None, False), (WHOLE, "bound", True), (NEVER, None, True), (NEVER, "auto", False)],
)
def test_wrap(stub: Stub, preset: Any, reserve: Any, is_bound: bool) -> None:
    client = openai.OpenAI(base_url=stub.base, api_key="k", default_headers={"x-stub-completion-tokens": "5"})
    client = Limiter(LIMITS, preset=preset).wrap(client, **({"reserve": reserve} if reserve else {}))
    with pytest.raises(Denied) if is_bound else nullcontext():
        client.chat.completions.create(**LARGE)


@pytest.mark.parametrize(("arguments", "waits"), [({}, True), ({"wait": 0.02}, False)], ids=str)
def test_acquire_waits_for_the_next_window(arguments: Any, waits: bool) -> None:
    with Limiter({"m": Quota("requests", 1, 2.0)}, preset=WHOLE, **arguments) as limiter:
        limiter.join()
        with nullcontext() if waits else pytest.raises(Denied):
            for _ in range(3):
                limiter.acquire("m", 1).settle(1)


@pytest.mark.parametrize("use", ["join()", "acquire('m', 1).settle(1)"])
def test_never_exceed_warns_without_seeds_and_state(use: str) -> None:
    script = f"import quotum; limiter = quotum.Limiter({LIMITS}, preset='never_exceed'); limiter.{use}"
    log = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stderr
    assert NEVER in log
    assert "again after a restart" in log


def test_an_unknown_preset_is_rejected(start: Start) -> None:
    message = "QUOTUM_PRESET.*`all` is not one of: whole_limit, never_exceed"
    with pytest.raises(ValueError, match=message):
        Limiter(LIMITS, preset="all")
    with pytest.raises(ValueError, match=message):
        start(PRESET="all")


@pytest.mark.parametrize(("preset", "expected"), [(WHOLE, "failover admit fair_share"), (NEVER, "keep wait closed")])
def test_the_callback_joins(start: Start, preset: str, expected: str) -> None:
    start(PRESET=preset, **fleet_of_one())
    assert gossip_values() == expected


@pytest.mark.parametrize(("has_seeds", "scope"), [(True, "across all pods"), (False, "on this pod")])
def test_the_log_says_where_the_limits_hold(start: Start, caplog: Any, has_seeds: bool, scope: str) -> None:
    callback = start(**(fleet_of_one() if has_seeds else {}))
    callback._deployments.declare(
        [{"model_name": "m", "litellm_params": {"model": "gpt-4o", "rpm": 6}, "model_info": {"id": "m"}}]
    )
    assert f"quotum now enforces these limits {scope}" in caplog.text


@pytest.mark.parametrize("limit", [{}, {"tpm": 10**8}], ids=str)
@pytest.mark.parametrize(
    ("environment", "terms", "admitted"),
    [
        ({"PRESET": WHOLE}, {}, 11),
        ({"PRESET": WHOLE, "OVERRUNS": "prevent"}, {}, 3),
        ({"PRESET": NEVER}, {"reserve": "auto"}, 3),
        ({"PRESET": NEVER, "OVERRUNS": "repay"}, {}, 3),
        ({"PRESET": NEVER, "OVERRUNS": "repay"}, {"reserve": "auto"}, 11),
    ],
    ids=str,
)
def test_the_callback_reserves(
    start: Start, monkeypatch: pytest.MonkeyPatch, limit: Any, environment: Any, terms: Any, admitted: int
) -> None:
    callback = start(**environment)
    params, info = {"model": "openai/local", "api_key": "k", **limit}, {"quotum": {"wait": 0, **terms}}
    router = litellm.Router(model_list=[{"model_name": "m", "litellm_params": params, "model_info": info}])
    monkeypatch.setattr(quotum._private, "router", lambda: router)

    def reserve() -> None:
        # The prompt's bound is 100,000 tokens, and its estimate 30,000.
        turn = {"model": "m", "messages": [{"role": "user", "content": "word " * 20_000}], "max_tokens": 32_000}
        key = SimpleNamespace(api_key="hash", tpm_limit=400_000)
        asyncio.run(callback.async_pre_call_hook(key, None, turn, "acompletion"))

    in_a_window_with(5.0)
    for _ in range(admitted):
        reserve()
    with pytest.raises(litellm.RateLimitError, match="still in flight"):
        reserve()
