"""Tests of the private LiteLLM APIs that the callback uses, against LiteLLM's real router."""

from __future__ import annotations

import asyncio
import os
from typing import Any

import pytest

# Otherwise LiteLLM downloads its price list when it is imported.
os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"

import litellm
from litellm.integrations.custom_logger import CustomLogger

from mock_upstream import MockUpstream, Response
from quotum import _private
from quotum.litellm import Callback


def router(base: str = "http://127.0.0.1:9", **settings: Any) -> Any:
    def one(number: str, weight: int) -> dict[str, Any]:
        params = {"model": "openai/gpt-4o", "api_base": base, "api_key": "sk", "weight": weight}
        return {"model_name": "gpt", "litellm_params": params, "model_info": {"id": number}}

    return litellm.Router(model_list=[one("a", 1), one("b", 0)], model_group_alias={"alias": "gpt"}, **settings)


@pytest.fixture(autouse=True)
def nothing_is_lost(caplog, monkeypatch):
    # Each warning is logged once per process, and earlier tests may have caused it.
    for question in vars(_private).values():
        if isinstance(question, _private._Question):
            monkeypatch.setattr(question, "is_said", False)
    yield
    assert "is not as quotum knows it" not in caplog.text


def test_deployments_match_the_router():
    asked = router()
    assert [one["model_info"]["id"] for one in _private.deployments(asked)] == ["a", "b"]
    assert _private.deployment(asked, "b")["litellm_params"]["weight"] == 0
    assert _private.deployment(asked, "c") is None


GROUP = {"group_name": "group", "models": ["gpt"]}


@pytest.mark.parametrize(
    ("settings", "request_kwargs", "by_weight"),
    [
        ({}, {}, True),
        ({"routing_strategy": "least-busy"}, {}, False),
        ({"routing_strategy": "least-busy"}, {"routing_strategy": "simple-shuffle"}, True),
        ({}, {"routing_strategy": "least-busy"}, False),
        ({"enable_pre_call_checks": True}, {}, False),
        ({"enable_tag_filtering": True}, {}, False),
        ({}, {"enable_tag_filtering": True}, False),
        ({"routing_groups": [{**GROUP, "routing_strategy": "least-busy"}]}, {}, False),
        ({"routing_groups": [{**GROUP, "routing_strategy": "simple-shuffle"}], "routing_strategy": "least-busy"}, {}, True),
    ],
)
def test_routing_steps_after_the_filter_are_detected(settings, request_kwargs, by_weight):
    asked = router(**settings)
    for model in ("gpt", "alias"):
        assert _private.picks_by_weight(asked, model, request_kwargs) is by_weight


@pytest.mark.parametrize(
    ("settings", "asked", "falls_back"),
    [
        ({}, {}, False),
        ({"fallbacks": [{"gpt": ["other"]}]}, {}, True),
        ({"fallbacks": [{"gpt": ["other"]}]}, {"disable_fallbacks": True}, False),
        ({"fallbacks": [{"other": ["gpt"]}]}, {}, False),
        ({"default_fallbacks": ["other"]}, {}, True),
        ({"default_fallbacks": ["gpt"]}, {}, False),
        ({}, {"fallbacks": ["other"]}, True),
        ({}, {"fallbacks": [{"model": "other", "temperature": 0}]}, True),
        ({}, {"router_settings_override": {"fallbacks": [{"gpt": ["other"]}]}}, True),
        ({}, {"router_settings_override": "wrong"}, False),
    ],
)
def test_fallbacks_of_a_request_are_detected(settings: Any, asked: Any, falls_back: bool) -> None:
    assert _private.falls_back(router(**settings), {"model": "gpt", **asked}) is falls_back


class AttemptRecorder(CustomLogger):
    """Records the router's routing state for each attempt."""

    def __init__(self) -> None:
        super().__init__()
        self.attempts: list[_private.Steering] = []

    async def async_filter_deployments(
        self,
        model: str,
        healthy_deployments: list[Any],
        messages: Any,
        request_kwargs: Any = None,
        parent_otel_span: Any = None,
    ) -> list[Any]:
        self.attempts.append(_private.steering(request_kwargs or {}))
        return healthy_deployments


def test_a_retry_names_the_deployment_that_failed(monkeypatch):
    with MockUpstream(lambda _: Response(status=401)) as upstream:
        recorder = AttemptRecorder()
        monkeypatch.setattr(litellm, "callbacks", [recorder])
        asked = router(base=upstream.origin, num_retries=1)
        with pytest.raises(litellm.AuthenticationError):
            asyncio.run(asked.acompletion(model="gpt", messages=[{"role": "user", "content": "Hi"}]))
    first, second = recorder.attempts
    assert not first.failed and not first.excluded and first.order is None
    assert set(second.failed) in ({"a"}, {"b"})


def test_the_startup_check_finds_every_private_api():
    _private.try_all(router())


@pytest.mark.parametrize("name", ["model_info", "litellm_logging_obj", "proxy_server_request"])
def test_the_startup_check_logs_a_renamed_argument(monkeypatch, caplog, name):
    names = [one for one in litellm.types.utils.all_litellm_params if one != name]
    monkeypatch.setattr(litellm.types.utils, "all_litellm_params", names)
    _private.try_all(router())
    assert f"missing arguments: {name}" in caplog.text
    caplog.clear()


HOOKS = """
    async_pre_call_hook async_filter_deployments async_pre_call_check pre_call_check async_pre_call_deployment_hook
    log_pre_api_call async_post_call_success_deployment_hook async_post_call_failure_deployment_hook
    async_post_call_failure_hook async_log_success_event async_log_failure_event log_success_event log_failure_event
"""


@pytest.mark.parametrize("hook", HOOKS.split())
def test_a_missing_hook_stops_the_start(monkeypatch, hook):
    monkeypatch.delattr(CustomLogger, hook)
    with pytest.raises(RuntimeError, match=f"lacks these hooks: {hook}\\. Upgrade"):
        Callback()


@pytest.mark.parametrize(
    ("settings", "asked", "expected"),
    [
        ({}, {"model": "alias"}, {"a"}),
        ({}, {"model": "openai/o3"}, {"openai/*"}),
        ({"fallbacks": [{"a": ["b"]}, {"b": ["c", "a"]}]}, {}, {"a", "b", "c"}),
        ({"fallbacks": [{"a": ["b"]}]}, {"disable_fallbacks": True}, {"a"}),
        ({"default_fallbacks": ["c"]}, {}, {"a", "c"}),
        ({"context_window_fallbacks": [{"a": ["b"]}]}, {}, {"a", "b"}),
        ({}, {"fallbacks": ["b", {"model": "c"}]}, {"a", "b", "c"}),
        ({}, {"router_settings_override": {"fallbacks": [{"a": ["c"]}]}}, {"a", "c"}),
    ],
)
def test_the_deployments_that_may_serve_a_request_include_its_fallbacks(settings, asked, expected):
    params = {"model": "openai/gpt-4o", "api_key": "sk"}
    models = [{"model_name": name, "litellm_params": dict(params)} for name in ("a", "b", "c", "openai/*")]
    real = litellm.Router(model_list=models, model_group_alias={"alias": "a"}, **settings)
    assert {one["model_name"] for one in _private.may_serve(real, {"model": "a", **asked})} == expected
