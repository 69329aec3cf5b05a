"""Counts of the callback's work for a repeated request, which must not grow with the number of deployments."""

import asyncio
import uuid
from collections import Counter

import pytest

import quotum.litellm
from machine import until
from quotum import _deployments, _remaining
from test_callback import MESSAGES, Router, a_deployment


class CountingPod:
    def __init__(self, pod):
        self.pod, self.calls = pod, Counter()

    def __getattr__(self, name):
        found = getattr(self.pod, name)
        self.calls[name] += callable(found)
        return found


@pytest.fixture
def start(monkeypatch):
    pods = []

    def start(count):
        monkeypatch.setenv("QUOTUM_NODE", uuid.uuid4().hex)
        router = Router(*(a_deployment(f"d{number}", rpm=1_000) for number in range(count)))
        monkeypatch.setattr(quotum._private, "router", lambda: router)
        monkeypatch.setattr(quotum.litellm, "Pod", lambda **settings: CountingPod(quotum._quotum.Pod(**settings)))
        callback = quotum.litellm.Callback()
        pods.append(callback.pod)
        callback._deployments.poll(True)
        until(lambda: callback.pod.seat == "owner")
        return callback, router

    yield start
    for pod in pods:
        pod.leave()


async def request(callback, router):
    """Runs the hooks of a request, and returns the remaining requests in its headers."""
    [chosen] = await callback.async_filter_deployments("gpt", list(router.model_list), MESSAGES, {"max_tokens": 9})
    kwargs = {**chosen["litellm_params"], "model_info": chosen["model_info"], "messages": MESSAGES, "max_tokens": 9}
    await callback.async_pre_call_deployment_hook(kwargs, "acompletion")
    await callback.async_post_call_success_deployment_hook(
        kwargs, {"usage": {"prompt_tokens": 5, "completion_tokens": 5}}, None
    )

    headers = _remaining.Headers()
    headers.pod, headers.deployments = callback.pod, lambda: callback._deployments.declarations_of(router, "gpt")
    total = str(sum(one["litellm_params"]["rpm"] for one in router.model_list)).encode()
    given = [(b"x-ratelimit-limit-requests", total), (b"x-ratelimit-remaining-requests", total)]
    return int(dict(await headers.corrected(given))[b"x-ratelimit-remaining-requests"])


def test_a_repeated_request_parses_no_limits_and_calls_the_pod_as_often_for_50_deployments_as_for_one(start, monkeypatch):
    calls = []
    for count in (1, 50):
        callback, router = start(count)
        asyncio.run(request(callback, router))

        callback.pod.calls.clear()
        with monkeypatch.context() as patch:
            patch.setattr(_deployments, "limits_of", lambda *_: pytest.fail("it has parsed limits"))
            assert asyncio.run(request(callback, router)) < 1_000 * count
        calls.append(+callback.pod.calls)

    assert calls == [{"reserve": 1, "answered": 1, "remaining": 1}] * 2


def test_a_limit_that_is_edited_in_place_applies_to_the_next_request(start):
    callback, router = start(1)
    asyncio.run(request(callback, router))
    router.model_list[0]["litellm_params"]["rpm"] = 0
    with pytest.raises(Exception, match="has a limit of 0"):
        asyncio.run(request(callback, router))
