"""Each limit of the installed LiteLLM that stays per pod is logged once and listed in docs/litellm-reference.md.

This imports LiteLLM's proxy, so it cannot share a process with the tests of a callback that has none.
"""

import asyncio
import inspect
import json
import logging
import os
import re
import uuid
from pathlib import Path
from types import SimpleNamespace

import pytest

os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"

import litellm
from litellm.proxy import proxy_server
from litellm.proxy._types import UserAPIKeyAuth
from litellm.proxy.agent_endpoints.agent_registry import global_agent_registry
from litellm.proxy.hooks import parallel_request_limiter_v3 as v3

import quotum.litellm
from machine import in_a_window_with, until

DOCS = " ".join((Path(__file__).parents[4] / "docs/litellm-reference.md").read_text().replace("`", "").split())
LISTED = DOCS.partition("These limits stay per pod.")[2].partition("## ")[0]
MESSAGES = [{"role": "user", "content": "Hello."}]


@pytest.fixture(scope="module")
def limiter():
    params = {"model": "openai/gpt-4o", "api_base": "https://openai.invalid", "api_key": "k"}
    proxy_server.llm_router = litellm.Router(model_list=[{"model_name": "gpt", "litellm_params": params}])
    proxy_server.proxy_logging_obj._init_litellm_callbacks(llm_router=proxy_server.llm_router)
    return proxy_server.proxy_logging_obj.get_proxy_hook("parallel_request_limiter")


@pytest.fixture
def callback(limiter, monkeypatch, caplog):
    monkeypatch.setenv("QUOTUM_NODE", uuid.uuid4().hex)
    caplog.set_level(logging.INFO, "quotum")
    callback = quotum.litellm.Callback()
    yield callback
    callback.pod.leave()


def ask_three_times(callback, who=None, call_type="acompletion", **request):
    for number in range(3):
        key = UserAPIKeyAuth(api_key=f"sk-{number}", **(who or {"rpm_limit": 100}))
        asyncio.run(callback.async_pre_call_hook(key, None, {"model": "gpt", "messages": MESSAGES, **request}, call_type))


def logged(caplog, level=logging.WARNING):
    """Returns the limits that were logged at this level. Any other message is returned in full."""
    messages = [record.getMessage() for record in caplog.records if (record.name, record.levelno) == ("quotum", level)]
    return [re.sub(r"^Not shared between pods: (.*)\. Without Redis.*", r"\1", message) for message in messages]


@pytest.mark.parametrize(
    ("name", "request_"),
    [
        ("max_parallel_requests", {"who": {"max_parallel_requests": 5}}),
        ("tpd_limit", {"who": {"tpd_limit": 5}, "call_type": "acreate_batch"}),
        ("name no model", {"model": None}),
        ("falls back", {"fallbacks": ["other"]}),
        ("mcp_rpm_limit", {"who": {"metadata": {"mcp_rpm_limit": {"wiki": 5}}}, "call_type": "call_mcp_tool"}),
        ("WebSocket", {"call_type": "_arealtime"}),
        ("WebSocket", {"call_type": "_aresponses_websocket"}),
        ("max_iterations", {"who": {"metadata": {"max_iterations": 5}}}),
    ],
)
def test_a_per_pod_limit_is_logged_once(callback, caplog, name, request_):
    ask_three_times(callback, **request_)
    [what] = logged(caplog)
    assert name in what and what in LISTED


@pytest.mark.parametrize("limit", ["max_iterations", "max_budget_per_session"])
def test_an_agents_session_limit_is_logged_once(callback, caplog, monkeypatch, limit):
    agent = SimpleNamespace(litellm_params={limit: 5})
    monkeypatch.setattr(type(global_agent_registry), "get_agent_by_id", lambda _, agent_id: agent)
    monkeypatch.setattr(quotum._private, "caller_limits", lambda *_: asyncio.sleep(0, []))
    ask_three_times(callback, {"agent_id": "helpdesk"})
    [what] = logged(caplog)
    assert limit in what and what in LISTED


def test_borrowing_is_logged_once(callback, caplog, monkeypatch):
    settings = type(litellm.priority_reservation_settings)(model_limit_borrowing_config={"borrow_idle_capacity": ["team"]})
    monkeypatch.setattr(litellm, "priority_reservation_settings", settings)
    ask_three_times(callback)
    [what] = logged(caplog)
    assert "borrow_idle_capacity" in what and what in LISTED


def test_a_long_window_is_logged_once(callback, caplog, monkeypatch):
    descriptor = {"key": "api_key", "value": "k", "rate_limit": {"requests_per_unit": 5, "window_size": 172_800}}
    monkeypatch.setattr(quotum._private, "caller_limits", lambda *_: asyncio.sleep(0, [descriptor]))
    ask_three_times(callback)
    assert logged(caplog) == ["limits with a window of 172800 s"] and "limits with a window of" in LISTED


def test_a_ptu_share_is_logged_once(callback, caplog, monkeypatch):
    from litellm.proxy.hooks.parallel_request_limiter_v3_native import PTU_TEAM_DESCRIPTOR_KEY

    descriptor = {"key": PTU_TEAM_DESCRIPTOR_KEY, "value": "red:gpt", "rate_limit": {"tokens_per_unit": 5}}
    monkeypatch.setattr(quotum._private, "caller_limits", lambda *_: asyncio.sleep(0, [descriptor]))
    ask_three_times(callback)
    [what] = logged(caplog)
    assert PTU_TEAM_DESCRIPTOR_KEY in what and what in LISTED


AMOUNTS = {"requests_per_unit": 5, "tokens_per_unit": 5_000, "max_parallel_requests": 5, "window_size": 30}
DESCRIPTOR = {"key": "api_key", "value": "secret", "rate_limit": {"requests_per_unit": 5}}


@pytest.mark.parametrize("old", [*DESCRIPTOR, *AMOUNTS])
def test_a_renamed_field_of_a_descriptor_is_logged_once_and_rejects_nothing(callback, caplog, monkeypatch, old):
    if old in AMOUNTS:
        descriptor = {**DESCRIPTOR, "rate_limit": {"renamed": AMOUNTS[old]}}
    else:
        descriptor = {"renamed" if name == old else name: value for name, value in DESCRIPTOR.items()}
    monkeypatch.setattr(quotum._private, "caller_limits", lambda *_: asyncio.sleep(0, [descriptor]))
    ask_three_times(callback)
    assert logged(caplog).count("limits with the unknown field renamed") == 1 and "limits with the unknown field" in LISTED
    assert "secret" not in caplog.text


def test_a_new_field_leaves_the_known_limits_shared_and_is_logged_only_with_a_value(callback, caplog, monkeypatch):
    in_a_window_with(10.0)
    descriptor = {**DESCRIPTOR, "note": None, "rate_limit": {"requests_per_unit": 2, "images": 1, "videos": None}}
    monkeypatch.setattr(quotum._private, "caller_limits", lambda *_: asyncio.sleep(0, [descriptor]))
    with pytest.raises(litellm.RateLimitError, match="requests"):
        ask_three_times(callback)
    assert [what for what in logged(caplog) if "unknown" in what] == ["limits with the unknown field images"]


def test_shared_limits_cause_no_warning_and_those_without_a_hook_are_logged_once(callback, caplog):
    ask_three_times(callback, {"rpm_limit": 100, "tpm_limit": 100_000, "team_id": "red", "team_rpm_limit": 100})
    assert logged(caplog) == []
    counts, uploads, memory = logged(caplog, logging.INFO)
    assert "cache-aware" in counts and counts in LISTED and "Skills Hub" in uploads and uploads in LISTED
    assert "memory routes" in memory and memory in LISTED


def test_every_check_of_litellms_limiter_is_shared_or_listed():
    known = {
        "enforce_project_io_token_quota_for_frame": "WebSocket",
        "enforce_token_limits_for_frame": "WebSocket",
        "reserve_token_limits_for_turn": "WebSocket",
        "charge_realtime_turn_usage": "WebSocket",
        "enforce_mcp_server_rate_limits": "MCP servers",
        "batch_rate_limit_descriptors": "batches",
        "project_io_token_rate_limit_descriptors": "batches",
        "charge_skill_hub_publish": "Skills Hub",
        "fallback_target_allowed": "falls back",
        "replacement_model_allowed": "memory routes",
        "request_capacity": "cache-aware routing",
        # These two only read the counters of limits that the callback shares.
        "raise_if_over_limit_before_body": "",
        "caller_model_rate_limit_response": "",
    }
    functions = re.split(r"\bdef ", inspect.getsource(v3))[1:]
    checks = {name for name, _, body in (function.partition("(") for function in functions) if "run_scoped" in body}
    assert checks - {"run_scoped", "run_scoped_action"} == known.keys()
    assert all(what in LISTED for what in known.values())


def test_a_tool_call_counts_as_a_request_without_tokens(callback):
    in_a_window_with(10.0)
    key = UserAPIKeyAuth(api_key="sk-tools", rpm_limit=10, tpm_limit=1_000)

    async def call():
        await callback.async_pre_call_hook(key, None, {"model": "mcp-tool-call", "messages": MESSAGES}, "call_mcp_tool")

    # Their reservations together would exceed the token limit.
    callback._deployments.declare([])
    until(lambda: callback.pod.seat == "owner")
    for _ in range(10):
        asyncio.run(call())
    with pytest.raises(litellm.RateLimitError, match="requests"):
        asyncio.run(call())


def test_a_tool_call_inside_a_request_leaves_its_reservation_to_be_settled(callback):
    key = UserAPIKeyAuth(api_key="sk-tools", tpm_limit=100_000)

    async def ask():
        for model, call_type in (("gpt", "acompletion"), ("mcp-tool-call", "call_mcp_tool")):
            await callback.async_pre_call_hook(key, None, {"model": model, "messages": MESSAGES}, call_type)
        await callback.async_post_call_success_deployment_hook(
            {}, {"usage": {"prompt_tokens": 7, "completion_tokens": 5}}, None
        )

    asyncio.run(ask())
    assert re.search(r'^quotum_caller_tokens_total\{each="key"\} 12$', callback.pod.metrics(), re.M)
    assert json.loads(callback.pod.status())["pod"]["open"] == 0
