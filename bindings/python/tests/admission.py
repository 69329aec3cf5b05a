"""Runs one LiteLLM config through `quotum serve` and through the callback, and records what each does."""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import re
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest

from file_proxy import check_config, start
from mock_upstream import MockUpstream, Request, Response, completion

# Otherwise LiteLLM downloads its price list when it is imported.
os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"

import litellm
from litellm.litellm_core_utils.logging_worker import GLOBAL_LOGGING_WORKER

import quotum.litellm

MESSAGES = [{"role": "user", "content": "Grüße aus München, 你好世界. " * 4}]
PRIORITIES = ["prod", "dev", "none"]
TIMEOUT = 20
DAY_MS = 86_400_000

Status = dict[str, Any]


@dataclass
class Run:
    """What one side did with a config and its requests."""

    # Why the config is invalid.
    problem: str = ""
    # For each request, the deployment that served it, `full: ID`, `too large: ID`, or `not served`.
    outcomes: list[str] = field(default_factory=list)
    # The mode, quotas, classes and slots of each limit.
    limits: dict[str, Any] = field(default_factory=dict)
    # The tokens charged to all daily limits while each request was at the upstream, including its own reservation.
    charged: list[int] = field(default_factory=list)


class Upstream(MockUpstream):
    """Reports 10 prompt tokens, 4 of them cached, and `max_tokens` of output. A request with `stop` gets no usage."""

    def __init__(self) -> None:
        super().__init__(self.respond)
        self.run = Run()
        self.status: Callable[[], Status] = dict
        self.client = httpx.Client(trust_env=False, timeout=TIMEOUT)

    def respond(self, request: Request) -> Response:
        body = request.json()
        quotas = [quota for limit in self.status()["limits"] for quota in limit["quotas"]]
        daily = [quota for quota in quotas if quota["unit"] == "tokens" and quota["window_ms"] == DAY_MS]
        self.run.charged.append(sum(quota["used"] for quota in daily))
        self.run.outcomes.append(request.path.split("/")[1])
        response = completion(10, body.get("max_tokens", 1), "m", "x")
        response["usage"]["prompt_tokens_details"] = {"cached_tokens": 4}
        if body.get("stop"):
            del response["usage"]
        return Response(response)


def limits_of(status: Status) -> dict[str, Any]:
    found = {}
    for limit in status["limits"]:
        # The proxy represents a deployment without limits by the largest possible limit.
        quotas = sorted((quota["quota"], quota["version"]) for quota in limit["quotas"] if quota["limit"] < 10**9)
        classes = sorted(limit.get("classes", []), key=lambda one: one["name"])
        is_daily = any(quota["window_ms"] == DAY_MS for quota in limit["quotas"][:1])
        weights = {one["name"]: one["weight"] for one in classes}
        used = {one["name"]: one["quotas"][0]["used"] for one in classes if is_daily}
        if quotas or "slots" in limit:
            found[limit["limit_id"]] = {"mode": limit["mode"], "quotas": quotas, "classes": weights, "used": used}
            found[limit["limit_id"]]["slots"] = limit.get("slots", {}).get("limit")
    return found


def rejection(deployment: str | None, can_retry: bool) -> str:
    return "not served" if deployment is None else f"{'full' if can_retry else 'too large'}: {deployment}"


def through_proxy(config: dict[str, Any], requests: list[dict[str, Any]], upstream: Upstream, folder: Path) -> Run:
    run = upstream.run = Run()
    code, output = check_config(folder, config)
    if code != 0:
        return Run(problem=output)
    if any("priority" in request for request in requests):
        # LiteLLM keeps a key's priority in its database, and the proxy in its callers file.
        keys = [{"sha256": hashlib.sha256(name.encode()).hexdigest(), "labels": {"class": name}} for name in PRIORITIES]
        (folder / "callers.yaml").write_text(json.dumps({"keys": keys}))
        (folder / "litellm.yaml").write_text(json.dumps(config))
        config = {"litellm_config": "litellm.yaml", "proxy": {"callers_file": "callers.yaml"}}
    with start(folder, config) as addresses:
        upstream.status = lambda: upstream.client.get(f"http://{addresses['admin']}/status").json()
        for request in requests:
            body = {"model": "m", "messages": MESSAGES, **request}
            headers = {"authorization": f"Bearer {body.pop('priority', 'none')}"}
            response = upstream.client.post(f"http://{addresses['proxy']}/v1/chat/completions", json=body, headers=headers)
            if response.status_code != 200:
                named = re.search("deployment=(.*)", response.headers.get("x-quotum-limit", ""))
                run.outcomes.append(rejection(named and named[1], "retry-after" in response.headers))
        run.limits = limits_of(upstream.status())
    return run


def resolved(value: Any) -> Any:
    """Looks up each `os.environ/NAME`, as LiteLLM's proxy does when it loads its file."""
    if isinstance(value, dict):
        return {name: resolved(inner) for name, inner in value.items()}
    if isinstance(value, list):
        return [resolved(inner) for inner in value]
    return litellm.get_secret(value) if isinstance(value, str) and value.startswith("os.environ/") else value


def through_callback(config: dict[str, Any], requests: list[dict[str, Any]], upstream: Upstream) -> Run:
    run = upstream.run = Run()
    with pytest.MonkeyPatch.context() as patch:
        for name, value in {"QUOTUM_NODE": uuid.uuid4().hex, **config["environment_variables"]}.items():
            patch.setenv(name, value)
        config = resolved(config)
        settings = config["litellm_settings"]
        patch.setattr(litellm, "priority_reservation", settings.get("priority_reservation"))
        if "priority_reservation_settings" in settings:
            # Setting the attribute itself would first make LiteLLM import its default.
            written = SimpleNamespace(**settings["priority_reservation_settings"])
            patch.setitem(vars(litellm), "priority_reservation_settings", written)
        callback = quotum.litellm.Callback()
        for name in ["input_callback", "success_callback", "failure_callback"]:
            patch.setattr(litellm, name, [])
            patch.setattr(litellm, f"_async_{name}", [])
        patch.setattr(litellm, "callbacks", [callback])
        router = litellm.Router(model_list=config["model_list"], num_retries=0, **config["router_settings"])
        patch.setattr(quotum._private, "router", lambda: router)
        upstream.status = lambda: json.loads(callback.pod.status())

        async def send(request: dict[str, Any]) -> None:
            body = {"model": "m", "messages": MESSAGES, **request}
            priority = body.pop("priority", "none")
            who = SimpleNamespace(api_key=priority, metadata={"priority": priority})
            try:
                await callback.async_pre_call_hook(who, None, body, "acompletion")
                await router.acompletion(**body)
            except litellm.RateLimitError as error:
                if error.headers["x-quotum-reason"] == "unreachable":
                    run.problem = str(error)
                named = error.headers.get("x-quotum-limit", "").partition(":")[0]
                run.outcomes.append(rejection(named or None, "retry-after" in error.headers))

        async def send_all() -> None:
            for request in requests:
                await asyncio.wait_for(asyncio.create_task(send(request)), TIMEOUT)
                # Lets the background event run that settles requests without usage.
                await asyncio.wait_for(GLOBAL_LOGGING_WORKER.flush(), TIMEOUT)

        try:
            asyncio.run(send_all())
            if not run.problem:
                run.limits = limits_of(upstream.status())
        finally:
            callback.pod.leave()
    return run
