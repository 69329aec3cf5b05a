"""In the callback's dry run, a request that one limit would have rejected takes no quota from another."""

import asyncio
import json
import os
import uuid
from types import SimpleNamespace

import pytest

from machine import in_a_window_with

os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"

import litellm

import quotum.litellm

MESSAGES = [{"role": "user", "content": "Say something."}]


@pytest.mark.parametrize("terms", [{}, {"wait": 0, "burst_wait": 0}], ids=["waits", "never waits"])
@pytest.mark.parametrize(
    ("of_model", "of_key", "expected"), [(2, 4, {"rate": 6}), (4, 2, {"requests per 1m": 6})], ids=["model", "key"]
)
def test_only_the_smaller_limit_counts_rejections(
    monkeypatch: pytest.MonkeyPatch, terms: dict[str, int], of_model: int, of_key: int, expected: dict[str, int]
) -> None:
    monkeypatch.setenv("QUOTUM_NODE", uuid.uuid4().hex)
    monkeypatch.setenv("QUOTUM_DRY_RUN", "true")
    params = {"model": "openai/local", "api_key": "k", "rpm": of_model}
    router = litellm.Router(model_list=[{"model_name": "m", "litellm_params": params, "model_info": {"quotum": terms}}])
    monkeypatch.setattr(quotum._private, "router", lambda: router)
    callback = quotum.litellm.Callback()

    async def admit() -> None:
        data = {"model": "m", "messages": MESSAGES, "max_tokens": 10}
        await callback.async_pre_call_hook(SimpleNamespace(api_key="hash", rpm_limit=of_key), None, data, "acompletion")
        [chosen] = await callback.async_filter_deployments("m", router.model_list, MESSAGES, data)
        call = {**chosen["litellm_params"], "model_info": chosen["model_info"], **data}
        await callback.async_pre_call_deployment_hook(call, "acompletion")

    try:
        in_a_window_with(10.0)
        for _ in range(8):
            asyncio.run(admit())
        status = json.loads(callback.pod.status())
    finally:
        callback.pod.leave()

    assert {one["limit"]: one["count"] for one in status["would_refuse"] if one["count"]} == expected
    assert status["limits"][0]["quotas"][0]["used"] == 2
