"""The work that the callback's hooks do for a coding agent's prompt."""

import asyncio
import enum
import json
import statistics
import time
from types import SimpleNamespace
from unittest import mock

import pytest

import test_callback
from test_callback import a_deployment, quotum, used

callback = test_callback.callback

KEY = SimpleNamespace(api_key="k", tpm_limit=10**9)


def turn():
    """Returns a request of 400 kB."""
    messages = [{"role": "user", "content": f" return total_{n:06} + compute(values)\n " * 250} for n in range(40)]
    return {"model": "gpt", "messages": messages, "max_tokens": 300}


async def admit(callback, data, guardrail=lambda: None):
    await callback.hooks.async_pre_call_hook(KEY, None, data, "acompletion")
    guardrail()
    picked, *_ = await callback.hooks.async_filter_deployments("gpt", callback.router.model_list, data["messages"], data)
    await callback.hooks.async_pre_call_check(picked, None)
    await callback.hooks.async_pre_call_deployment_hook({**data, "model_info": picked["model_info"]}, "acompletion")


@pytest.mark.parametrize(("added", "times"), [(0, 1), (100_000, 2)])
def test_a_prompt_is_serialized_again_only_if_a_hook_changes_it(callback, added, times):
    callback.router.model_list, data = [a_deployment("one", model="anthropic/claude", tpm=10**9)], turn()

    def guardrail():
        data["messages"][3]["content"] += "x" * added

    with mock.patch.object(quotum._request_body, "Body", wraps=quotum._request_body.Body) as serialize:
        asyncio.run(admit(callback, data, guardrail))
    assert serialize.call_count == times
    assert used(callback, "one") == pytest.approx(400_000 + added, rel=0.05)


def test_a_body_is_the_json_that_python_writes():
    unread = iter([1])
    fields = {
        "text": ["", 'a "b" \\ \n\x00\x7f', "é😀", "half \ud83d", enum.Enum("Role", {"USER": "user"}, type=str).USER],
        "scalars": (None, True, False, 0, -7, 2**62, 100.0, 0.25),
        "nested": {"empty": [{}, []], 5: {"a": [[1, 2]]}},
        "objects": [SimpleNamespace(a=1), b"bytes", {1}, unread],
    }
    expected = json.dumps(fields, default=str, ensure_ascii=False).encode("utf-8", "replace")
    assert bytes(quotum._request_body.Body(fields)) == expected
    assert list(unread) == [1]


def test_a_body_that_contains_itself_is_an_error():
    fields = {}
    fields["messages"] = [fields]
    with pytest.raises(ValueError, match="too deeply nested"):
        quotum._request_body.Body(fields)


@pytest.mark.timing
def test_the_hooks_cost_less_than_serializing_the_prompt_twice(callback):
    callback.router.model_list = [a_deployment("one", model="anthropic/claude", tpm=10**9)]

    async def once():
        data, began = turn(), time.perf_counter()
        await admit(callback, data)
        await callback.hooks.async_post_call_success_deployment_hook({}, {"usage": {"prompt_tokens": 9}}, "acompletion")
        ended = time.perf_counter()
        json.dumps(data, ensure_ascii=False).encode()
        return ended - began, time.perf_counter() - ended

    async def main():
        return [await asyncio.create_task(once()) for _ in range(200)]

    hooks, serializing = map(statistics.median, zip(*asyncio.run(main())))
    print(json.dumps({"hooks_ms_p50": round(hooks * 1_000, 2), "json_ms_p50": round(serializing * 1_000, 2)}))
    assert hooks < 2 * serializing
