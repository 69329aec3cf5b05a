"""Compares the callback with LiteLLM's own limiter on generated configurations, in one process.

Usage: python differential.py [COUNT]. It needs LiteLLM and quotum but not pytest, so that it runs with every version.
Each configuration's requests go through LiteLLM's real proxy app to an upstream on loopback, first without the callback
and then with it. The first pass reads which limits LiteLLM checked and what its counters hold. The second reads which
limits the callback reserved in and what quotum charged. Every difference is printed, and the exit code is then 1.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import random
import re
import statistics
import sys
import uuid
from collections import Counter
from dataclasses import dataclass
from typing import Any

os.environ |= {"LITELLM_LOCAL_MODEL_COST_MAP": "True", "LITELLM_LOG": "CRITICAL", "QUOTUM_NODE": uuid.uuid4().hex}

import httpx
import litellm
from aiohttp import web
from litellm.integrations.custom_logger import CustomLogger
from litellm.litellm_core_utils.logging_worker import GLOBAL_LOGGING_WORKER
from litellm.proxy import proxy_server
from litellm.proxy._types import UserAPIKeyAuth
from litellm.proxy.auth.user_api_key_auth import user_api_key_auth
from litellm.proxy.hooks import parallel_request_limiter_v3 as v3

import quotum.litellm
from machine import until

# The quotum counter that corresponds to each LiteLLM counter. Released names must not change.
NAMES = {
    "api_key": "key",
    "user": "user",
    "team": "team",
    "team_member": "team member",
    "end_user": "end user",
    "organization": "organization",
    "tag": "tag",
    "tag_per_key": "key and tag",
    "agent": "agent",
    "customer_org": "customer organization",
    "model_per_customer_org": "customer organization and model",
    "model_per_key": "key and model",
    "model_per_team": "team and model",
    "model_per_end_user": "end user and model",
    "model_per_project": "project and model",
    "model_per_organization": "organization and model",
    **{
        f"model_per_{owner}_{suffix}": f"{owner} and model ({tokens})"
        for owner in ("key", "team", "project")
        for suffix, tokens in (("itpm", "input"), ("otpm", "output"))
    },
}
ALIASES = {"nickname": "gpt", "other:nickname": "ft:gpt"}
MODELS = ["gpt", "ft:gpt", "usual", "claude", *ALIASES]

# Each limit's amount and usage, by counter and unit: ("team", "red", "tokens") -> (1000, 17)
Counted = dict[tuple[str, str, str], tuple[int, float]]


def mean_of_kinds(counted: Counted) -> Counted:
    """Averages the counters of one kind and unit, because quotum's metrics only have their sum."""

    def mean(each: str, unit: str) -> float:
        return statistics.mean(used for limit, (_, used) in counted.items() if (limit[0], limit[2]) == (each, unit))

    return {limit: (amount, mean(limit[0], limit[2])) for limit, (amount, _) in counted.items()}


@dataclass
class Case:
    """A caller, LiteLLM's settings and a request."""

    who: dict[str, Any]
    token_rate_limit_type: str | None
    path: str
    body: dict[str, Any]
    # What the upstream reports: prompt, cached and completion tokens.
    usage: tuple[int, int, int]
    status: int
    # Whether the request is sent twice, and LiteLLM's cache has the second response.
    is_repeated: bool
    # The hook that calls a model itself, and what it adds to the request's metadata. With None, it passes no metadata.
    inner: tuple[str, dict[str, Any] | None] | None = None


INNER_CALLS = list(
    itertools.product(
        ("before routing", "before sending", "after the response"),
        (None, {}, {"internal_call_origin": "llm_as_a_judge_guardrail"}, {"internal_call_origin": "autorouter_compaction"}),
    )
)


def with_inner_call(seed: int, run: str) -> Case:
    who = {"api_key": f"sk-inner-{run}{seed}", "tpm_limit": 10**6, "rpm_limit": 10**5}
    who |= {"team_id": f"inner-{run}{seed}", "team_tpm_limit": 10**7}
    body = {"model": "gpt", "messages": [{"role": "user", "content": "Hello."}], "max_tokens": 200}
    return Case(who, None, "/v1/chat/completions", body, (50, 20, 100), 200, False, INNER_CALLS[seed])


def generate(seed: int, run: str) -> Case:
    """Returns a configuration. `run` is part of every id, so that the passes do not share counters."""
    draw, name = random.Random(seed), f"{run}{seed}"
    # All amounts differ, and are so large that no request is rejected.
    amounts = itertools.count(1_000_000 + seed * 1_000)
    model = draw.choice([*MODELS, "gpt-id"])
    likely = [model, ALIASES.get(model, "gpt" if model == "gpt-id" else model), draw.choice(MODELS)]

    def some(chance: float, *fields: str) -> dict[str, int]:
        return {field: next(amounts) for field in fields if draw.random() < chance}

    def per_model(*units: str, prefix: str = "") -> dict[str, Any]:
        return {f"{prefix}model_{unit}_limit": some(0.6, *likely) for unit in units if draw.random() < 0.4}

    who: dict[str, Any] = {"api_key": f"sk-{name}", **some(0.5, "tpm_limit", "rpm_limit")}
    who["metadata"] = per_model("tpm", "rpm", "itpm", "otpm")
    # A dynamic limit depends on the failures of earlier cases, so only a model without such limits fails.
    may_fail = ALIASES.get(model, model) == "ft:gpt"
    who["metadata"] |= {f"{unit}_limit_type": "dynamic" for unit in ("tpm", "rpm") if not may_fail and draw.random() < 0.1}
    for field, prefix in (("user", "user"), ("team", "team"), ("end_user", "end_user"), ("org", "organization")):
        if draw.random() < 0.7:
            who |= {f"{field}_id": f"{field}:{name}", **some(0.5, f"{prefix}_tpm_limit", f"{prefix}_rpm_limit")}
    if "team_id" in who:
        who["team_metadata"] = per_model("tpm", "rpm", "itpm", "otpm")
        if draw.random() < 0.4:
            who["team_metadata"]["model_tpm_limit_counts_cached_tokens"] = {draw.choice(likely): True}
        if "user_id" in who:
            who |= some(0.4, "team_member_tpm_limit", "team_member_rpm_limit")
    if "end_user_id" in who:
        who |= per_model("tpm", "rpm", prefix="end_user_")
    if "org_id" in who:
        who["organization_metadata"] = per_model("tpm", "rpm")
    if draw.random() < 0.5:
        who |= {"project_id": f"project-{name}", "project_metadata": per_model("tpm", "rpm", "itpm", "otpm")}
    if draw.random() < 0.25:
        who["model_max_budget"] = {draw.choice(likely): some(0.7, "tpm_limit", "rpm_limit")}
    if draw.random() < 0.1:
        who["budget_throttle_pct"] = 0.5
    if draw.random() < 0.2:
        scope = {"key": "customer_org", "entity_id": f"customer-{name}", **some(0.6, "tpm_limit", "rpm_limit")}
        who["customer_hierarchy"] = {"customer_org_id": scope["entity_id"], "scopes": [scope | per_model("tpm", "rpm")]}

    text = f"Hello, {name}."
    chat = {"messages": [{"role": "user", "content": text}], "max_tokens": 200}
    requests = [("chat/completions", chat), ("chat/completions", chat | {"stream": True})]
    if model == "claude":
        requests += [("messages", chat), ("messages", chat | {"stream": True})]
    else:
        requests += [*requests, ("embeddings", {"input": text}), ("responses", {"input": text, "max_output_tokens": 200})]
    path, body = draw.choice(requests)
    if path == "chat/completions" and draw.random() < 0.3:
        body = body | {"metadata": {"tags": [f"tag-{name}"]}}
        who["metadata"]["tag_rpm_limit"] = some(0.7, f"tag-{name}")
    prompt = draw.randint(10, 900)
    usage = (prompt, draw.choice([0, draw.randint(1, prompt), prompt]), draw.randint(1, 200))
    status = draw.choice([200, 200, 400, 500]) if may_fail else 200
    is_repeated = status == 200 and path == "chat/completions" and draw.random() < 0.15
    counts = draw.choice([None, "total", "input", "output", "misspelled"])
    return Case(who, counts, f"/v1/{path}", {"model": model, **body}, usage, status, is_repeated)


def upstream_response(path: str, is_stream: bool, case: Case) -> web.Response:
    """Returns what OpenAI or Anthropic would, with the usage of the case."""
    prompt, cached, completion = case.usage
    if case.status != 200:
        return web.json_response({"error": {"message": "No.", "type": "api_error"}}, status=case.status)
    whole: dict[str, Any] = {"id": "1", "model": "m"}
    events: list[dict[str, Any]] = []
    if path.endswith("/embeddings"):
        whole |= {"object": "list", "data": [{"object": "embedding", "index": 0, "embedding": [0.5]}]}
        whole["usage"] = {"prompt_tokens": prompt, "total_tokens": prompt}
    elif path.endswith("/responses"):
        whole |= {"object": "response", "created_at": 1, "status": "completed", "output": []}
        whole["usage"] = {"input_tokens": prompt, "output_tokens": completion, "total_tokens": prompt + completion}
        whole["usage"]["input_tokens_details"] = {"cached_tokens": cached}
    elif path.endswith("/messages"):
        whole |= {
            "type": "message",
            "role": "assistant",
            "content": [{"type": "text", "text": "Hi."}],
            "stop_reason": "end_turn",
        }
        whole["usage"] = {"input_tokens": prompt - cached, "cache_read_input_tokens": cached, "output_tokens": completion}
        events = [
            {"type": "message_start", "message": whole | {"content": [], "usage": whole["usage"] | {"output_tokens": 1}}},
            {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
            {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": "Hi."}},
            {"type": "content_block_stop", "index": 0},
            {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": whole["usage"]},
            {"type": "message_stop"},
        ]
    else:
        choice, message = {"index": 0, "finish_reason": "stop"}, {"role": "assistant", "content": "Hi."}
        usage = {"prompt_tokens": prompt, "completion_tokens": completion, "total_tokens": prompt + completion}
        used = {"usage": usage | {"prompt_tokens_details": {"cached_tokens": cached}}}
        chunk = whole | {"object": "chat.completion.chunk", "created": 1}
        events = [chunk | {"choices": [choice | {"delta": message}]}, chunk | {"choices": [], **used}]
        whole |= {"object": "chat.completion", "created": 1, "choices": [choice | {"message": message}], **used}
    headers = {"x-ratelimit-limit-tokens": "500000", "x-ratelimit-remaining-tokens": "499000"}
    if not is_stream:
        return web.json_response(whole, headers=headers)
    lines = ((f"event: {event['type']}\n" if "type" in event else "") + f"data: {json.dumps(event)}\n\n" for event in events)
    end = "" if path.endswith("/messages") else "data: [DONE]\n\n"
    return web.Response(text="".join(lines) + end, content_type="text/event-stream", headers=headers)


class Observer(CustomLogger):
    """Reads what LiteLLM's limiter checked, and reports when a request has been logged."""

    def __init__(self, counter: Any) -> None:
        super().__init__()
        self.counter = counter
        # What each token counter held when the first request was sent: its reservation.
        self.reserved: dict[tuple[str, str], int] = {}
        self.statuses: list[Any] = []
        self.logged = asyncio.Semaphore(0)

    async def async_pre_call_deployment_hook(self, kwargs: Any, call_type: Any) -> None:
        self.statuses = (v3.get_request_stash().rate_limit_response or {}).get("statuses", [])
        for status in self.statuses:
            scope = (status["descriptor_key"], status["descriptor_value"])
            self.reserved.setdefault(scope, int(self.counter(*scope, "tokens") or 0))

    async def async_log_success_event(self, *_: Any, **__: Any) -> None:
        self.logged.release()

    async def async_post_call_failure_hook(self, *_: Any, **__: Any) -> None:
        self.logged.release()


class InnerCaller(CustomLogger):
    """Calls an embedding model from a hook, as a semantic cache or a guardrail does."""

    pending: Any = None

    async def call(self, hook: str, request: Any) -> None:
        if self.pending and self.pending[0] == hook:
            added, self.pending = self.pending[1], None
            metadata = {} if added is None else request["metadata"] | added
            await proxy_server.llm_router.aembedding(model="gpt", input="Hello.", metadata=metadata)

    async def async_pre_call_hook(self, user_api_key_dict: Any, cache: Any, data: Any, call_type: Any) -> None:
        await self.call("before routing", data)

    async def async_pre_call_deployment_hook(self, kwargs: Any, call_type: Any) -> None:
        await self.call("before sending", kwargs)

    async def async_post_call_success_hook(self, data: Any, user_api_key_dict: Any, response: Any) -> None:
        await self.call("after the response", data)


class RecordingPod:
    """The callback's real pod. It also records in which limits the callback reserves."""

    def __init__(self, pod: Any) -> None:
        self.pod = pod
        self.payers: list[dict[str, Any]] = []

    def pay(self, payers: str, *request: str) -> Any:
        self.payers += json.loads(payers)
        return self.pod.pay(payers, *request)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.pod, name)


class Proxy:
    """LiteLLM's proxy app in this process, and its upstream."""

    case: Case

    async def start(self) -> None:
        async def respond(request: web.Request) -> web.Response:
            return upstream_response(request.path, bool((await request.json()).get("stream")), self.case)

        app = web.Application()
        app.router.add_post("/{path:.*}", respond)
        self.upstream = web.AppRunner(app)
        await self.upstream.setup()
        await web.TCPSite(self.upstream, "127.0.0.1", 0).start()
        base = f"http://127.0.0.1:{self.upstream.addresses[0][1]}"

        def entry(name: str, about: dict[str, Any] | None = None, **params: Any) -> dict[str, Any]:
            params = {"model": "openai/gpt-4o", "api_base": base, "api_key": "k", "max_retries": 0, **params}
            return {"model_name": name, "litellm_params": params, "model_info": {"id": f"{name}-id", **(about or {})}}

        models = [entry("gpt", tpm=10**9), entry("ft:gpt"), entry("claude", model="anthropic/claude-sonnet-4-5")]
        models.append(entry("usual", default_api_key_rpm_limit=900_001, default_api_key_tpm_limit=900_002))
        models.append(entry("learns", {"quotum": {"provider": "openai"}}, tpm=10**6))
        router = litellm.Router(model_list=models, model_group_alias=ALIASES, num_retries=0, disable_cooldowns=True)
        proxy_server.llm_router, proxy_server.llm_model_list = router, models
        proxy_server.proxy_logging_obj._init_litellm_callbacks(llm_router=router)
        self.limiter = proxy_server.proxy_logging_obj.get_proxy_hook("parallel_request_limiter")
        self.observer = Observer(self.counter)
        self.inner_caller = InnerCaller()
        litellm.callbacks += [self.observer, self.inner_caller]
        litellm.cache = litellm.Cache(type="local", mode="default_off")
        proxy_server.app.dependency_overrides[user_api_key_auth] = lambda: self.who
        self.client = httpx.AsyncClient(transport=httpx.ASGITransport(proxy_server.app), base_url="http://litellm.invalid")

    def add_callback(self) -> None:
        self.pod = quotum.litellm.handler._admission.pod = RecordingPod(quotum.litellm.handler.pod)
        litellm.callbacks.insert(0, quotum.litellm.handler)
        quotum.litellm.handler._deployments.declare(proxy_server.llm_model_list)
        until(lambda: self.pod.seat == "owner", 30.0, "the pod's start")

    async def send(self, case: Case) -> None:
        self.case = case
        # Older versions keep their counters in a cache of limited size, which would evict those of this case.
        self.limiter.internal_usage_cache.dual_cache.in_memory_cache.flush_cache()
        proxy_server.general_settings.pop("token_rate_limit_type", None)
        if case.token_rate_limit_type:
            proxy_server.general_settings["token_rate_limit_type"] = case.token_rate_limit_type
        for _ in range(1 + case.is_repeated):
            self.who = UserAPIKeyAuth(**case.who, request_route=case.path)
            self.observer.logged, self.inner_caller.pending = asyncio.Semaphore(0), case.inner
            before = asyncio.all_tasks()
            response = await self.client.post(case.path, json=case.body | {"cache": {"use-cache": case.is_repeated}})
            assert response.status_code == case.status, f"{case}: {response.text}"
            for _ in range(2 if case.inner else 1):
                await asyncio.wait_for(self.observer.logged.acquire(), 60)
            await GLOBAL_LOGGING_WORKER.flush()
            # LiteLLM also logs and writes its cache in tasks of their own.
            started = asyncio.all_tasks() - before
            await asyncio.gather(*(task for task in started if re.search("success|failure|cache", repr(task.get_coro()))))

    def counter(self, kind: str, value: str, unit: str) -> int | None:
        if hasattr(self.limiter, "rate_limits"):
            return self.limiter.rate_limits.local([v3.RateLimitScope(kind, value).counter(unit)])[0]
        return self.limiter.internal_usage_cache.dual_cache.in_memory_cache.get_cache(f"{{{kind}:{value}}}:{unit}")

    async def by_litellm(self, case: Case) -> tuple[Counted, Counted]:
        """Returns LiteLLM's counters, and the same without the reservations that it is known to leak."""
        await self.send(case)
        counted: Counted = {}
        without_leaks: Counted = {}
        for status in self.observer.statuses:
            kind, value, unit = status["descriptor_key"], status["descriptor_value"], status["rate_limit_type"]
            used = int(self.counter(kind, value, unit) or 0)
            limit = (NAMES.get(kind, kind), self.neutral(value), unit)
            counted[limit] = (status["current_limit"], used)
            # Before 1.112 a reservation can remain in input and output limits, and after a failure.
            leaks = not hasattr(v3, "run_scoped") and unit == "tokens" and (kind.endswith("tpm") or case.status != 200)
            leaked = self.observer.reserved[kind, value] * (1 + case.is_repeated) if leaks else 0
            without_leaks[limit] = (status["current_limit"], used - leaked)
        return mean_of_kinds(counted), mean_of_kinds(without_leaks)

    def charged(self) -> Counter[tuple[str, str]]:
        series = r'^quotum_caller_(tokens|requests)_total\{each="([^"]*)"(?:,outcome="admitted")?\} (\d+)'
        found = re.findall(series, self.pod.metrics(), re.M)
        return Counter({(each, unit): int(amount) for unit, each, amount in found})

    async def by_quotum(self, case: Case) -> Counted:
        before, self.pod.payers = self.charged(), []
        await self.send(case)
        charged, counted = self.charged() - before, {}
        # The metrics have one series for each kind. A request for a deployment's id may have two limits of a kind.
        kinds = Counter(each for each, _ in {(payer["each"], tuple(payer["values"])) for payer in self.pod.payers})
        for payer in self.pod.payers:
            for field, unit in (("tpm", "tokens"), ("rpm", "requests")):
                if field in payer:
                    used = charged[payer["each"], unit] / kinds[payer["each"]]
                    counted[payer["each"], self.neutral(":".join(payer["values"])), unit] = (payer[field], used)
        return counted

    def neutral(self, value: str) -> str:
        """Returns an id without what differs between the passes."""
        return value.replace(self.who.api_key, "KEY").replace("without", "").replace("with", "")

    async def learns_from_a_stream(self) -> bool:
        body = {"model": "learns", "messages": [{"role": "user", "content": "Hello."}], "stream": True}
        await self.send(Case({"api_key": "sk-free"}, None, "/v1/chat/completions", body, (10, 0, 5), 200, False))
        [limit] = [limit for limit in json.loads(self.pod.status())["limits"] if limit["limit_id"] == "learns-id"]
        return [(one["unit"], one["limit"]) for one in limit.get("learned", [])] == [("tokens", 500_000)]


async def main(count: int) -> int:
    proxy = Proxy()
    await proxy.start()
    cases = [(generate, seed) for seed in range(count)] + [(with_inner_call, seed) for seed in range(len(INNER_CALLS))]
    expected = [await proxy.by_litellm(make(seed, "without")) for make, seed in cases]
    proxy.add_callback()
    different = 0
    for (make, seed), (theirs, without_leaks) in zip(cases, expected):
        case = make(seed, "with")
        ours = await proxy.by_quotum(case)
        theirs |= {limit: counted for limit, counted in without_leaks.items() if ours.get(limit) == counted}
        if ours != theirs:
            different += 1
            print(case)
            for limit in sorted(ours.keys() | theirs.keys()):
                if ours.get(limit) != theirs.get(limit):
                    print(f"  {limit}: LiteLLM {theirs.get(limit)}, quotum {ours.get(limit)}")
    kinds = Counter(each for theirs, _ in expected for each, _, _ in theirs)
    learns = await proxy.learns_from_a_stream()
    await proxy.upstream.cleanup()
    print(json.dumps({"agree": count - different, "limits": kinds, "learns_from_a_stream": learns}))
    return int(different > 0 or not learns)


if __name__ == "__main__":
    sys.exit(asyncio.run(main(int(sys.argv[1]) if sys.argv[1:] else 200)))
