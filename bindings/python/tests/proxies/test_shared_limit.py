"""A one-minute test of a shared limit with three proxies."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, closing

import pytest

from fleet import Fleet, config, deployment
from load import LIMIT, evenly, next_minute, offer, ratio, workload
from machine import measuring, starting


def written(base):
    return config(deployment(base, number="one", name="openai/gpt-4o", tpm=LIMIT))


@pytest.mark.package
def test_the_limit_is_enforced_and_fully_used(version):
    requests = workload(evenly(), lambda number, at: number % 3, 4, streaming=0.5)
    with ExitStack() as stack:
        with starting():
            fleet = stack.enter_context(closing(Fleet(3, written, version=version)))
            fleet.wait().warm_up()
        with measuring():
            minute = next_minute(5.0)
            answers = asyncio.run(offer(fleet.urls, requests, minute))
        admitted, log = ratio(fleet.stub, minute), "\n".join(pod.log.read_text() for pod in fleet.pods)
    print(f"{version.name}: admitted / limit {admitted:.3f}, {answers.statuses}")
    assert set(answers.statuses) == {200, 429}
    assert answers.without_retry_after == 0
    assert 0.95 <= admitted <= 1.0
    # This warning would mean that a private LiteLLM API has a form that the callback does not support.
    assert "is not as quotum knows it" not in log
