"""Wrapped clients with a `provider`, wrapped HTTP clients, and workers that create their limiter for each job."""

import asyncio
import json
import math
import re
import subprocess
import sys
import threading
import time
import uuid
import warnings
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import anthropic
import httpx2
import openai
import pytest

from machine import in_a_window_with
from quotum import Denied, Limiter

ASK = {"model": "gpt-4o", "messages": [{"role": "user", "content": "Hello"}], "max_tokens": 100}


@pytest.fixture(autouse=True)
def own_node(monkeypatch):
    monkeypatch.setenv("QUOTUM_NODE", uuid.uuid4().hex)


@pytest.fixture(params=["alone", "owner", "worker"])
def new_limiter(request, tmp_path):
    limiters = []

    def new(limits, **settings):
        limiters.extend(Limiter({"gpt-4o": limits}, **settings) for _ in range(2))
        for limiter in limiters if request.param != "alone" else []:
            limiter.join(state_dir=tmp_path)
        return limiters[request.param == "worker"]

    yield new
    for limiter in reversed(limiters):
        limiter.leave()


def success(_request=None, tokens=10):
    return httpx2.Response(200, json={"choices": [], "usage": {"prompt_tokens": tokens, "completion_tokens": 1}})


def client_of(respond, kind=openai.OpenAI, retries=0):
    return kind(api_key="none", max_retries=retries, http_client=httpx2.Client(transport=httpx2.MockTransport(respond)))


def test_a_provider_chooses_the_kind_of_window():
    for provider, is_bucket in [("openai", [True, False]), ("azure", [False, True, False]), ("none", [False, False])]:
        limiter = Limiter({"m": {"tpm": 100_000, "provider": provider, "tpd": 900_000}})
        assert ["burst" in repr(it.quota) for it in limiter.standings("m")] == is_bucket
    with pytest.raises(ValueError, match="anthropic"):
        Limiter({"m": {"tpm": 100, "provider": "antropic"}})
    with pytest.raises(ValueError, match="only to a deployment"):
        limiter.callers("user", {"tpm": 100, "provider": "openai"})


def test_anthropics_cached_tokens_do_not_count(new_limiter):
    usage = {"input_tokens": 100, "cache_read_input_tokens": 39_000, "output_tokens": 10}
    limiter = new_limiter({"itpm": 100_000, "otpm": 20_000, "provider": "anthropic"}, wait=0)
    client = limiter.wrap(client_of(lambda _: httpx2.Response(200, json={"content": [], "usage": usage}), anthropic.Anthropic))
    assert sum(client.messages.create(**ASK, system=" the" * 39_000).usage.input_tokens for _ in range(20)) == 2_000


@pytest.mark.parametrize(
    ("base_url", "provider", "expected"),
    [
        ("https://api.anthropic.com", {}, 110),
        ("https://api.anthropic.com", {"provider": "none"}, 510),
        ("https://own.invalid", {}, 510),
    ],
)
def test_counting_is_inferred_from_the_clients_host(new_limiter, base_url, provider, expected):
    usage = {"input_tokens": 100, "cache_read_input_tokens": 400, "output_tokens": 10}
    limiter = new_limiter({"tpm": 100_000, **provider}, wait=0)
    client = client_of(lambda _: httpx2.Response(200, json={"content": [], "usage": usage}), anthropic.Anthropic)

    in_a_window_with(5.0)
    limiter.wrap(client.with_options(base_url=base_url)).messages.create(**ASK)
    assert [standing.used for standing in limiter.standings("gpt-4o")] == [expected]


@pytest.mark.parametrize(
    ("provider", "wait", "seconds", "sent"),
    [({"provider": "openai"}, 5, 50, 1), ({"provider": "openai"}, None, 200, 1), ({}, 5, 50, 2)],
)
def test_a_pause_that_outlasts_the_wait_rejects_and_names_a_longer_one(new_limiter, provider, wait, seconds, sent):
    requests, body = [], {"error": {"message": f"Please try again in {seconds}s."}}
    limiter = new_limiter({"tpm": 100_000, **provider}, wait=wait)
    client = limiter.wrap(client_of(lambda request: requests.append(request) or httpx2.Response(429, json=body)))
    for _ in range(2):
        with pytest.raises(openai.RateLimitError) as raised:
            client.chat.completions.create(**ASK)
    assert len(requests) == sent
    assert all(int(it) > seconds for it in re.findall(r"wait=(\d+)", str(raised.value)))
    assert isinstance(raised.value, Denied) == ("wait=" in str(raised.value)) == bool(provider)


def test_eight_threads_wait_out_one_429(new_limiter):
    ends = []

    def respond(_):
        ends.append(time.monotonic() + 0.9)
        return httpx2.Response(429, headers={"retry-after": "1"}, json={}) if time.monotonic() < ends[0] else success()

    client = new_limiter({"tpm": 100_000, "provider": "openai"}).wrap(client_of(respond))
    with pytest.raises(openai.RateLimitError):
        client.chat.completions.create(**ASK)
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda _: client.chat.completions.create(**ASK), range(8)))
    assert len(ends) == 9


@pytest.mark.parametrize("threads", [1, 8])
def test_the_guides_first_example_slows_a_script_down(monkeypatch, threads):
    example = re.findall(r"^```py\n(.*?)^```", (Path(__file__).parents[3] / "docs/python.md").read_text(), re.M | re.S)[0]
    tpm, lock, full_at = int(re.search(r'"tpm": ([\d_]+)', example)[1]), threading.Lock(), 0.0

    def token_bucket(request):
        nonlocal full_at
        tokens = len(json.loads(request.content)["messages"][0]["content"]) // 4
        with lock:
            after = max(full_at, time.monotonic()) + tokens * 60 / tpm
            if (delay := after - 60 - time.monotonic()) > 0:
                return httpx2.Response(429, headers={"retry-after": str(math.ceil(delay))}, json={})
            full_at = after
        return success(tokens=tokens)

    # The client makes no retries, so any 429 of the provider fails the test.
    client, names = client_of(token_bucket), {}
    monkeypatch.setattr(openai, "OpenAI", lambda: client)
    exec(example, names)
    request = {"model": "gpt-4o", "messages": [{"role": "user", "content": " the" * (tpm // 20)}]}
    with names["limiter"], ThreadPoolExecutor(threads) as pool:
        responses = list(pool.map(lambda _: names["client"].chat.completions.create(**request), range(23)))
    assert sum(it.usage.prompt_tokens for it in responses) > tpm


@pytest.mark.parametrize("sdk", [openai, anthropic])
def test_http_clients_count_each_call_once(sdk):
    in_a_window_with(15.0, 600.0)
    limiter, transport, url = Limiter({"gpt-4o": {"rpd": 2}}), httpx2.MockTransport(success), "http://llm.test/v1/messages"
    client, async_client = (
        limiter.wrap(kind(transport=transport)) for kind in (sdk.DefaultHttpxClient, sdk.DefaultAsyncHttpxClient)
    )
    assert client.post(url, json=ASK).is_success
    assert asyncio.run(async_client.post(url, json=ASK)).is_success
    with pytest.raises(sdk.RateLimitError):
        client.post(url, json=ASK)
    for wrapped in (client, sdk.Client(api_key="none", http_client=client)):
        with pytest.raises(ValueError, match="already wrapped"):
            limiter.wrap(wrapped)
    with pytest.raises(TypeError, match="DefaultHttpxClient or DefaultAsyncHttpxClient"):
        limiter.wrap(httpx2.Client())


@pytest.mark.parametrize(("joins", "has_state", "expected"), [(True, False, 2), (False, False, 2), (True, True, 0)])
def test_a_limiter_for_each_task_gets_a_warning(tmp_path, joins, has_state, expected):
    model = uuid.uuid4().hex
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(3):
            with Limiter({model: {"rpm": 100}}) as limiter:
                if joins:
                    limiter.join(state_dir=tmp_path if has_state else None)
                limiter.acquire(model, 1).settle(1)
    assert sum("state_dir" in str(it.message) and "separate accounts" in str(it.message) for it in caught) == expected


FORKED_JOBS = """
import os, sys
from quotum import Denied, Limiter
done = 0
for _ in range(25):
    if not os.fork():
        limiter = Limiter({"m": {sys.argv[1]: int(sys.argv[2])}}, wait=0)
        limiter.join()
        try:
            limiter.acquire("m", 3_000).settle(1_000)
        except Denied:
            os._exit(1)
        os._exit(0)
    done += os.wait()[1] == 0
print(done)
"""


@pytest.mark.parametrize(("limit", "least"), [(["rpd", "20"], 20), (["tpd", "22000"], 18)])
def test_forked_jobs_can_use_a_daily_limit(limit, least):
    in_a_window_with(60.0, 86_400.0)
    assert least <= int(subprocess.check_output([sys.executable, "-c", FORKED_JOBS, *limit])) <= 20
