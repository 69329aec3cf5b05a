"""A dry run of the callback in three real proxies, its metrics, and the rollout that ends it."""

import subprocess
import sys
from collections import Counter
from contextlib import closing

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

from fleet import Fleet, config, deployment
from machine import free_ports, in_a_window_with, starting, until

MODEL_RPM = 12
KEY_RPM = 6

AUTH = f"""
from litellm.proxy._types import UserAPIKeyAuth

async def check(request, api_key):
    if api_key == "sk-unknown":
        raise Exception("unknown key")
    return UserAPIKeyAuth(api_key=api_key, team_id="search", rpm_limit={KEY_RPM} if "limited" in api_key else None)
"""


def written(base):
    closed = f"http://127.0.0.1:{free_ports(1)[0]}"
    whole = config(
        deployment(base, number="limited", rpm=MODEL_RPM),
        deployment(base, number="free", model="free"),
        deployment(base, number="paused", model="paused", rpm=0),
        deployment(base, number="invalid", model="invalid", rpm=10, about={"quotum": {"edge": "soon"}}),
        deployment(base, number="retired", model="retired", rpm=1_000),
        deployment(closed, number="down", model="down", name="anthropic/claude-sonnet-4-5", rpm=1_000),
        router={"num_retries": 0, "disable_cooldowns": True},
    )
    whole["general_settings"]["custom_auth"] = "auth.check"
    return whole | {"preset": "never_exceed"}


def without_callback(base):
    whole = written(base)
    del whole["litellm_settings"]["callbacks"]
    return whole


def send(fleet, model, key, requests, **more):
    body = {"model": model, "messages": [{"role": "user", "content": "Hello."}], "max_tokens": 5, **more}
    pods = (fleet.pods[number % 3] for number in range(requests))
    return Counter(pod.post("/v1/chat/completions", body, authorization=f"Bearer {key}").status_code for pod in pods)


def overload(fleet):
    """Sends three times a model's and a key's limit, and one request more to each pod, within one minute."""
    send(fleet, "free", "sk-any", 3)
    in_a_window_with(30.0)
    return {
        "model": send(fleet, "gpt", "sk-any", 3 * MODEL_RPM, stream=True),
        "key": send(fleet, "free", "sk-limited", 3 * KEY_RPM + 3),
        "paused": send(fleet, "paused", "sk-any", 3),
        "invalid": send(fleet, "invalid", "sk-any", 3),
        "unknown key": send(fleet, "free", "sk-unknown", 3),
    }


def total(fleet, name, **labels):
    texts = (httpx.get(f"http://127.0.0.1:{port}/metrics").text for port in fleet.admin)
    samples = (sample for text in texts for family in text_string_to_metric_families(text) for sample in family.samples)
    return sum(sample.value for sample in samples if sample.name == name and labels.items() <= sample.labels.items())


@pytest.fixture(scope="module")
def fleet(version):
    variables = {"QUOTUM_PRESET": "whole_limit", "QUOTUM_DRY_RUN": "true"}
    with closing(Fleet(3, written, version=version, modules={"auth": AUTH}, environment=variables)) as fleet:
        with starting():
            fleet.wait()
        yield fleet


def test_a_dry_run_serves_what_litellm_serves_and_reports_the_rest(fleet, version):
    with closing(Fleet(3, without_callback, is_quotum=False, version=version, modules={"auth": AUTH})) as plain:
        with starting():
            plain.wait()
        expected = overload(plain)
    # LiteLLM's own limiter counts a key on each pod.
    assert (expected["model"], expected["key"]) == ({200: 3 * MODEL_RPM}, {200: 3 * KEY_RPM, 429: 3})

    assert overload(fleet) == expected

    # A request can be counted while quota moves between the pods.
    assert 2 * MODEL_RPM <= total(fleet, "quotum_would_refuse_total", deployment="limited") < 3 * MODEL_RPM
    assert 2 * KEY_RPM <= total(fleet, "quotum_would_refuse_total", each="key") <= 2 * KEY_RPM + 3
    for blocked in ("paused", "invalid"):
        assert total(fleet, "quotum_would_refuse_total", deployment=blocked, limit="blocked") == 3
    assert total(fleet, "quotum_dry_run") == 3


def test_the_status_and_the_log_name_the_dry_run_the_models_and_an_ignored_preset(fleet):
    command = [sys.executable, "-m", "quotum", "status", "--admin", f"127.0.0.1:{fleet.admin[0]}"]
    lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    assert lines[1].startswith("DRY RUN")
    assert any(line.startswith("gpt") for line in lines), lines

    log = fleet.pods[0].log.read_text()
    assert "This is a dry run" in log
    assert "The variable QUOTUM_PRESET overrides it" in log


def test_the_metrics_count_what_clients_and_the_upstream_saw(fleet):
    before = total(fleet, "quotum_requests_total", status="200")
    assert send(fleet, "gpt", "sk-any", 3) + send(fleet, "free", "sk-any", 3, stream=True) == {200: 6}
    assert send(fleet, "retired", "sk-any", 3, extra_headers={"x-stub-fault": "404"}) == {404: 3}
    assert send(fleet, "made-up", "sk-any", 3) == {400: 3}

    served = [record for record in fleet.stub.ledger() if record["status"] == 200]
    until(lambda: total(fleet, "quotum_upstream_responses_total", outcome="ok") == len(served), 20.0, "the log events")
    assert total(fleet, "quotum_tokens_total", type="output") == sum(record["completion_tokens"] for record in served)
    assert total(fleet, "quotum_team_tokens_total", team="search") == total(fleet, "quotum_tokens_total")
    assert total(fleet, "quotum_upstream_responses_total", deployment="retired", outcome="client_error") == 3
    assert total(fleet, "quotum_requests_total", status="200") == before + 6
    assert total(fleet, "quotum_requests_total", model="retired", status="404") == 3
    assert total(fleet, "quotum_requests_total", model="", status="400") == 3


def test_an_upstream_that_refuses_connections_is_unreachable_on_every_route(fleet):
    body = {"model": "down", "messages": [{"role": "user", "content": "Hello."}], "max_tokens": 5}
    for path in ("/v1/chat/completions", "/v1/messages"):
        assert fleet.pods[0].post(path, body).status_code == 500
    assert total(fleet, "quotum_upstream_responses_total", deployment="down", outcome="unreachable") == 2


def test_both_limits_hold_after_a_rollout_without_the_switch(fleet):
    for number, pod in enumerate(fleet.pods):
        del pod.environment["QUOTUM_DRY_RUN"]
        fleet.leave(number)
        fleet.restart(number)
        fleet.wait()
    assert total(fleet, "quotum_dry_run") == 0

    # Close to a minute's end, a request would wait for the next one.
    in_a_window_with(58.0)
    assert send(fleet, "gpt", "sk-any", 3 * MODEL_RPM) == {200: MODEL_RPM, 429: 2 * MODEL_RPM}
    assert send(fleet, "free", "sk-limited-too", 3 * KEY_RPM) == {200: KEY_RPM, 429: 2 * KEY_RPM}
    assert total(fleet, "quotum_requests_total", status="429") == 2 * MODEL_RPM + 2 * KEY_RPM
