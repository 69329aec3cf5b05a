"""The callback changes nothing but the limit: real proxies with and without it, and every route that runs a model.

Limits are daily ones whose day ends hours from now.
"""

import json
import time
from types import SimpleNamespace

import httpx
import pytest
from websockets.sync.client import connect

from fleet import Proxy, config
from machine import free_ports, starting, until
from provider import TOKENS, Provider

DAY = {"daily_reset_time": time.strftime("%H:00", time.gmtime(time.time() + 12 * 3_600)), "tpd": 10**6}
KEY = {"authorization": "Bearer sk-test"}
CHAT = {"messages": [{"role": "user", "content": "Hi"}]}
CLAUDE, GEMINI = "anthropic/claude-sonnet-4-5", "gemini/gemini-2.5-flash"
STRATEGIES = ["least-busy", "latency-based-routing", "cost-based-routing", "usage-based-routing", "usage-based-routing-v2"]
TURNS = 8

# A filter that quotum cannot know, listed after it. Its choice depends on how often it has been called.
FILTER = """
from litellm.integrations.custom_logger import CustomLogger

class InTurn(CustomLogger):
    calls = 0

    async def async_filter_deployments(self, model, healthy_deployments, *arguments, **keywords):
        if model != "custom":
            return healthy_deployments
        self.calls += 1
        return [healthy_deployments[self.calls % len(healthy_deployments)]]

handler = InTurn()
"""

TAGGED = [{"tags": [tag], "info": {"enable_tag_filtering": True}} for tag in ("default", "paid", "other")]
PRICES = {"input_cost_per_token": 0.01, "output_cost_per_token": 0.01}
# The settings of each model's deployments, whose accounts are MODEL-0, MODEL-1 and so on.
GROUPS = {
    **dict.fromkeys(["stored", "session", "sticky", "custom"], [{}] * 3),
    "cache": [{"model": CLAUDE}] * 3,
    "tags": TAGGED,
    "order": [{"order": 2}, {"order": 1}, {"order": 3}],
    "weight": [{"weight": 0}, {"weight": 1}, {"weight": 0}],
    "budget": [{"max_budget": 0.01, "budget_duration": "1d", "order": 1, **PRICES}, {"order": 2}],
    "cheapest": [{**PRICES, "input_cost_per_token": price} for price in (0.3, 0.1, 0.2)],
    "full-stored": [{"rpd": 1}] * 3,
    "full-session": [{"rpd": 1, "order": order} for order in (1, 2)],
    "full-tags": [{**tagged, "rpd": 1} for tagged in TAGGED],
    "full-order": [{"rpd": 1, "order": order, "model": f"openai/model-{order}"} for order in (2, 1, 3)],
}

CONTENTS = {"contents": [{"role": "user", "parts": [{"text": "TEXT"}]}], "generationConfig": {"maxOutputTokens": 20}}
ASK = {"messages": [{"role": "user", "content": "TEXT"}], "max_tokens": 20}
# The provider's model, the path and the body. The last value says whether the response reports usage.
ROUTES = {
    "chat": ("openai/gpt-4o", "/v1/chat/completions", ASK, True),
    "cursor": ("openai/gpt-4o", "/cursor/chat/completions", ASK, True),
    "queue": ("openai/gpt-4o", "/queue/chat/completions", {**ASK, "priority": 1}, True),
    "completions": ("text-completion-openai/davinci-002", "/v1/completions", {"prompt": "TEXT"}, True),
    "embeddings": ("openai/text-embedding-3-small", "/v1/embeddings", {"input": "TEXT"}, True),
    "responses": ("openai/gpt-4o", "/v1/responses", {"input": "TEXT"}, True),
    "compact": ("openai/gpt-4o", "/v1/responses/compact", {"input": "TEXT"}, True),
    "messages": (CLAUDE, "/v1/messages", ASK, True),
    "gemini": (GEMINI, "/v1beta/models/gemini:generateContent", CONTENTS, True),
    "gemini-stream": (GEMINI, "/v1beta/models/gemini-stream:streamGenerateContent", CONTENTS, True),
    "interactions": (GEMINI, "/v1beta/interactions", {"input": "TEXT"}, True),
    "rerank": ("hosted_vllm/reranker", "/v1/rerank", {"query": "q", "documents": ["TEXT"]}, True),
    "moderations": ("openai/omni-moderation-latest", "/v1/moderations", {"input": "TEXT"}, False),
    "speech": ("openai/tts-1", "/v1/audio/speech", {"input": "TEXT", "voice": "alloy"}, False),
    "transcriptions": ("openai/whisper-1", "/v1/audio/transcriptions", {"prompt": "TEXT", "FILE": "file"}, False),
    "images": ("openai/gpt-image-1", "/v1/images/generations", {"prompt": "TEXT"}, False),
    "edits": ("openai/gpt-image-1", "/v1/images/edits", {"prompt": "TEXT", "FILE": "image"}, False),
    "videos": ("openai/sora-2", "/v1/videos", {"prompt": "TEXT"}, False),
    "ocr": ("mistral/ocr", "/v1/ocr", {"document": {"type": "document_url", "document_url": "http://a.invalid/TEXT"}}, False),
}
# LiteLLM relays a WebSocket to OpenAI, and sends each turn over HTTP to other providers.
SOCKETS = {"relayed": "openai/gpt-5", "relayed-named": "openai/gpt-5", "converted": "deepseek/deepseek-chat"}


def settings(provider, callbacks):
    entry, one_slot = provider.entry, {"quotum": {"max_parallel_requests": 1}}
    models = [entry(name, f"{name}-{at}", **DAY, **own) for name, group in GROUPS.items() for at, own in enumerate(group)]
    models += [entry(name, name, route[0], rpd=1, **DAY | {"tpd": 20_000}) for name, route in ROUTES.items()]
    models += [entry(name, name, model, one_slot, rpd=4, **DAY) for name, model in SOCKETS.items()]
    models += [entry("failing", "is-broken", **DAY), entry("throttled", "is-throttled", **DAY)]
    router = {
        "num_retries": 0,
        "optional_pre_call_checks": ["responses_api_deployment_check", "session_affinity", "prompt_caching"],
        "model_group_affinity_config": {"sticky": ["deployment_affinity"]},
        "fallbacks": [{"failing": ["weight"]}],
    }
    written = config(*models, router=router, ssl_verify=False, callbacks=[*callbacks, "in_turn.handler"])
    written["general_settings"]["master_key"] = "sk-test"
    return written


@pytest.fixture(scope="module")
def rig(version):
    provider, admin, proxies = Provider(), f"127.0.0.1:{free_ports(1)[0]}", []
    environment = {"QUOTUM_ADMIN_LISTEN": admin, "LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS": "True"}
    try:
        with starting():
            for callbacks in ([], ["quotum.litellm.handler"]):
                proxies += [Proxy(settings(provider, callbacks), environment, [], {"in_turn": FILTER}, version)]
            plain, limited = (proxy.wait() for proxy in proxies)
        yield SimpleNamespace(provider=provider, plain=plain, limited=limited, admin=admin)
        assert "is not as quotum knows it" not in limited.log.read_text()
        assert "without a limit check" not in limited.log.read_text()
    finally:
        for proxy in proxies:
            proxy.close()


def charged(rig, account):
    """Returns the requests and tokens of an account, once no reservation is open."""

    def settled():
        status = httpx.get(f"http://{rig.admin}/status").json()
        return status["pod"]["open"] == 0 and status

    [limit] = [limit for limit in until(settled, 20.0)["limits"] if limit["limit_id"] == account]
    used = {quota["unit"]: quota["used"] for quota in limit["quotas"]}
    return used.get("requests"), used["tokens"]


def chat(proxy, model, headers=None, **fields):
    return proxy.post("/v1/chat/completions", {"model": model, **CHAT, **fields}, **headers or {})


def place(response):
    return response.headers["x-litellm-model-id"] if response.status_code == 200 else response.status_code


def moves(ask):
    """Returns how often a conversation changes its deployment. Some affinities are stored after the response."""
    until(lambda: len({place(ask()) for _ in range(TURNS)}) == 1, 20.0)
    places = [place(ask()) for _ in range(TURNS)]
    assert all(isinstance(it, str) for it in places)
    return len(set(places)) - 1


def follow_up(proxy, model):
    first = proxy.post("/v1/responses", {"model": model, "input": "Hi"})
    return first, proxy.post("/v1/responses", {"model": model, "input": "Hi", "previous_response_id": first.json()["id"]})


def places(model, **fields):
    return lambda proxy: [place(chat(proxy, model, **fields)) for _ in range(TURNS)]


def after_budget(proxy):
    return place(chat(proxy, "budget")), until(lambda: place(chat(proxy, "budget")) != "budget-0"), places("budget")(proxy)


def session(strategy):
    headers = {"x-litellm-session-id": f"session-with-{strategy}"}
    return lambda proxy: moves(lambda: chat(proxy, "session", headers, **by(strategy)))


def by(strategy):
    return {"routing_strategy": strategy}


CACHED = [{"role": "user", "content": [{"type": "text", "text": "word " * 3_000, "cache_control": {"type": "ephemeral"}}]}]
# What each case observes, and what LiteLLM alone gives.
CASES = {
    "stored response": (lambda proxy: {len(set(map(place, follow_up(proxy, "stored")))) for _ in range(TURNS)}, {1}),
    "key affinity": (lambda proxy: moves(lambda: chat(proxy, "sticky")), 0),
    "prompt cache": (lambda proxy: moves(lambda: chat(proxy, "cache", messages=CACHED)), 0),
    "unknown filter": (places("custom"), [f"custom-{turn % 3}" for turn in range(1, TURNS + 1)]),
    "default tag": (places("tags"), ["tags-0"] * TURNS),
    "weight": (places("weight"), ["weight-1"] * TURNS),
    "cost": (places("cheapest", **by("cost-based-routing")), ["cheapest-1"] * TURNS),
    "budget": (after_budget, ("budget-0", True, ["budget-1"] * TURNS)),
    "fallback": (places("failing"), ["weight-1"] * TURNS),
}
for strategy in ["simple-shuffle", *STRATEGIES]:
    CASES[f"session, {strategy}"] = (session(strategy), 0)
    CASES[f"tag, {strategy}"] = (places("tags", metadata={"tags": ["paid"]}, **by(strategy)), ["tags-1"] * TURNS)
    CASES[f"order, {strategy}"] = (places("order", **by(strategy)), ["order-1"] * TURNS)


@pytest.mark.parametrize("name", CASES)
def test_below_the_limit_litellm_routes_as_without_the_callback(rig, name):
    observe, expected = CASES[name]
    assert observe(rig.plain) == expected
    assert observe(rig.limited) == expected


def assert_rejected(response):
    assert response.status_code == 429, response.text
    assert response.headers["x-quotum-refused-by"] == "quotum" and "requests" in response.headers["x-quotum-limit"]
    assert int(response.headers["retry-after"]) > 0


def test_a_request_for_one_full_deployment_is_not_sent_to_another(rig):
    before, proxy = len(rig.provider.accounts), rig.limited
    pairs = [
        follow_up(proxy, "full-stored"),
        [chat(proxy, "full-session", {"x-litellm-session-id": "one-session"}) for _ in range(2)],
        [chat(proxy, "full-tags", metadata={"tags": ["paid"]}) for _ in range(2)],
    ]
    assert rig.provider.accounts[before:] == [place(first) for first, _ in pairs]
    for _, second in pairs:
        assert_rejected(second)


def test_other_requests_go_on_to_the_next_order(rig):
    assert places("full-order")(rig.limited)[:4] == ["full-order-1", "full-order-0", "full-order-2", 429]


def test_a_providers_429_costs_no_tokens_and_is_not_marked_as_ours(rig):
    response = chat(rig.limited, "throttled")
    assert response.status_code == 429 and "x-quotum-refused-by" not in response.headers
    assert charged(rig, "is-throttled")[1] == 0


@pytest.mark.parametrize("name", ROUTES)
def test_a_route_reserves_by_size_and_settles(rig, name):
    _, path, body, has_usage = ROUTES[name]

    def send(text):
        fields = {"model": name, **json.loads(json.dumps(body).replace("TEXT", text))}
        file = fields.pop("FILE", None)
        content = {"data": fields, "files": {file: ("a.png", b"\x89PNG")}} if file else {"json": fields}
        return httpx.post(rig.limited.url + path, headers=KEY, timeout=60, **content)

    large = send("word-" * 50_000)
    assert (large.status_code, large.headers.get("x-quotum-reason")) == (429, "too_large"), large.text[:500]
    small = send("Hi")
    assert small.status_code == 200, small.text
    assert_rejected(send("Hi"))
    requests, tokens = charged(rig, name)
    assert requests == rig.provider.accounts.count(name) == 1
    assert tokens == TOKENS or not has_usage


@pytest.mark.parametrize("name", SOCKETS)
def test_each_turn_on_a_websocket_counts(rig, name):
    def turn(socket, text="Hi"):
        socket.send(json.dumps({"type": "response.create", "model": name, "input": text}))
        events = (json.loads(socket.recv(60)) for _ in range(100))
        return next(event for event in events if event["type"] in ("response.completed", "error"))

    url = f"ws://127.0.0.1:{rig.limited.port}/v1/responses{f'?model={name}' if name.endswith('named') else ''}"
    with connect(url, additional_headers=KEY, proxy=None) as socket:
        ends = [turn(socket, text) for text in ("Hi", "invalid", "Hi", "Hi", "Hi", "Hi")]
        served = rig.provider.accounts.count(name)
        assert served == sum(end["type"] == "response.completed" for end in ends) >= 3, ends
        assert charged(rig, name) == (4, served * TOKENS)
    if not name.endswith("named"):
        with connect(url, additional_headers=KEY, proxy=None) as socket:
            ends.append(turn(socket))
    assert all(end["status"] == 429 and "retry-after" in end["headers"] for end in ends[4:]), ends


def test_what_is_not_limited_or_shared_is_logged_once(rig):
    for _ in range(2):
        httpx.get(f"{rig.limited.url}/health?model=throttled", headers=KEY, timeout=60)
    log = rig.limited.log.read_text()
    assert log.count("Not limited: health checks of models (/health)") == 1
    assert log.count("Not shared between pods: a deployment's max_budget") == 1
