"""Limits on requests in flight in the Python API: `slot`, `wrap`, and the workers of a pod."""

from __future__ import annotations

import asyncio
import gc
import json
import os
import subprocess
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import httpx
import openai
import pytest

from fleet import Stub
from machine import free_ports, until
from quotum import Denied, Limiter, Quota

LIMITS = {"llama": {"max_parallel_requests": 2}, "one": {"max_parallel_requests": 1, "rpd": 1_000}, "gpt": {"rpm": 10}}
ASK = {"model": "one", "messages": [{"role": "user", "content": "Hello"}]}
PATIENCE = 30.0


@pytest.fixture(autouse=True)
def own_node(monkeypatch):
    monkeypatch.setenv("QUOTUM_NODE", uuid.uuid4().hex)


@pytest.fixture
def queued(monkeypatch):
    """Returns a function that counts the requests that wait for a slot at the pod."""
    [port] = free_ports(1)
    monkeypatch.setenv("QUOTUM_ADMIN_LISTEN", f"127.0.0.1:{port}")
    with httpx.Client(trust_env=False, transport=httpx.HTTPTransport(retries=5, verify=False), verify=False) as client:
        url = f"http://127.0.0.1:{port}/status"
        yield lambda: sum(limit["slots"]["waiting"] for limit in client.get(url).json()["limits"] if "slots" in limit)


@pytest.fixture
def pod(tmp_path, queued):
    with Limiter(LIMITS) as owner, Limiter(LIMITS) as worker:
        owner.join(state_dir=tmp_path)
        worker.join(state_dir=tmp_path)
        yield {"owner": owner, "worker": worker}


@pytest.fixture(params=["owner", "worker"])
def joined(request, pod):
    return pod[request.param]


@pytest.fixture(params=["alone", "owner", "worker"])
def limiter(request):
    return Limiter(LIMITS) if request.param == "alone" else request.getfixturevalue("pod")[request.param]


def free(limiter, deployment="llama"):
    """Returns how many slots can be acquired now."""
    with ExitStack() as held:
        for count in range(10):
            try:
                held.enter_context(limiter.slot(deployment, wait=0))
            except Denied:
                return count


def test_a_block_holds_one_slot(limiter):
    with limiter.slot("llama"):
        assert free(limiter) == 1
        with limiter.slot("llama"), pytest.raises(Denied) as denied, limiter.slot("llama"):
            pass
    assert free(limiter) == 2
    found = denied.value
    assert (found.deployment, found.reason, found.retry_after) == ("llama", "exhausted", 1.0)
    assert (found.limit, found.unit, found.remaining) == ("parallel_requests=2", "parallel_requests", 0)


def test_an_exception_releases_the_slot(limiter):
    async def fail():
        async with limiter.slot("llama"):
            raise OSError(free(limiter))

    with pytest.raises(OSError, match="1"):
        asyncio.run(fail())
    with pytest.raises(OSError), limiter.slot("llama"):
        raise OSError
    assert free(limiter) == 2


def test_quotas_are_optional_and_separate(limiter):
    with limiter.slot("one"):
        limiter.acquire("one", 5).settle(5)
    limiter.acquire("llama", 10**9).settle(10**9)
    assert limiter.standings("llama") == []


def test_each_caller_has_its_own_slots(limiter):
    users = limiter.callers("user", {"max_parallel_requests": 1})
    teams = limiter.callers("team", [Quota("requests", 5), {"max_parallel_requests": 1}])
    with users.caller("alice").slot(), users.caller("bob").slot(), teams.caller("alice").slot():
        with pytest.raises(Denied) as denied, users.caller("alice").slot():
            pass
        users.caller("alice").acquire(10).settle(10)
    assert denied.value.deployment == "each user" and "alice" not in str(denied.value)
    with users.caller("alice").slot():
        assert len(teams.caller("alice").standings()) == 1


@pytest.mark.parametrize("value", [0, -1, 1_000_001, 2**64, 1.5, "8", None, True])
def test_an_invalid_limit_is_named(value):
    with pytest.raises(ValueError, match='max_parallel_requests of "llama" is .* from 1 to 1000000'):
        Limiter({"llama": {"max_parallel_requests": value}})
    with pytest.raises(ValueError, match='max_parallel_requests of "user"'):
        Limiter({}).callers("user", {"max_parallel_requests": value})


def test_a_slot_that_cannot_work_is_reported():
    limiter = Limiter(LIMITS)
    with pytest.raises(KeyError, match="claude"):
        limiter.slot("claude")
    with pytest.raises(ValueError, match="Add max_parallel_requests"):
        limiter.slot("gpt")
    with pytest.raises(ValueError, match="Add max_parallel_requests"):
        limiter.callers("user", {"rpm": 5}).caller("alice").slot()
    with pytest.raises(RuntimeError, match="join"), limiter.slot("llama", wait=5):
        pass


def test_queued_requests_get_the_slot_in_order(pod, queued):
    order = []

    def use(number):
        with pod["worker" if number % 2 else "owner"].slot("one", wait=PATIENCE):
            order.append(number)

    with ThreadPoolExecutor(4) as pool, pod["worker"].slot("one"):
        for number in range(4):
            pool.submit(use, number)
            until(lambda number=number: queued() == number + 1)
    assert order == [0, 1, 2, 3]


def test_a_cancelled_task_leaves_the_queue(joined, queued):
    async def wait():
        async with joined.slot("one", wait=3_600):
            pytest.fail("the only slot is in use")

    async def cancel():
        task = asyncio.create_task(wait())
        await asyncio.to_thread(until, lambda: queued() == 1)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    with joined.slot("one"):
        asyncio.run(cancel())
        until(lambda: queued() == 0)
    assert free(joined, "one") == 1


def test_cancellations_at_any_moment_leak_nothing(joined):
    slot = joined.slot("llama", wait=PATIENCE)

    async def use():
        async with slot:
            await asyncio.sleep(0)

    async def churn():
        # The tasks are kept, so that garbage collection cannot hide a leak.
        tasks = [asyncio.create_task(use()) for _ in range(300)]
        for number, task in enumerate(tasks):
            for _ in range(number % 4):
                await asyncio.sleep(0)
            task.cancel()
        await asyncio.wait(tasks)
        await asyncio.to_thread(until, lambda: free(joined) == 2)

    asyncio.run(churn())


WORKER = """
import json, sys
from quotum import Limiter

limiter = Limiter(json.loads(sys.argv[1]))
limiter.join(state_dir=sys.argv[2])
with limiter.slot("llama"):
    print(flush=True)
    with limiter.slot("llama", wait=3600):
        sys.stdin.read()
"""


@contextmanager
def process(folder):
    """Starts a worker that holds one slot, and takes or waits for a second one."""
    command = [sys.executable, "-c", WORKER, json.dumps(LIMITS), str(folder)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        try:
            assert worker.stdout.readline()
            yield worker
        finally:
            worker.kill()


def test_a_killed_worker_releases_its_slot_and_leaves_the_queue(pod, queued, tmp_path):
    with pod["owner"].slot("llama"):
        with process(tmp_path):
            until(lambda: queued() == 1)
        until(lambda: free(pod["owner"]) == 1)
        assert queued() == 0


def test_running_requests_keep_their_slots_when_the_owner_is_killed(tmp_path):
    with process(tmp_path) as owner, Limiter(LIMITS) as first, Limiter(LIMITS) as second:
        first.join(state_dir=tmp_path)
        second.join(state_dir=tmp_path)
        users = [limiter.callers("user", {"max_parallel_requests": 1}) for limiter in (first, second)]
        with first.slot("one"), users[1].caller("alice").slot():
            owner.kill()
            owner.wait()
            until(lambda: free(first) == 2)
            assert free(first, "one") == free(second, "one") == 0
            with pytest.raises(Denied), users[0].caller("alice").slot():
                pass
        until(lambda: free(second, "one") == 1)


def test_a_forked_child_does_not_release_its_parents_slot(joined):
    slot = joined.slot("one")
    with slot:
        if (child := os.fork()) == 0:
            slot.__exit__()
            os._exit(0)
        os.waitpid(child, 0)
        assert free(joined, "one") == 0


def test_an_owner_leaves_the_fleet_only_after_its_workers_requests():
    seeds = [f"127.0.0.1:{port}" for port in free_ports(2)]
    with Limiter(LIMITS) as owner, Limiter(LIMITS) as worker, Limiter(LIMITS) as peer:
        for limiter, seed in [(owner, seeds[0]), (worker, seeds[0]), (peer, seeds[1])]:
            limiter.join(seeds=seeds, listen=seed, node=seed)
        until(lambda: owner.ready and peer.ready)
        leaving = threading.Thread(target=owner.leave)
        with worker.slot("one", wait=PATIENCE):
            leaving.start()
            with pytest.raises(Denied), peer.slot("one", wait=0.5):
                pass
            assert leaving.is_alive()
        with peer.slot("one", wait=PATIENCE):
            leaving.join()


@pytest.fixture(scope="module")
def stub():
    with closing(Stub()) as stub:
        yield stub


def client(limiter, stub, kind=openai.OpenAI):
    return limiter.wrap(kind(base_url=stub.base, api_key="test", max_retries=0))


def fault(name):
    return {"extra_headers": {"x-stub-fault": name}}


def test_a_wrapped_client_holds_a_slot_until_its_response_ends(limiter, stub):
    create = client(limiter, stub).chat.completions.create
    create(**ASK)
    assert list(create(**ASK, stream=True))
    with create(**ASK, stream=True, **fault("stall")) as stream:
        next(stream)
        with pytest.raises(openai.RateLimitError) as denied:
            create(**ASK)
        assert denied.value.unit == "parallel_requests"
    with pytest.raises(openai.InternalServerError):
        create(**ASK, **fault("500"))
    with pytest.raises(openai.APITimeoutError):
        create(**ASK, **fault("hang"), timeout=0.05)
    with pytest.raises(Exception, match="peer closed|Connection|reset"):
        list(create(**ASK, stream=True, **fault("cut")))
    create(**ASK, stream=True, **fault("stall"))
    gc.collect()
    assert free(limiter, "one") == 1


def test_an_async_wrapped_client_releases_its_slot_when_it_is_cancelled(joined, stub):
    async def read(create, name):
        async for _ in await create(**ASK, stream=True, **fault(name)):
            pass

    async def main():
        create = client(joined, stub, openai.AsyncOpenAI).chat.completions.create
        for name in ["hang", "stall"]:
            before = len(stub.ledger())
            task = asyncio.create_task(read(create, name))
            await asyncio.to_thread(until, lambda before=before: len(stub.ledger()) > before)
            assert free(joined, "one") == 0
            task.cancel()
            await asyncio.wait([task])
            assert free(joined, "one") == 1

    asyncio.run(main())
