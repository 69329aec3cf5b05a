"""A deployment and a key are charged what reaches the provider, whatever LiteLLM adds to a request or does around it.

The charge to the deployment, by how the request ends:

- A response with usage: that usage.
- A stream without usage: LiteLLM's own token count.
- Speech or a transcription without usage: the text of the request, and no output.
- Any other response without usage, such as an image: the whole reservation.
- A response from LiteLLM's cache: nothing.
- A token count, or a request that reads, cancels or deletes a stored response or file: nothing. It is served even if
  the limit is spent.
- The client disconnects: the part that was streamed, by LiteLLM's count.
- A stream breaks off after some text: the prompt and that text, by LiteLLM's count. If neither the provider nor LiteLLM
  has counted the prompt, the whole reservation.
- A 4xx other than 408, also as a stream's error event before any text: one request and no tokens.
- The provider was not reached: nothing.
- Any other failure, also of a stream before any text: the prompt.
- The callback never learns the result, because of `"no-log": true` in a stream, a crash or a bug: the whole
  reservation.

Limits are daily ones whose day ends hours from now. Each test has its own deployment.
"""

import os
import re
import subprocess
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import httpx
import pytest

from counting_provider import CountingProvider
from fleet import Proxy, config
from machine import free_ports, starting, until

AUTH = """
from litellm.proxy._types import LitellmUserRoles, UserAPIKeyAuth

async def check(request, api_key):
    limit = 10_000 if api_key.startswith("sk-small") else 10_000_000
    return UserAPIKeyAuth(api_key=api_key, user_role=LitellmUserRoles.PROXY_ADMIN, tpm_limit=limit)
"""
DAY = {"daily_reset_time": time.strftime("%H:00", time.gmtime(time.time() + 12 * 3_600)), "tpd": 10**7, "rpd": 1_000}
GPT, CLAUDE, GEMINI = "openai/gpt-4o", "anthropic/claude-sonnet-4-5", "gemini/gemini-2.5-flash"
CHAT, MESSAGES, RESPONSES = "/v1/chat/completions", "/v1/messages", "/v1/responses"
BOUND = {"quotum": {"reserve": "bound"}}

MCP = [{"type": "mcp", "server_label": "tracker", "server_url": "litellm_proxy/mcp/tracker", "require_approval": "never"}]
SEARCH = [
    {"type": "web_search_20250305", "name": "web_search"},
    {"name": "other", "description": "Other.", "input_schema": {"type": "object"}},
]
CHAT_SEARCH = [{"type": "function", "function": {"name": "litellm_web_search", "parameters": {"type": "object"}}}]


def ask(path, text="Hello.", **fields):
    if path == RESPONSES:
        return {"input": text, **fields}
    return {"messages": [{"role": "user", "content": text}], **({"max_tokens": 1_000} if path == MESSAGES else {}), **fields}


# The provider's model, the path, the body, and how often the model runs.
KINDS = {
    "chat": (GPT, CHAT, ask(CHAT), 1),
    "responses": (GPT, RESPONSES, ask(RESPONSES), 1),
    "messages": (CLAUDE, MESSAGES, ask(MESSAGES), 1),
    "messages-to-openai": (GPT, MESSAGES, ask(MESSAGES), 1),
    "responses-to-claude": (CLAUDE, RESPONSES, ask(RESPONSES), 1),
    "chat-unused-mcp": (GPT, CHAT, ask(CHAT, tools=MCP), 1),
    "responses-unused-mcp": (GPT, RESPONSES, ask(RESPONSES, tools=MCP), 1),
    "chat-mcp": (GPT, CHAT, ask(CHAT, "CALL", tools=MCP), 2),
    "responses-mcp": (GPT, RESPONSES, ask(RESPONSES, "CALL", tools=MCP), 2),
    "chat-mcp-to-claude": (CLAUDE, CHAT, ask(CHAT, "CALL", tools=MCP), 2),
    "responses-mcp-to-claude": (CLAUDE, RESPONSES, ask(RESPONSES, "CALL", tools=MCP), 2),
    "messages-unused-search": (CLAUDE, MESSAGES, ask(MESSAGES, tools=SEARCH), 1),
    "messages-search": (CLAUDE, MESSAGES, ask(MESSAGES, "CALL", tools=SEARCH), 2),
    "chat-search": (GPT, CHAT, ask(CHAT, "CALL", tools=CHAT_SEARCH), 2),
}
KINDS |= {f"{name}-stream": (model, path, {**body, "stream": True}, runs) for name, (model, path, body, runs) in KINDS.items()}

COUNTS = {
    "count-messages": (CLAUDE, f"{MESSAGES}/count_tokens", ask(MESSAGES)),
    "count-responses": (GPT, f"{RESPONSES}/input_tokens", ask(RESPONSES)),
    "count-gemini": (GEMINI, "/v1beta/models/count-gemini:countTokens", {"contents": [{"parts": [{"text": "Hello."}]}]}),
    "count-utils": (GPT, "/utils/token_counter", ask(CHAT)),
}


def entry(provider, name, model=GPT, info=None, group=None, **params):
    base = f"{provider.url}/{name}{'' if model == CLAUDE else '/v1'}"
    params = {"model": model, "api_base": base, "api_key": "none", **DAY, **params}
    return {"model_name": group or name, "litellm_params": params, "model_info": {"id": name, **(info or {})}}


def settings(provider):
    models = [entry(provider, name, kind[0]) for name, kind in KINDS.items()]
    models += [entry(provider, name, kind[0], rpd=1) for name, kind in COUNTS.items()]
    models += [
        entry(provider, "polled", rpd=1),
        entry(provider, "speech", "openai/gpt-4o-mini-tts"),
        entry(provider, "transcription", "openai/whisper-1"),
        entry(provider, "reported", "openai/gpt-4o-transcribe"),
        entry(provider, "image", "openai/dall-e-3"),
        entry(provider, "maximum", info=BOUND, tpd=40_000, max_tokens=16_000),
        entry(provider, "long", info=BOUND, group="mixed", order=1, tpd=10_000, max_tokens=16_000),
        entry(provider, "short", info=BOUND, group="mixed", order=2, tpd=10_000, max_tokens=1_000),
        entry(provider, "strict", info=BOUND, max_tokens=16_000),
        entry(provider, "fields", CLAUDE, info=BOUND),
        entry(provider, "tools", info=BOUND, tpd=60_000),
        entry(provider, "small", info=BOUND, group="tiers", order=1, tpd=3_000),
        entry(provider, "large", info=BOUND, group="tiers", order=2),
        entry(provider, "tiny", info=BOUND, tpd=3_000),
        entry(provider, "spare"),
        *(entry(provider, name, api_base=f"{provider.url}/one/v1", api_key="secret-of-one") for name in ("name-a", "name-b")),
    ]
    written = config(
        *models,
        router={"num_retries": 0, "fallbacks": [{"tiny": ["spare"]}]},
        callbacks=["quotum.litellm.handler", "websearch_interception"],
        websearch_interception_params={"enabled_providers": ["anthropic", "openai"], "search_tool_name": "search"},
    )
    engine = {"search_provider": "searxng", "api_base": f"{provider.url}/engine"}
    written["search_tools"] = [{"search_tool_name": "search", "litellm_params": engine}]
    written["mcp_servers"] = {"tracker": {"url": f"{provider.url}/mcp", "transport": "http", "allow_all_keys": True}}
    written["general_settings"]["custom_auth"] = "auth.check"
    return written


@pytest.fixture(scope="module")
def rig(version):
    provider = CountingProvider()
    admin = f"127.0.0.1:{free_ports(1)[0]}"
    environment = {"QUOTUM_ADMIN_LISTEN": admin, "LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS": "True"}
    proxy = None
    try:
        with starting():
            proxy = Proxy(settings(provider), environment, [], {"auth": AUTH}, version)
            proxy.wait()
        yield SimpleNamespace(provider=provider, proxy=proxy, admin=f"http://{admin}")
        assert "is not as quotum knows it" not in proxy.log.read_text()
        assert "without a limit check" not in proxy.log.read_text()
    finally:
        provider.responds.set()
        if proxy is not None:
            proxy.close()


def send(rig, path, model, body, key=None):
    return rig.proxy.post(path, {"model": model, **body}, authorization=f"Bearer {key or f'sk-{uuid.uuid4().hex}'}")


def status(rig):
    return httpx.get(f"{rig.admin}/status").json()


def used(rig, name):
    [limit] = [limit for limit in status(rig)["limits"] if limit["limit_id"] == name]
    return {quota["unit"]: quota["used"] for quota in limit["quotas"]}


def charged(rig, name):
    """Returns a deployment's usage by unit, once no reservation is open."""
    until(lambda: status(rig)["pod"]["open"] <= rig.open, 10.0, "the end of all reservations")
    return used(rig, name)


def tokens_of_keys(rig):
    lines = httpx.get(f"{rig.admin}/metrics").text.splitlines()
    return sum(int(line.split()[-1]) for line in lines if line.startswith("quotum_caller_tokens_total{"))


@pytest.fixture(autouse=True)
def own_reservations(rig):
    """Keeps a reservation that one test has left open from failing the others."""
    rig.open = status(rig)["pod"]["open"]


@pytest.mark.parametrize("name", KINDS)
def test_each_round_is_charged_once(rig, version, name):
    _, path, body, runs = KINDS[name]
    keys_before = tokens_of_keys(rig)

    response = send(rig, path, name, body)
    assert len(rig.provider.turns[name]) == runs, response.text
    expected = rig.provider.tokens(name)

    # Older versions of LiteLLM break off a streamed chat with a search.
    sums_rounds = any(version.glob("lib/*/site-packages/litellm/responses/mcp/stream_round_billing.py"))
    if not sums_rounds and name == "chat-search-stream":
        usage = used(rig, name)
        assert usage["requests"] == runs and usage["tokens"] >= 0.8 * expected
        return

    assert response.status_code == 200, response.text
    assert charged(rig, name) == {"tokens": expected, "requests": runs}
    until(lambda: tokens_of_keys(rig) - keys_before >= expected, 5.0, "the key's charge")
    assert tokens_of_keys(rig) - keys_before == expected


@pytest.mark.parametrize("name", COUNTS)
def test_counting_tokens_is_free_even_at_a_spent_limit(rig, name):
    _, path, body = COUNTS[name]
    # Without Google's SDK, LiteLLM can fail after it has selected the deployment.
    served = (200, 500) if name == "count-gemini" else (200,)
    for _ in range(3):
        response = send(rig, path, name, body)
        assert response.status_code in served, response.text
    assert charged(rig, name) == {"tokens": 0, "requests": 0}

    send(rig, CHAT, name, ask(CHAT))
    assert send(rig, CHAT, name, ask(CHAT)).status_code == 429
    assert send(rig, path, name, body).status_code in served


def test_a_client_cannot_pass_a_chat_off_as_a_count(rig):
    route = {"user_api_key_request_route": f"{MESSAGES}/count_tokens"}
    body = ask(CHAT, metadata=route, litellm_metadata=route, call_type="aget_responses")
    before = charged(rig, "spare")["requests"]
    assert send(rig, f"{CHAT}?next={MESSAGES}/count_tokens", "spare", body).status_code == 200
    assert charged(rig, "spare")["requests"] == before + 1


def test_polling_a_response_is_free_even_at_a_spent_limit(rig):
    key = f"sk-{uuid.uuid4().hex}"
    created = send(rig, RESPONSES, "polled", ask(RESPONSES), key).json()
    usage = charged(rig, "polled")
    keys_before = tokens_of_keys(rig)

    for _ in range(3):
        response = httpx.get(f"{rig.proxy.url}{RESPONSES}/{created['id']}", headers={"authorization": f"Bearer {key}"})
        assert response.status_code == 200, response.text
    assert charged(rig, "polled") == usage
    assert tokens_of_keys(rig) == keys_before


def transcribe(rig, model):
    form = {"data": {"model": model}, "files": {"file": ("a.wav", b"RIFF" + bytes(40_000))}}
    return httpx.post(f"{rig.proxy.url}/v1/audio/transcriptions", headers={"authorization": "Bearer sk-a"}, timeout=60, **form)


def test_speech_without_usage_is_charged_no_output(rig):
    assert send(rig, "/v1/audio/speech", "speech", {"input": "A short sentence.", "voice": "alloy"}).status_code == 200
    assert 0 < charged(rig, "speech")["tokens"] < 200


def test_a_transcription_is_charged_its_reported_usage_or_else_no_output(rig):
    assert transcribe(rig, "transcription").status_code == 200
    assert charged(rig, "transcription")["tokens"] < 200
    assert transcribe(rig, "reported").status_code == 200
    assert charged(rig, "reported") == {"tokens": 1_000, "requests": 1}


def test_an_image_without_usage_keeps_its_reservation(rig):
    assert send(rig, "/v1/images/generations", "image", {"prompt": "A cat."}).status_code == 200
    assert charged(rig, "image")["tokens"] > 1_000


def admitted_at_once(rig, model, body, count):
    """Returns how many of these simultaneous requests reach the provider before it responds to any."""
    rig.provider.responds.clear()
    with ThreadPoolExecutor(count) as threads:
        replies = [threads.submit(send, rig, CHAT, model, body) for _ in range(count)]
        try:
            until(lambda: len(rig.provider.turns[model]) + sum(reply.done() for reply in replies) == count, 59.0)
            return len(rig.provider.turns[model])
        finally:
            rig.provider.responds.set()


def test_a_deployments_own_maximum_is_reserved(rig):
    assert admitted_at_once(rig, "maximum", ask(CHAT), 4) == 2
    assert rig.provider.turns["maximum"][0].maximum == 16_000


def test_a_deployment_is_skipped_if_its_own_maximum_does_not_fit(rig):
    assert send(rig, CHAT, "mixed", ask(CHAT)).headers["x-litellm-model-id"] == "short"
    assert send(rig, CHAT, "mixed", ask(CHAT, max_tokens=500)).headers["x-litellm-model-id"] == "long"


def test_mcp_tools_are_reserved(rig):
    # The bound of the tools is about 24,000 tokens.
    assert admitted_at_once(rig, "tools", ask(CHAT, tools=MCP, max_tokens=100), 4) == 2


def test_a_keys_bound_includes_what_litellm_adds(rig):
    def status_of(model, **fields):
        return send(rig, CHAT, model, ask(CHAT, **fields), f"sk-small-{uuid.uuid4().hex}").status_code

    assert status_of("strict", max_tokens=100) == 200
    assert status_of("strict") == 429
    assert status_of("strict", max_tokens=100, tools=MCP) == 429
    assert len(rig.provider.turns["strict"]) == 1


SCHEMA = {"type": "object", "description": "word " * 4_000}


@pytest.mark.parametrize(
    ("path", "fields"),
    [
        (MESSAGES, {"output_config": {"format": {"type": "json_schema", "schema": SCHEMA}}}),
        (CHAT, {"prediction": {"type": "content", "content": SCHEMA["description"]}}),
        (CHAT, {"extra_body": {"response_format": {"type": "json_schema", "json_schema": {"schema": SCHEMA}}}}),
        (CHAT, {"extra_body": {"max_tokens": 16_000}}),
    ],
)
def test_a_keys_bound_includes_every_field_that_the_provider_gets(rig, path, fields):
    def status_of(**more):
        return send(rig, path, "fields", ask(path, max_tokens=100, **more), f"sk-small-{uuid.uuid4().hex}").status_code

    assert status_of(user="someone", metadata={"note": SCHEMA["description"]}) == 200
    assert status_of(**fields) == 429


@pytest.mark.parametrize("path", [CHAT, RESPONSES])
def test_a_request_that_has_outgrown_its_deployment_moves_on_without_a_cooldown(rig, path):
    maximum = {"max_output_tokens" if path == RESPONSES else "max_tokens": 100}
    for first, other, model in [("small", "large", "tiers"), ("tiny", "spare", "tiny")]:
        # Another label makes the tools new to the pod.
        tools = [{**MCP[0], "server_label": uuid.uuid4().hex}]
        response = send(rig, path, model, ask(path, tools=tools, **maximum))
        assert response.headers.get("x-litellm-model-id") == other, response.text
        assert send(rig, path, model, ask(path, **maximum)).headers["x-litellm-model-id"] == first


def test_several_names_for_one_upstream_get_a_hint(rig):
    send(rig, CHAT, "name-a", ask(CHAT))
    [hint] = status(rig)["hints"]
    assert "'name-a', 'name-b'" in hint["why"] and "limit_id" in hint["resolve"]

    log = rig.proxy.log.read_text()
    assert log.count("have the same upstream and key") == 1
    assert "secret-of-one" not in log + str(status(rig))


def run(*command):
    """Returns a command's results without its times and its list of callers, which change between two runs."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    output = re.sub(r"[\d.:]+ (ms|s|min|h|UTC)\b", "", done.stdout.partition("\nper key")[0])
    return SimpleNamespace(code=done.returncode, output=" ".join(output.split()), error=done.stderr)


@pytest.mark.parametrize("arguments", [["status"], ["status", "--check"], ["forget", "--unreachable"], ["forget", "nobody"]])
def test_the_wheel_has_the_commands_of_the_binary(rig, arguments):
    binary = run(os.environ["QUOTUM"], *arguments, "--admin", rig.admin)
    wheel = run(sys.executable, "-m", "quotum", *arguments, "--admin", rig.admin)
    assert wheel == binary
    assert wheel.code == (1 if "nobody" in arguments else 0) and wheel.output + wheel.error
    assert ("hint: the entries" in wheel.output) == (arguments == ["status"])


def test_the_budget_command_says_why_the_pod_has_no_budgets(rig):
    done = run(os.environ["QUOTUM"], "budget", "--deployment", "any", "--admin", rig.admin)
    assert done.code == 1 and "LiteLLM keeps its budgets itself" in done.error
