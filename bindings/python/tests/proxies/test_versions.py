"""A one-minute test of a shared limit with three proxies, for each other supported LiteLLM version.

`LITELLM_VERSIONS` lists one virtual environment per version, separated by colons. `run` creates them. All versions are
measured during the same minute.
"""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from fleet import Fleet, config, deployment
from load import LIMIT, Answers, evenly, next_minute, offer, ratio, workload
from machine import measuring, starting

VERSIONS = [Path(version) for version in os.environ.get("LITELLM_VERSIONS", "").split(":") if version]


@pytest.fixture(scope="module")
def ran():
    """Returns, for each version, the ratio of admitted tokens to the limit, the responses, and the proxies' logs."""

    def written(base):
        return config(deployment(base, number="one", name="openai/gpt-4o", tpm=LIMIT))

    fleets = {}
    try:
        with starting():
            for version in VERSIONS:
                fleets[version] = Fleet(3, written, version=version)
            for fleet in fleets.values():
                fleet.wait()
                fleet.warm_up()
        requests = workload(evenly(), lambda number, at: number % 3, 4, streaming=0.5)

        async def all_of_them(minute: float) -> list[Answers]:
            return await asyncio.gather(*(offer(fleet.urls, requests, minute) for fleet in fleets.values()))

        with measuring():
            minute = next_minute(5.0)
            answers = asyncio.run(all_of_them(minute))
        yield {
            version: (ratio(fleet.stub, minute), answer, "\n".join(pod.log.read_text() for pod in fleet.pods))
            for (version, fleet), answer in zip(fleets.items(), answers)
        }
    finally:
        for fleet in fleets.values():
            fleet.close()


@pytest.mark.parametrize("version", VERSIONS, ids=lambda version: version.name)
def test_the_limit_is_enforced_and_fully_used(ran, version):
    admitted, answers, log = ran[version]
    print(f"{version.name}: admitted / limit {admitted:.3f}, {answers.statuses}")
    assert set(answers.statuses) == {200, 429}
    assert answers.without_retry_after == 0
    assert 0.95 <= admitted <= 1.0
    # This warning would mean that a private LiteLLM API has a form that the callback does not support.
    assert "is not as quotum knows it" not in log
