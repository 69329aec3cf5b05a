"""The charges for streams that fail while LiteLLM reads them, with a real router and with or without the proxy's hooks."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import os
import re
import socket
import struct
import uuid
import zlib
from datetime import datetime
from types import SimpleNamespace

import pytest

os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"
os.environ["LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS"] = "True"

import litellm
from litellm.litellm_core_utils.logging_worker import GLOBAL_LOGGING_WORKER
from litellm.types.utils import all_litellm_params

import quotum.litellm
from machine import in_a_window_with, until
from mock_upstream import MockUpstream, Response
from quotum._middleware import Middleware

PROMPT, TEXT, MAX_TOKENS = "word " * 1_000, " sea" * 3_000, 16_000
# What a deployment is charged for the prompt, and for the prompt with the text.
PROMPT_ONLY, WITH_TEXT = range(900, 1_600), range(3_900, 4_200)
# Where LiteLLM 1.106 has not counted a broken stream, that keeps its reservation.
AT_LEAST_TEXT = range(WITH_TEXT.start, 2 * MAX_TOKENS)
# The usage that a complete stream reports.
USED = 1_007

MODELS = {
    "openai": "openai/gpt-4o",
    "anthropic": "anthropic/claude-sonnet-4-5",
    "gemini": "gemini/gemini-2.5-flash",
    "bedrock": "bedrock/invoke/anthropic.claude-3-5-sonnet-20240620-v1:0",
}
CHAT = {"messages": [{"role": "user", "content": PROMPT}], "max_tokens": MAX_TOKENS, "stream": True}
CONTENTS = [{"role": "user", "parts": [{"text": PROMPT}]}]
# The router's method and its arguments for each route.
ROUTES = {
    "chat": ("acompletion", CHAT),
    "completions": ("atext_completion", {"prompt": PROMPT, "max_tokens": MAX_TOKENS, "stream": True}),
    "messages": ("aanthropic_messages", CHAT),
    "responses": ("aresponses", {"input": PROMPT, "max_output_tokens": MAX_TOKENS, "stream": True}),
    "gemini": ("agenerate_content_stream", {"contents": CONTENTS, "generationConfig": {"maxOutputTokens": MAX_TOKENS}}),
}


def events_of(path):
    """Returns the start, the text, the end and the error of a stream in the format of a provider's path."""
    if "streamGenerateContent" in path:
        usage = {"promptTokenCount": 1_000, "candidatesTokenCount": 7, "totalTokenCount": USED}
        text = {"candidates": [{"content": {"role": "model", "parts": [{"text": TEXT}]}}], "usageMetadata": usage}
        end = {"candidates": [{"content": {"parts": [{"text": ""}]}, "finishReason": "STOP"}], "usageMetadata": usage}
        return [], [text], [end], {"error": {"code": 503, "message": "Busy.", "status": "UNAVAILABLE"}}

    if "/messages" in path or "/invoke" in path:
        message = {"id": "1", "role": "assistant", "model": "m", "content": []}
        start = {"type": "message_start", "message": message | {"usage": {"input_tokens": 1_000, "output_tokens": 1}}}
        block = {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}}
        text = {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": TEXT}}
        end = {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": {"output_tokens": 7}}
        error = {"type": "error", "error": {"type": "overloaded_error", "message": "Busy."}}
        return [start], [block, text], [end, {"type": "message_stop"}], error

    if "/responses" in path:
        response = {"id": "resp_1", "object": "response", "created_at": 1, "status": "in_progress", "output": []}
        text = {"type": "response.output_text.delta", "item_id": "1", "output_index": 0, "content_index": 0, "delta": TEXT}
        error = {"type": "error", "sequence_number": 0, "error": {"type": "server_error", "code": "x", "message": "Busy."}}
        return [{"type": "response.created", "response": response}], [text], [], error

    text = {"id": "1", "object": "chat.completion.chunk", "choices": [{"index": 0, "delta": {"content": TEXT}}]}
    return [], [text], [], {"error": {"message": "Busy.", "type": "server_error", "code": 503}}


def server_sent(event):
    name = f"event: {event['type']}\n" if "type" in event else ""
    return f"{name}data: {json.dumps(event)}\n\n".encode()


def bedrock_frame(event):
    """Encodes an event as AWS does. An error becomes a throttling exception."""
    fields = {":message-type": "event", ":event-type": "chunk"}
    payload = {"bytes": base64.b64encode(json.dumps(event).encode()).decode()}
    if "error" in event:
        fields, payload = {":message-type": "exception", ":exception-type": "throttlingException"}, {"message": "Busy."}

    headers = b"".join(struct.pack(f">B{len(k)}sBH", len(k), k.encode(), 7, len(v)) + v.encode() for k, v in fields.items())
    body = json.dumps(payload).encode()
    frame = struct.pack(">II", 16 + len(headers) + len(body), len(headers))
    frame += struct.pack(">I", zlib.crc32(frame)) + headers + body
    return frame + struct.pack(">I", zlib.crc32(frame))


def respond(request):
    """The path starts with a status, `early` or `late` for an error event before or after the text, or `empty`."""
    fault = request.path.split("/")[1]
    if fault.isdecimal():
        return Response({"error": {"code": int(fault), "message": "Busy."}}, int(fault))

    start, text, end, error = events_of(request.path)
    events = start + {"early": [error], "late": [*text, error], "empty": [], "healthy": [*text, *end]}[fault]
    if "/invoke" in request.path:
        return Response(b"".join(map(bedrock_frame, events)), headers={"content-type": "application/vnd.amazon.eventstream"})
    return Response(b"".join(map(server_sent, events)), headers={"content-type": "text/event-stream"})


class Rig:
    def __init__(self, upstream):
        self.upstream, self.hooks = upstream, quotum.litellm.Callback()

    def route(self, provider, fault, fallback=None, first=None, second=None):
        """Routes the model `first`, and `second` as its fallback. Each has one deployment with the same name."""

        def entry(name, fault, more):
            params = {"model": MODELS[provider], "api_base": f"{self.upstream.origin}/{fault}", "api_key": "none"}
            if provider == "bedrock":
                params |= {"aws_region_name": "us-east-1", "aws_access_key_id": "a", "aws_secret_access_key": "b"}
            about = {"id": name, "quotum": {"wait": 0}}
            return {"model_name": name, "litellm_params": params | {"tpd": 10**7} | (more or {}), "model_info": about}

        entries = [entry("first", fault, first), *([entry("second", fallback, second)] if fallback else [])]
        fallbacks = [{"first": ["second"]}] if fallback else []
        self.router = litellm.Router(model_list=entries, fallbacks=fallbacks, num_retries=0, disable_cooldowns=True)

    def call(self, route):
        """Reads a stream as a program without the proxy does."""
        method, arguments = ROUTES[route]

        async def main():
            with contextlib.suppress(Exception):
                [_ async for _ in await getattr(self.router, method)(model="first", **arguments)]

        asyncio.run(main())

    async def request(self, route, read=None, model="first"):
        """Serves a key's request as the proxy does, with one logging object for all attempts. Returns the headers."""
        method, arguments = ROUTES[route]
        messages = []

        async def app(scope, receive, send):
            data = {"model": model, **arguments, "litellm_call_id": uuid.uuid4().hex}
            self.log, data = litellm.utils.function_setup(method, litellm.utils.Rules(), datetime.now(), **data)
            data["litellm_logging_obj"] = self.log
            await self.hooks.async_pre_call_hook(SimpleNamespace(api_key="hash", tpm_limit=10**7), None, data, method)

            status = 200
            try:
                stream = await asyncio.create_task(getattr(self.router, method)(**data))
                await (read or read_all)(stream)
            except Exception as error:
                status = getattr(error, "status_code", 500)
                await self.hooks.async_post_call_failure_hook(data, error, None)
            await send({"type": "http.response.start", "status": status, "headers": []})

        await asyncio.create_task(Middleware(app)({"type": "http"}, None, lambda it: asyncio.sleep(0, messages.append(it))))
        return dict(messages[0]["headers"])

    def serve(self, route, read=None, until_used=None):
        async def main():
            await self.request(route, read)
            await GLOBAL_LOGGING_WORKER.flush()
            if until_used is not None:
                await asyncio.to_thread(until, lambda: self.used(until_used[0]) == until_used[1], 10.0, "the usage")

        asyncio.run(main())

    def used(self, name="first"):
        [limit] = [limit for limit in json.loads(self.hooks.pod.status())["limits"] if limit["limit_id"] == name]
        return next(quota["used"] for quota in limit["quotas"] if quota["unit"] == "tokens")

    def used_by_key(self):
        return sum(map(int, re.findall(r"^quotum_caller_tokens_total\S* (\d+)", self.hooks.pod.metrics(), re.MULTILINE)))


async def read_all(stream):
    [_ async for _ in stream]


@pytest.fixture(scope="module")
def upstream():
    with MockUpstream(respond) as upstream:
        yield upstream


@pytest.fixture
def rig(monkeypatch, upstream, caplog):
    monkeypatch.setenv("QUOTUM_NODE", uuid.uuid4().hex)
    for name in ("input", "success", "failure", "_async_success", "_async_failure"):
        monkeypatch.setattr(litellm, f"{name}_callback", [])
    rig = Rig(upstream)
    monkeypatch.setattr(litellm, "callbacks", [rig.hooks])
    in_a_window_with(20.0, 86_400.0)
    yield rig
    rig.hooks.pod.leave()
    assert not [record for record in caplog.get_records("call") if "Cannot settle" in record.getMessage()]


# Each of LiteLLM's stream classes, and the translations to chat.
STREAMS = [
    ("chat", "openai"),
    ("completions", "anthropic"),
    ("messages", "anthropic"),
    ("messages", "gemini"),
    ("responses", "openai"),
    ("responses", "anthropic"),
    ("gemini", "gemini"),
    ("gemini", "anthropic"),
]


@pytest.mark.parametrize(
    ("route", "status", "charge"),
    [("chat", "429", [0]), ("completions", "400", [0]), ("messages", "429", [0]), ("responses", "503", PROMPT_ONLY)],
)
def test_an_error_status_at_the_first_read_costs_as_much_as_any_other(rig, route, status, charge):
    rig.route("gemini", status)
    rig.call(route)
    assert rig.used() in charge


@pytest.mark.parametrize(("route", "provider"), STREAMS)
def test_an_error_event_before_any_text_costs_the_deployment_the_prompt_and_the_key_nothing(rig, route, provider):
    rig.route(provider, "early")
    rig.serve(route)
    assert rig.used() in PROMPT_ONLY
    assert rig.used_by_key() == 0


@pytest.mark.parametrize(("route", "provider"), STREAMS)
def test_a_stream_that_breaks_after_text_pays_for_the_text(rig, route, provider):
    rig.route(provider, "late")
    rig.serve(route)
    assert rig.used() in (AT_LEAST_TEXT if (route, provider) == ("responses", "openai") else WITH_TEXT)
    assert rig.used_by_key() >= WITH_TEXT.start


@pytest.mark.parametrize(("route", "provider"), [("messages", "anthropic"), ("gemini", "gemini")])
def test_a_stream_that_ends_before_any_text_costs_the_prompt(rig, route, provider):
    rig.route(provider, "empty")
    rig.call(route)
    assert rig.used() in PROMPT_ONLY


@pytest.mark.parametrize(("fault", "charge"), [("early", [0]), ("late", WITH_TEXT)])
def test_bedrocks_throttling_in_a_stream_costs_only_what_was_generated(rig, fault, charge):
    rig.route("bedrock", fault)
    rig.call("messages")
    assert rig.used() in charge


@pytest.mark.parametrize(
    ("provider", "fault", "charge"), [("gemini", "503", PROMPT_ONLY), ("anthropic", "late", AT_LEAST_TEXT)]
)
def test_a_synchronous_stream_is_settled_in_the_same_way(rig, provider, fault, charge):
    rig.route(provider, fault)
    with contextlib.suppress(Exception):
        list(rig.router.completion("first", **CHAT))
    assert rig.used() in charge


@pytest.mark.parametrize("route", ["chat", "messages", "responses"])
def test_a_fallback_after_a_failed_stream_is_charged_its_own_usage(rig, route):
    rig.route("anthropic", "early", fallback="healthy")
    rig.serve(route, until_used=("second", USED))
    assert rig.used() in PROMPT_ONLY
    assert rig.used_by_key() == USED


def test_a_late_failure_event_does_not_end_the_next_attempt(rig):
    rig.route("gemini", "429", fallback="healthy")

    async def read(stream):
        await anext(stream)
        error = litellm.RateLimitError("Busy.", llm_provider="gemini", model="first")
        await rig.hooks.async_log_failure_event(rig.log.model_call_details | {"exception": error}, None, None, None)
        await read_all(stream)

    rig.serve("chat", read, until_used=("second", USED))
    assert rig.used() == 0


@pytest.mark.parametrize("has_text", [False, True])
def test_a_guardrails_rejection_refunds_only_a_stream_without_text(rig, has_text):
    rig.route("anthropic", "healthy")

    async def read(stream):
        while has_text and not (await anext(stream)).choices[0].delta.content:
            pass
        raise litellm.BadRequestError("Blocked.", model="first", llm_provider="")

    rig.serve("chat" if has_text else "messages", read)
    assert (rig.used() in PROMPT_ONLY) != has_text


@pytest.mark.parametrize("how", ["call", "serve"])
def test_a_stream_that_misses_the_routers_deadline_costs_the_prompt(rig, how):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"http://127.0.0.1:{silent.getsockname()[1]}"
        # Older versions of LiteLLM have only `timeout`.
        name = "stream_ttft_timeout" if "stream_ttft_timeout" in all_litellm_params else "timeout"
        rig.route("openai", "healthy", first={"api_base": address, "max_retries": 0, name: 0.5})
        getattr(rig, how)("chat")
    assert rig.used() in PROMPT_ONLY


def test_a_full_fallback_after_a_failed_stream_asks_for_an_early_retry(rig):
    rig.route("gemini", "429", fallback="healthy", second={"rpd": 1})

    async def main():
        await rig.request("chat", model="second")
        return await rig.request("chat")

    assert asyncio.run(main())[b"retry-after"] == b"5"


def test_a_deployment_with_a_provider_learns_of_a_429_in_a_stream(rig, monkeypatch):
    errors = []
    monkeypatch.setattr(
        rig.hooks._endings, "tell", lambda attempt, error: errors.append((attempt.deployment, error.status_code))
    )
    rig.route("gemini", "429")
    rig.call("responses")
    assert errors == [("first", 429)]
