"""Tests of joined limiters in plain processes: which ones share limits, and how workers reserve through the owner."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
import uuid
from pathlib import Path

import pytest

from machine import free_ports, in_a_window_with, until
from quotum import Denied, Limiter, Quota
from test_pod import Worker


@pytest.fixture(autouse=True)
def own_node(monkeypatch):
    monkeypatch.setenv("QUOTUM_NODE", uuid.uuid4().hex)
    in_a_window_with(15.0, 600.0)


def joined(**arguments):
    limiter = Limiter({"gpt": Quota("tokens", 1_000, window=600.0)})
    limiter.join(**arguments)
    return limiter


def used(limiter):
    return limiter.standing("gpt")[0].used


@pytest.fixture
def pod(tmp_path):
    """An owner, and a limiter that reserves through it as another worker would."""
    with joined(state_dir=tmp_path) as owner, joined(state_dir=tmp_path) as worker:
        yield owner, worker


def test_a_worker_settles_refunds_and_forgets_like_the_owner(pod):
    owner, worker = pod
    worker.acquire("gpt", 400).settle(100)
    worker.try_acquire("gpt", 400).refund()
    with worker.acquire("gpt", 50) as forgotten:
        assert (forgotten.tokens, forgotten.deployment) == (50, "gpt")

    async def spend():
        (await worker.acquire_async("gpt", input_tokens=100, output_tokens=100)).settle(input_tokens=5, output_tokens=5)

    asyncio.run(spend())
    assert used(worker) == used(owner) == 160
    assert worker.ready and worker.standing("gpt")[0].quota == Quota("tokens", 1_000, window=600.0)


def test_a_worker_gets_the_same_errors_as_the_owner(pod):
    pod[0].acquire("gpt", 900)
    seen = []
    for limiter in pod:
        with pytest.raises(Denied) as denied:
            limiter.acquire("gpt", 200)
        with pytest.raises(KeyError) as unknown:
            limiter.acquire("claude", 1)
        seen.append((denied.value.reason, denied.value.limit, denied.value.remaining, str(unknown.value)))
    assert seen[0] == seen[1]


def test_a_cancelled_request_of_a_worker_holds_nothing(pod):
    owner, worker = pod

    async def cancel():
        waiting = worker.acquire_async("gpt", 900)
        waiting.cancel()
        until(lambda: used(owner) == 900)
        await asyncio.sleep(0)

    asyncio.run(cancel())
    until(lambda: used(owner) == 0)


def test_a_worker_continues_with_exactly_what_an_owner_left(pod):
    owner, worker = pod
    worker.acquire("gpt", 300)
    assert owner.leave()
    with pytest.raises(Denied):
        owner.acquire("gpt", 1)
    worker.acquire("gpt", 700)
    with pytest.raises(Denied):
        worker.acquire("gpt", 1)


def test_quotas_of_every_kind_reach_the_owner(pod, tmp_path):
    quotas = [Quota("tokens", 6_000, kind="sliding", parts=3), Quota("requests", 60, kind="bucket", burst=30)]
    with Limiter({"other": quotas}, mode={"elastic": 0.1}) as worker:
        worker.join(state_dir=tmp_path)
        assert [standing.quota for standing in worker.standing("other")] == quotas
    assert used(pod[0]) == 0


def test_two_limiters_of_one_process_without_seeds_stay_apart():
    first, second = joined(), joined()
    first.acquire("gpt", 1_000)
    second.acquire("gpt", 1_000)


def test_without_seeds_join_and_leave_keep_what_was_counted():
    early = Limiter({"gpt": Quota("tokens", 1_000, window=600.0)})
    for limiter in (early, joined()):
        limiter.acquire("gpt", 600)
        limiter.join()
        assert limiter.leave()
        limiter.acquire("gpt", 1)
        assert used(limiter) == 601


SCRIPT = """
import sys
from quotum import Limiter, Quota
limiter = Limiter({"gpt": Quota("tokens", 1_000, window=600.0)}, wait=5.0)
limiter.join()
limiter.acquire("gpt", 1_000)
print(flush=True)
sys.stdin.read()
"""


def scratch_of(process):
    opened = [Path(os.readlink(link)) for link in Path(f"/proc/{process.pid}/fd").iterdir()]
    return next(path.parent for path in opened if path.name == "quotum.state")


@pytest.mark.parametrize("killed", [False, True])
def test_without_a_state_directory_a_restart_resets_usage(killed):
    for is_last in (False, True):
        with subprocess.Popen([sys.executable, "-c", SCRIPT], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as script:
            assert script.stdout.readline(), "the request was rejected"
            scratch = scratch_of(script)
            if killed and not is_last:
                script.kill()
    assert not scratch.exists()


def test_a_script_without_a_handler_leaves_and_still_dies_of_sigterm(tmp_path, monkeypatch):
    monkeypatch.setenv("QUOTUM_STATE_DIR", str(tmp_path))
    program = SCRIPT.replace('"gpt", 1_000)\n', '"gpt", 10)\n')
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as script:
        assert script.stdout.readline()
        script.terminate()
        assert script.wait(30) == -signal.SIGTERM
    with joined() as limiter:
        # SIGKILL would have lost part of the quota.
        limiter.acquire("gpt", 990)
        with pytest.raises(Denied):
            limiter.acquire("gpt", 1)


def test_join_reports_what_it_cannot_open(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(ValueError, match="file"):
        joined(state_dir=tmp_path / "file")
    own = ("127.0.0.1", *free_ports(1))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken, pytest.raises(OSError, match="cannot bind"):
        taken.bind(own)
        joined(seeds=[f"{own[0]}:{own[1]}"], listen=f"{own[0]}:{own[1]}")


@pytest.mark.parametrize("variable", ["QUOTUM_FIRST_WINDOW", "QUOTUM_ABSENT_FOR", "QUOTUM_ON_SILENCE", "QUOTUM_PATIENCE"])
def test_an_invalid_variable_is_reported(variable, monkeypatch):
    monkeypatch.setenv(variable, "later")
    with pytest.raises(ValueError, match=f"{variable}.*later"):
        joined()


def test_lost_pods_is_checked_and_the_argument_overrides_the_variable(monkeypatch):
    monkeypatch.setenv("QUOTUM_LOST_PODS", "later")
    with pytest.raises(ValueError, match="lost_pods.*QUOTUM_LOST_PODS.*`later` is not one of: keep, reclaim, failover"):
        joined()
    joined(lost_pods="reclaim").leave()
    joined(lost_pods="failover").leave()


def test_a_state_directory_without_join_is_reported(tmp_path, monkeypatch, capfd):
    monkeypatch.setenv("QUOTUM_STATE_DIR", str(tmp_path))
    Limiter({"gpt": {"tpm": 10}}).acquire("gpt", 1)
    assert "QUOTUM_STATE_DIR is not used" in capfd.readouterr().err


@pytest.fixture
def litellm_worker():
    """Starts workers of the pod behind the LiteLLM callback."""
    workers = []

    def start(environment):
        workers.append(Worker(environment, json.dumps([{"id": "gpt", "tpm": 10_000, "terms": {"reserve": "bound"}}])))
        until(lambda: workers[-1].say("seat") != "standing")
        return workers[-1]

    in_a_window_with(20.0)
    yield start
    for worker in workers:
        worker.close()


def spends(worker, requests):
    return sum(isinstance(worker.say("reserve", 100), int) for _ in range(requests))


@pytest.mark.parametrize("restarts", [False, True])
def test_the_litellm_pod_continues_from_its_state_directory(litellm_worker, tmp_path, restarts):
    environment = {"QUOTUM_STATE_DIR": str(tmp_path), "QUOTUM_LOST_PODS": "keep"}
    owner = litellm_worker(environment)
    other = None if restarts else litellm_worker(environment)
    assert spends(owner, 60) == 60
    owner.kill()
    assert 35 <= spends(other or litellm_worker(environment), 100) <= 40


def test_the_only_litellm_pod_of_a_fleet_does_not_repeat_a_window_when_its_owner_is_killed(litellm_worker):
    own = f"127.0.0.1:{free_ports(1)[0]}"
    environment = {"QUOTUM_SEEDS": own, "QUOTUM_GOSSIP_LISTEN": own}
    owner, other = litellm_worker(environment), litellm_worker(environment)
    until(lambda: spends(owner, 1))
    assert spends(owner, 100) == 99
    owner.kill()
    until(lambda: other.say("seat") == "owner" and other.say("status")["ready"])
    assert spends(other, 3) == 0
