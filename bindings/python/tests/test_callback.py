"""LiteLLM's callback by itself, its hooks called as LiteLLM calls them."""

from __future__ import annotations

import asyncio
import json
import os
import time
import uuid
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
from machine import in_a_window_with, until

# Nothing is asked of the network when LiteLLM is imported.
os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"

import litellm  # noqa: E402

import quotum.litellm  # noqa: E402

MESSAGES = [{"role": "user", "content": "Say something."}]


def a_deployment(number: str, about: dict[str, Any] | None = None, **limits: Any) -> dict[str, Any]:
    params = {"model": "openai/gpt-4o", "api_base": "https://openai.invalid", **limits}
    return {"model_name": "gpt", "litellm_params": params, "model_info": {"id": number, "quotum": {"reserve": "bound"}, **(about or {})}}


class Router:
    """As much of LiteLLM's router as the callback asks."""

    enable_pre_call_checks = enable_tag_filtering = False
    fallbacks: Any = None
    strategy = "simple-shuffle"

    def __init__(self, *deployments: dict[str, Any]) -> None:
        self.model_list = list(deployments)

    def _get_routing_context(self, model: str, kwargs: dict[str, Any]) -> tuple[str, None]:
        return self.strategy, None

    def get_model_from_alias(self, model: str) -> str:
        return model

    def get_model_info(self, id: str) -> dict[str, Any] | None:
        return next((one for one in self.model_list if one["model_info"]["id"] == id), None)


@pytest.fixture
def callback(monkeypatch):
    monkeypatch.setenv("QUOTUM_NODE", uuid.uuid4().hex)
    router = Router()
    monkeypatch.setattr(quotum._private, "router", lambda: router)
    callback = quotum.litellm.Callback()
    in_a_window_with(5.0)
    yield SimpleNamespace(hooks=callback, router=router, pod=callback.pod)
    callback.pod.leave()


def filtered(callback, messages: list[Any] = MESSAGES, **request: Any) -> Any:
    """Asks the filter for all deployments that the router has."""
    kwargs = {"max_tokens": 300, **request}
    deployments = list(callback.router.model_list)
    return asyncio.run(callback.hooks.async_filter_deployments("gpt", deployments, messages, kwargs))


def called(callback, deployment: dict[str, Any], **request: Any) -> None:
    """Calls a deployment that no filter was asked for."""
    kwargs = {**deployment["litellm_params"], "model_info": deployment["model_info"], "messages": MESSAGES, **request}
    asyncio.run(callback.hooks.async_pre_call_deployment_hook(kwargs, "acompletion"))


def used(callback, number: str) -> int:
    [limit] = [limit for limit in json.loads(callback.pod.status())["limits"] if limit["limit_id"] == number]
    return limit["quotas"][0]["used"]


@pytest.mark.parametrize(
    ("about", "limits", "why"),
    [
        ({"tpm": "many"}, {}, "deployment .one.: tpm: 'many' is not a whole number"),
        ({"tpm": [1]}, {}, "deployment .one.: tpm: .* is not a whole number"),
        ({"tpm": 0.5}, {}, "deployment .one.: tpm: 0.5 is not a whole number"),
        ({"rpm": True}, {}, "deployment .one.: rpm: True is not a whole number"),
        ({}, {"rpd": 5, "daily_reset_time": "noon"}, "deployment .one.: daily_reset_time: 'noon' is not a time in UTC"),
        ({"quotum": "sliding"}, {"tpm": 1_000}, "deployment .one.: .*sliding"),
        ({"quotum": {"kind": {1, 2}}}, {"tpm": 1_000}, "not JSON serializable"),
    ],
)
def test_what_cannot_be_limited_as_it_is_written_is_refused_and_named(callback, about, limits, why):
    callback.router.model_list = [a_deployment("one", about, **limits)]
    for ask in (lambda: filtered(callback), lambda: called(callback, callback.router.model_list[0])):
        with pytest.raises(litellm.RateLimitError, match=why):
            ask()


def test_limits_of_a_day_hold_and_its_beginning_is_that_of_the_file(callback):
    callback.router.model_list = [a_deployment("one", rpd=2, daily_reset_time="08:00")]
    filtered(callback)
    filtered(callback)
    with pytest.raises(litellm.RateLimitError, match="requests"):
        filtered(callback)
    assert used(callback, "one") == 2
    [limit] = json.loads(callback.pod.status())["limits"]
    begins = limit["quotas"][0]["window_start_unix_ms"] // 1_000 % 86_400
    assert begins == 8 * 3_600


def test_text_that_is_a_number_is_one(callback):
    callback.router.model_list = [a_deployment("one", {"tpm": "10000"})]
    filtered(callback)
    assert used(callback, "one") > 300


@pytest.mark.parametrize("name", ["previous_response_id", "conversation"])
def test_a_stored_conversation_reserves_its_assumed_size(callback, name):
    one = a_deployment("one", {"quotum": {"reserve": "bound", "tokenizer": "bytes"}}, tpm=100_000)
    callback.router.model_list = [one]

    def reserved(**fields: Any) -> int:
        before = used(callback, "one")
        called(callback, one, messages=None, input="word " * 100, max_output_tokens=300, **fields)
        return used(callback, "one") - before

    filtered(callback)
    assert reserved(**{name: "id"}) - reserved() == 4_096 + len('"id"')


def test_terms_that_change_count_from_the_next_request_on(callback):
    callback.router.model_list = [a_deployment("one", tpm=10_000)]
    messages = [{"role": "user", "content": "word " * 400}]
    filtered(callback, messages)
    before = used(callback, "one")
    callback.router.model_list = [a_deployment("one", {"quotum": {"tokenizer": "bytes", "edge": 0.0, "reserve": "bound"}}, tpm=10_000)]
    filtered(callback, messages)
    # By its bytes the prompt counts more.
    assert used(callback, "one") - before > before


def test_a_request_that_names_a_deployment_nobody_has_looked_at_is_limited(callback):
    first, later = a_deployment("first", tpm=10_000), a_deployment("later", tpm=1_000)
    callback.router.model_list = [first]
    filtered(callback)
    callback.router.model_list = [first, later]
    called(callback, later, max_tokens=300)
    assert used(callback, "later") > 300
    # Nor one that only the call itself knows.
    only = a_deployment("only", tpm=1_000)
    called(callback, only, max_tokens=300)
    assert used(callback, "only") > 300
    with pytest.raises(litellm.RateLimitError):
        called(callback, only, max_tokens=900)
    called(callback, a_deployment("free"), max_tokens=900)


def test_half_of_a_surrogate_pair_hides_no_cap(callback):
    callback.router.model_list = [a_deployment("one", tpm=100_000)]
    deployments, kwargs = callback.router.model_list, {"max_tokens": 50_000}
    messages = [{"role": "user", "content": "\ud800"}]
    asyncio.run(callback.hooks.async_filter_deployments("gpt", list(deployments), messages, kwargs))
    assert used(callback, "one") > 50_000


def test_of_a_large_group_every_deployment_is_spent(callback):
    deployments = callback.router.model_list = [a_deployment(f"{number}", tpm=400) for number in range(20)]
    picked = [filtered(callback)[0]["model_info"]["id"] for _ in deployments]
    assert sorted(picked) == sorted(one["model_info"]["id"] for one in deployments)
    with pytest.raises(litellm.RateLimitError):
        filtered(callback)


def parked(callback) -> int:
    return sum(limit["parked"] for limit in json.loads(callback.pod.status())["limits"])


def burst(callback, count: int) -> int:
    """Sends so many requests at once, which reserve 326 tokens and use 100, and returns how many are served."""

    async def one(all_have_asked: asyncio.Future[None]) -> bool:
        data = {"model": "gpt", "messages": MESSAGES, "max_tokens": 70}
        await callback.hooks.async_pre_call_hook(SimpleNamespace(), None, data, "acompletion")
        while True:
            try:
                picked, *_ = await callback.hooks.async_filter_deployments("gpt", callback.router.model_list, MESSAGES, data)
                await callback.hooks.async_pre_call_check(picked, None)
                break
            except litellm.RateLimitError as refusal:
                # As LiteLLM does, it tries again after a race that was lost.
                if refusal.num_retries == 0:
                    return False
        await all_have_asked
        usage = {"usage": {"prompt_tokens": 50, "completion_tokens": 50}}
        await callback.hooks.async_post_call_success_deployment_hook({}, usage, "acompletion")
        return True

    async def main() -> int:
        all_have_asked = asyncio.get_running_loop().create_future()
        requests = [asyncio.create_task(one(all_have_asked)) for _ in range(count)]

        def are_decided() -> bool:
            held = json.loads(callback.pod.status())["pod"]["open"] + parked(callback)
            return held + sum(request.done() for request in requests) == count

        await asyncio.to_thread(until, are_decided)
        all_have_asked.set_result(None)
        return sum(await asyncio.gather(*requests))

    in_a_window_with(10.0)
    return asyncio.run(main())


@pytest.mark.parametrize("strategy", ["simple-shuffle", "least-busy"])
@pytest.mark.parametrize("limits", [[10_000], [5_000, 5_000]])
def test_a_burst_waits_for_what_its_first_answers_give_back(callback, strategy, limits):
    callback.router.strategy = strategy
    callback.router.model_list = [a_deployment(f"{number}", tpm=tpm) for number, tpm in enumerate(limits)]
    # 30 fit at once. Requests that LiteLLM has picked one deployment for cannot go on to another, and one has room for 47.
    count = 80 if strategy == "simple-shuffle" or len(limits) == 1 else 45
    assert burst(callback, count) == count


@pytest.mark.parametrize(
    ("terms", "router", "asked"),
    [
        ({"wait": 0.02}, {}, {}),
        ({}, {"fallbacks": [{"gpt": ["other"]}]}, {}),
        ({}, {}, {"fallbacks": ["other"]}),
        ({}, {"enable_tag_filtering": True}, {}),
    ],
)
def test_a_request_that_must_not_wait_is_refused_at_once(callback, terms, router, asked):
    vars(callback.router).update(router)
    about = {"quotum": {"reserve": "bound", **terms}}
    callback.router.model_list = [a_deployment(number, about, tpm=5_000) for number in "ab"]
    # Both are full of requests whose answers would give most of it back.
    for deployment in callback.router.model_list * 15:
        called(callback, deployment, max_tokens=70)

    async def request() -> None:
        data = {"model": "gpt", "messages": MESSAGES, "max_tokens": 70, **asked}
        await callback.hooks.async_pre_call_hook(SimpleNamespace(), None, data, "acompletion")
        asking = asyncio.create_task(callback.hooks.async_filter_deployments("gpt", callback.router.model_list, MESSAGES, data))
        await asyncio.to_thread(until, lambda: asking.done() or parked(callback))
        assert asking.done() and isinstance(asking.exception(), litellm.RateLimitError)

    asyncio.run(request())


def test_deployments_are_picked_by_weight_as_litellm_does(callback):
    from litellm.router_strategy.simple_shuffle import simple_shuffle

    weights = {"a": 1, "b": 3, "c": 0}
    deployments = callback.router.model_list = [a_deployment(one, weight=weight, tpm=10**9) for one, weight in weights.items()]

    def shares(pick) -> dict[str, float]:
        picked = [pick()["model_info"]["id"] for _ in range(2_000)]
        return {one: picked.count(one) / len(picked) for one in weights}

    for request in ({}, {"_router_weights": {"gpt": {"a": 0.5, "c": 0.5}}}):
        ours = shares(lambda: filtered(callback, **request)[0])
        theirs = shares(lambda: simple_shuffle(lambda model: model, deployments, "gpt", request))
        # Five times the standard deviation of the difference.
        assert ours == pytest.approx(theirs, abs=0.08)


@pytest.mark.timing
@pytest.mark.parametrize("count", [2, 50])
def test_the_hooks_of_a_request_cost_little_beside_litellm_itself(callback, count):
    """Beside a request that LiteLLM answers itself, in turn: a busy machine is busy for both."""
    deployments = callback.router.model_list = [a_deployment(f"{number}", tpm=100_000_000) for number in range(count)]

    async def main() -> list[float]:
        took, own = [], []
        for _ in range(200):
            begun = time.perf_counter()
            await litellm.acompletion("openai/gpt-4o", MESSAGES, mock_response="Hello.", api_key="sk-test")
            own.append(time.perf_counter() - begun)
            begun = time.perf_counter()
            [picked] = await callback.hooks.async_filter_deployments("gpt", list(deployments), MESSAGES, {"max_tokens": 300})
            await callback.hooks.async_pre_call_check(picked, None)
            kwargs = {**picked["litellm_params"], "model_info": picked["model_info"], "messages": MESSAGES}
            await callback.hooks.async_pre_call_deployment_hook(kwargs, "acompletion")
            usage = {"usage": {"prompt_tokens": 50, "completion_tokens": 150, "total_tokens": 200}}
            await callback.hooks.async_post_call_success_deployment_hook({}, usage, "acompletion")
            took.append(time.perf_counter() - begun)
        return [sorted(times)[len(times) // 2] for times in (took, own)]

    hooks, own = asyncio.run(main())
    print(json.dumps({"deployments": count, "hooks_ms_p50": round(hooks * 1_000, 3), "litellm_ms_p50": round(own * 1_000, 3)}))
    assert hooks < own / 4


def test_a_router_that_answers_nothing_costs_a_word_and_no_request(callback, caplog, monkeypatch):
    """As a LiteLLM of the future may be: the limits are held all the same."""
    only = a_deployment("one", tpm=1_500)
    monkeypatch.setattr(quotum._private, "router", lambda: object())
    questions = (quotum._private.deployments, quotum._private.deployment, quotum._private.picks_by_weight)
    for question in questions:
        monkeypatch.setattr(question, "is_said", False)

    def asked(**request: Any) -> Any:
        return asyncio.run(callback.hooks.async_filter_deployments("gpt", [only], MESSAGES, request))

    assert asked(max_tokens=300) == [only]
    called(callback, only, max_tokens=300)
    assert used(callback, "one") > 300
    with pytest.raises(litellm.RateLimitError, match=r"Request too large for gpt \(deployment one\) on tokens per 60s: Limit 1500, Requested 2\d{3}\."):
        asked(max_tokens=2_000)
    assert caplog.text.count("is not as quotum knows it") == len(questions)


def test_a_filter_that_fails_leaves_the_limit_to_the_hook_before_the_call(callback, caplog):
    only = a_deployment("one", tpm=1_000)
    for _ in range(2):
        assert asyncio.run(callback.hooks.async_filter_deployments("gpt", ["not", "known"], MESSAGES, {})) == ["not", "known"]
    assert caplog.text.count("behind LiteLLM's pick") == 1
    called(callback, only, max_tokens=300)
    assert used(callback, "one") > 300
    with pytest.raises(litellm.RateLimitError):
        called(callback, only, max_tokens=900)


def test_an_answer_that_nothing_was_reserved_for_is_told_once(callback, caplog):
    callback.router.model_list = [a_deployment("one", tpm=1_000), a_deployment("free")]
    filtered(callback)
    for number in ("free", "one", "one"):
        logged = {"standard_logging_object": {"model_id": number, "call_type": "realtime"}}
        asyncio.run(callback.hooks.async_log_success_event(logged, None, None, None))
    assert caplog.text.count("reached one unlimited") == 1 and "free" not in caplog.text


def test_every_limit_that_litellm_has_for_a_caller_is_found():
    who = SimpleNamespace(
        api_key="hash", tpm_limit=1_000, rpm_limit=None, metadata={"model_tpm_limit": {"gpt": 500, "other": 1}},
        user_id="alice", user_rpm_limit=3, team_id="red", team_tpm_limit=0, team_member_rpm_limit=2,
        team_metadata={"model_rpm_limit": {"gpt": 7}, "rpm_limit_type": "dynamic"}, end_user_id=None, end_user_rpm_limit=9,
    )  # fmt: skip
    found = [{field: it for field, it in payer.items() if field != "names"} for payer in quotum._callers.payers(who, "gpt")]
    assert found == [
        {"each": "key", "values": ["hash"], "shown": "d04b98f4", "tpm": 1_000},
        {"each": "key and model", "values": ["hash", "gpt"], "shown": "d04b98f4 x gpt", "tpm": 500},
        {"each": "user", "values": ["alice"], "shown": "alice", "rpm": 3},
        {"each": "team member", "values": ["red", "alice"], "shown": "red x alice", "rpm": 2},
    ]
    assert quotum._callers.payers(SimpleNamespace(), "gpt") == []


def test_a_caller_pays_one_request_for_a_request_that_cannot_connect(callback):
    who = SimpleNamespace(api_key="hash", rpm_limit=2, tpm_limit=1_000)
    one = a_deployment("one", tpm=10_000)
    callback.router.model_list = [one]

    async def request(works: bool) -> None:
        data = {"model": "gpt", "messages": MESSAGES, "max_tokens": 10}
        await callback.hooks.async_pre_call_hook(who, None, data, "completion")
        kwargs = {**one["litellm_params"], "model_info": one["model_info"], **data}
        await callback.hooks.async_pre_call_deployment_hook(kwargs, "acompletion")
        if works:
            usage = {"prompt_tokens": 5, "completion_tokens": 5, "total_tokens": 10}
            await callback.hooks.async_post_call_success_deployment_hook(kwargs, {"usage": usage}, "acompletion")
        else:
            error = litellm.APIConnectionError(message="x", llm_provider="", model="gpt")
            error.__cause__ = httpx.ConnectError("refused")
            await callback.hooks.async_post_call_failure_hook(data, error, who)

    for works in (False, True):
        asyncio.run(request(works))
    with pytest.raises(litellm.RateLimitError, match=r"Rate limit reached for gpt \(limit for each key\) on requests per 60s: Limit 2, Used 2, Requested 1\b"):
        asyncio.run(request(True))


@pytest.mark.parametrize(
    ("cause", "reserve", "attempts"),
    [(None, "bound", 10), ("ConnectError", "bound", 10), ("ConnectTimeout", "auto", 10), ("ReadTimeout", "auto", 6), ("ReadError", "auto", 6), ("ReadTimeout", "bound", 2)],
)
def test_retries_cost_their_caller_one_request_and_the_tokens_of_broken_attempts(callback, cause, reserve, attempts):
    in_a_window_with(15.0)
    one = a_deployment("one", {"quotum": {"reserve": reserve, "tokenizer": "bytes"}}, rpm=100)
    callback.router.model_list = [one]
    sent, responses = [], []

    async def request(scope, receive, send) -> None:
        # The prompt's bound is 10,000 tokens, and its estimate 3,000.
        data = {"model": "gpt", "messages": [{"role": "user", "content": "word " * 2_000}], "max_tokens": 10}
        await callback.hooks.async_pre_call_hook(SimpleNamespace(api_key="hash", rpm_limit=3, tpm_limit=21_000), None, data, "completion")
        kwargs = {**one["litellm_params"], "model_info": one["model_info"], **data}
        error = litellm.InternalServerError(message="x", llm_provider="", model="gpt")
        error.__cause__ = cause and getattr(httpx, cause)("failed")
        try:
            for _ in range(10):
                await callback.hooks.async_filter_deployments("gpt", [one], data["messages"], data)
                await callback.hooks.async_pre_call_deployment_hook(kwargs, "acompletion")
                sent.append(kwargs)
                await callback.hooks.async_post_call_failure_deployment_hook(kwargs, error, "acompletion")
        except litellm.RateLimitError as rejection:
            assert "Rate limit reached for gpt (limit for each key) on tokens per 60s: Limit 21000, Used " in str(rejection) and "retry-after" not in rejection.headers
        await callback.hooks.async_post_call_failure_hook(data, error, None)
        await send({"type": "http.response.start", "status": 500, "headers": [(b"x-ratelimit-api_key-remaining-requests", b"3")]})

    async def send(message) -> None:
        responses.append(message)

    asyncio.run(quotum._middleware.Middleware(request)({"type": "http"}, None, send))
    assert len(sent) == attempts
    assert responses[0]["headers"] == [(b"x-ratelimit-api_key-remaining-requests", b"2")]
    assert used(callback, "one") == (0 if "Connect" in str(cause) else attempts)


def test_limits_of_callers_can_be_left_to_litellm(monkeypatch):
    monkeypatch.setenv("QUOTUM_NODE", uuid.uuid4().hex)
    monkeypatch.setenv("QUOTUM_CALLERS", "pod")
    hooks = quotum.litellm.Callback()
    who = SimpleNamespace(api_key="hash", rpm_limit=1)
    for _ in range(3):
        asyncio.run(hooks.async_pre_call_hook(who, None, {"model": "gpt", "messages": MESSAGES}, "completion"))
    monkeypatch.setenv("QUOTUM_CALLERS", "nobody")
    with pytest.raises(ValueError, match="QUOTUM_CALLERS: 'nobody'"):
        quotum.litellm.Callback()


def test_a_priority_takes_its_part_of_a_deployments_limit(callback, monkeypatch):
    reserved = {"prod": 0.9, "dev": {"type": "rpm", "value": 10}}
    monkeypatch.setattr(litellm, "priority_reservation", reserved, raising=False)
    monkeypatch.setattr(litellm, "priority_reservation_settings", SimpleNamespace(default_priority=0.5), raising=False)
    callback.router.model_list = [a_deployment("one", rpm=100)]

    async def asked(**who: Any) -> None:
        data = {"model": "gpt", "messages": MESSAGES}
        await callback.hooks.async_pre_call_hook(SimpleNamespace(**who), None, data, "acompletion")
        await callback.hooks.async_filter_deployments("gpt", callback.router.model_list, MESSAGES, {"max_tokens": 300})

    for who in (
        {"metadata": {"priority": "dev"}, "team_metadata": {"priority": "prod"}},
        {"metadata": {"priority": "dev"}, "team_metadata": None},
        {"metadata": {"priority": "unheard of"}},
        {},
    ):
        asyncio.run(asked(**who))
    [limit] = json.loads(callback.pod.status())["limits"]
    shared = {one["name"]: (one["weight"], one["quotas"][0]["used"]) for one in limit["classes"]}
    assert shared == {"default": (500, 2), "prod": (900, 1), "dev": (100, 1)}


@pytest.mark.parametrize("is_wildcard", [False, True])
def test_what_answers_say_of_a_providers_limit_is_learned(callback, is_wildcard):
    deployment = a_deployment("one", {"quotum": {"provider": "openai"}}, tpm=100_000)
    if is_wildcard:
        deployment["litellm_params"]["model"] = "openai/*"
    callback.router.model_list.append(deployment)
    told = {"llm_provider-x-ratelimit-limit-tokens": "100000", "x-ratelimit-remaining-tokens": "15000", "llm_provider-date": "now"}
    usage = SimpleNamespace(prompt_tokens=9, completion_tokens=1, total_tokens=10)
    answer = SimpleNamespace(_hidden_params={"additional_headers": told}, usage=usage)

    async def request() -> None:
        kwargs = {**deployment["litellm_params"], "model_info": deployment["model_info"], "messages": MESSAGES, "max_tokens": 300}
        await callback.hooks.async_pre_call_deployment_hook(kwargs, "acompletion")
        await callback.hooks.async_post_call_success_deployment_hook(kwargs, answer, "acompletion")

    asyncio.run(request())
    [limit] = json.loads(callback.pod.status())["limits"]
    assert limit.get("learned", []) == ([] if is_wildcard else [{"unit": "tokens", "limit": 100_000, "used_by_others": 50_000}])


def exchanged(callback, deployment: dict[str, Any], output: int | None) -> None:
    """Sends one request. It gets a response with so many output tokens, or a 429 without figures."""

    async def request() -> None:
        kwargs = {**deployment["litellm_params"], "model_info": deployment["model_info"], "messages": MESSAGES, "max_tokens": 100}
        await callback.hooks.async_pre_call_deployment_hook(kwargs, "acompletion")
        if output is None:
            error = litellm.RateLimitError("Resource exhausted", llm_provider="vertex_ai", model="gemini")
            await callback.hooks.async_post_call_failure_deployment_hook(kwargs, error, "acompletion")
        else:
            usage = SimpleNamespace(prompt_tokens=10, completion_tokens=output, total_tokens=10 + output)
            await callback.hooks.async_post_call_success_deployment_hook(kwargs, SimpleNamespace(usage=usage), "acompletion")

    asyncio.run(request())


@pytest.mark.parametrize(
    ("model", "about", "weights", "expected"),
    [
        ("bedrock/converse/us.anthropic.claude-opus-4-8", {}, None, 15),
        ("bedrock/openai.gpt-oss-120b-1:0", {}, None, 1),
        ("bedrock/arn:aws:bedrock:us-east-1:1:application-inference-profile/a1", {}, None, 5),
        ("bedrock/arn:aws:bedrock:us-east-1:1:application-inference-profile/a1", {"base_model": "claude-sonnet-5"}, None, 10),
        ("bedrock/anthropic.claude-opus-4-8", {}, {"output": 3}, 3),
    ],
)
def test_bedrock_charges_output_by_the_model(callback, model, about, weights, expected):
    deployment = a_deployment("one", {"quotum": {"provider": "bedrock", "weights": weights}, **about}, model=model, tpm=100_000)
    callback.router.model_list.append(deployment)
    exchanged(callback, deployment, 100)
    assert used(callback, "one") == 10 + 100 * expected


def test_the_first_request_does_not_decide_a_wildcards_output_weight(callback):
    about = {"quotum": {"provider": "bedrock"}}
    callback.router.model_list.append(a_deployment("one", about, model="bedrock/*", tpm=100_000))
    exchanged(callback, a_deployment("one", about, model="bedrock/amazon.nova-pro-v1:0", tpm=100_000), 100)
    assert used(callback, "one") == 10 + 100 * 15


def test_only_repeated_429s_without_figures_lower_the_limit(callback):
    # Nothing is learned in the first and last 3 s of a minute.
    in_a_window_with(8.0)
    until(lambda: time.time() % 60 > 3.1)
    deployment = a_deployment("one", {"quotum": {"provider": "vertex"}}, tpm=100_000)
    callback.router.model_list.append(deployment)
    for output in [None, *[1] * 9] * 6:
        exchanged(callback, deployment, output)
    assert not json.loads(callback.pod.status())["limits"][0].get("learned")
    for _ in range(20):
        exchanged(callback, deployment, None)
    assert json.loads(callback.pod.status())["limits"][0]["learned"]


def test_one_keys_429s_do_not_lower_the_limit(callback):
    deployment = a_deployment("one", {"quotum": {"provider": "vertex"}}, tpm=100_000)
    callback.router.model_list.append(deployment)

    async def rejected(key: str) -> None:
        kwargs = {**deployment["litellm_params"], "model_info": deployment["model_info"], "messages": MESSAGES, "max_tokens": 100}
        await callback.hooks.async_pre_call_hook(SimpleNamespace(api_key=key), None, kwargs, "completion")
        await callback.hooks.async_pre_call_deployment_hook(kwargs, "acompletion")
        error = litellm.RateLimitError("Resource exhausted", llm_provider="vertex_ai", model="gemini")
        await callback.hooks.async_post_call_failure_deployment_hook(kwargs, error, "acompletion")

    # Nothing is learned in the first and last 3 s of a minute.
    in_a_window_with(8.0)
    until(lambda: time.time() % 60 > 3.1)
    for keys, is_lowered in [("a" * 20, False), ("ab" * 10, True)]:
        for key in keys:
            asyncio.run(rejected(key))
        assert bool(json.loads(callback.pod.status())["limits"][0].get("learned")) == is_lowered


def test_a_limit_that_is_shared_with_azure_has_its_bucket(callback):
    for number, provider in (("one", None), ("two", "azure")):
        callback.router.model_list.append(a_deployment(number, {"quotum": {"provider": provider, "limit_id": "l"}}, tpm=100_000))
    assert filtered(callback)
    [limit] = json.loads(callback.pod.status())["limits"]
    assert len(limit["quotas"]) == 2


def test_an_exception_says_what_is_left_too():
    headers = {"x-ratelimit-remaining-tokens": "0", "retry-after": "7"}
    refused = SimpleNamespace(status_code=429, response=SimpleNamespace(headers=headers))
    assert quotum._private.told(refused) == {"x-ratelimit-remaining-tokens": "0"}
    assert quotum._private.told(ValueError()) == {}


@pytest.mark.parametrize(
    ("params", "request_", "is_always_on", "is_marked"),
    [
        ({}, {}, False, False),
        ({"cache_control_injection_points": []}, {"enable_prompt_caching": False}, False, False),
        ({"cache_control_injection_points": [{"location": "message", "role": "system"}]}, {}, False, True),
        ({}, {"cache_control_injection_points": [{"location": "message", "index": -1}]}, False, True),
        ({}, {"enable_prompt_caching": True}, False, True),
        ({}, {"cache_control": {"type": "ephemeral"}}, False, True),
        ({}, {}, True, True),
    ],
)
def test_the_pod_is_told_of_cache_markers_that_litellm_will_add(monkeypatch, params, request_, is_always_on, is_marked):
    monkeypatch.setattr(litellm, "enable_anthropic_prompt_caching", is_always_on, raising=False)
    bodies = SimpleNamespace(serialize=lambda fields, snapshot: fields)
    size = quotum._sizing.Sizer("gpt", request_, MESSAGES, bodies).at(a_deployment("one", **params))
    assert ("cache_control" in size.body) == is_marked
