"""Failover in quotum's own file, limits of 0 and LiteLLM's request fields, as a client and an upstream see them."""

import hashlib
import json
import time

import pytest

from file_proxy import MESSAGES, Upstream, check_config, post, serve
from machine import until


@pytest.fixture
def upstream():
    with Upstream() as server:
        yield server


def route(proxy, upstream, model, **fields):
    return post(proxy, {"model": model, "messages": MESSAGES, **fields}), upstream.take_models()


def deployment(model, base="http://127.0.0.1:1/v1", **fields):
    return {"model": model, "upstream": base, **({} if "limits" in fields else {"unlimited": True}), **fields}


def entry(name, model, base, **params):
    return {"model_name": name, "litellm_params": {"model": f"openai/{model}", "api_base": base, "api_key": "k", **params}}


def test_retries_come_before_fallbacks_also_under_an_alias(upstream, tmp_path):
    first = deployment("a", upstream.base, retries=1, fallbacks=["b", "spare"], aliases=["other"])
    second = deployment("b", upstream.base, retries=3, retries_by_status={"500": 0})
    config = {"deployments": [first, second, deployment("ok", upstream.base, aliases=["spare"])]}
    assert "no limit, retries 1, falls back to b then spare [" in check_config(tmp_path, config)[1]
    with serve(tmp_path, config) as proxy:
        for name in ["a", "other"]:
            assert route(proxy, upstream, name) == (200, ["a", "a", "b", "ok"])


def test_an_alias_shares_the_limit_of_every_deployment_of_its_model(upstream, tmp_path):
    limits = [{"unit": "requests", "amount": 1, "window": "366d", "at_once": True}]
    both = [deployment("ok", upstream.base, id=name, limits=limits) for name in "xy"]
    both[0]["aliases"] = ["other"]
    with serve(tmp_path, {"deployments": both}) as proxy:
        assert [route(proxy, upstream, name)[0] for name in ["other", "other", "ok", "other"]] == [200, 200, 429, 429]


def test_a_deployment_goes_into_cooldown(upstream, tmp_path):
    down = deployment("m", upstream.base, upstream_model="down", allowed_failures=1, cooldown="1h", retries=1)
    with serve(tmp_path, {"deployments": [down, deployment("m", upstream.base, upstream_model="ok", order=2)]}) as proxy:
        assert [route(proxy, upstream, "m")[1] for _ in range(4)] == [["down", "ok"]] * 2 + [["ok"]] * 2


def test_a_reload_applies_fallbacks_and_aliases(upstream, tmp_path):
    config = {"deployments": [deployment("a", upstream.base), deployment("ok", upstream.base)]}
    with serve(tmp_path, config) as proxy:
        assert route(proxy, upstream, "a") == (500, ["a"])
        config["deployments"][0] |= {"fallbacks": ["ok"], "aliases": ["other"]}
        (tmp_path / "new").write_text(json.dumps(config))
        (tmp_path / "new").replace(tmp_path / "c.yaml")
        deadline = time.monotonic() + 60
        while (seen := route(proxy, upstream, "other"))[0] == 404 and time.monotonic() < deadline:
            time.sleep(0.1)
        assert seen == route(proxy, upstream, "a") == (200, ["a", "ok"])


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"fallbacks": ["typo"]}, "fallbacks[0]: no deployment serves `typo`"),
        ({"fallbacks": ["a"]}, "fallbacks[0]: `a` is this model or an earlier fallback"),
        ({"fallbacks": ["b", "bee"]}, "fallbacks[1]: `bee` is this model or an earlier fallback"),
        ({"model": "b", "id": "x", "fallbacks": ["d"]}, "fallbacks: differs from the fallbacks of another deployment"),
        ({"aliases": ["b"]}, "aliases[0]: `b` is already the name of a model"),
        ({"aliases": ["bee"]}, "aliases[0]: `bee` is already an alias of `b`"),
        ({"retries": -1}, "retries: -1 is out of range"),
        ({"retries_by_status": {"400": 1}}, "retries_by_status.400: is never retried"),
        ({"unlimited": False}, "limits: is missing"),
        ({"limits": [{"unit": "requests", "amount": 1, "window": "1s"}]}, "unlimited: contradicts `limits`"),
    ],
)
def test_an_invalid_setting_is_reported(fields, message, tmp_path):
    others = [deployment("b", aliases=["bee"], fallbacks=["c"]), deployment("c"), deployment("d")]
    code, output = check_config(tmp_path, {"deployments": [*others, deployment("a") | fields]})
    assert code == 64 and f"deployments[3].{message}" in output, output


def test_an_entry_with_any_limit_of_0_gets_no_traffic(upstream, tmp_path):
    entries = [entry("m", name, upstream.base, **{name: 0}) for name in ["tpm", "rpm", "itpm", "otpm", "tpd", "rpd"]]
    entries += [entry("m", "top", upstream.base) | {"rpm": "0"}, entry("m", "info", upstream.base) | {"model_info": {"tpm": 0}}]
    entries += [entry("m", "ok", upstream.base), entry("paused", "paused", upstream.base, rpm=0)]
    config = {"model_list": entries, "router_settings": {"fallbacks": [{"paused": ["m"]}]}}
    assert "model_list[5] (m: its rpd is 0)" in check_config(tmp_path, config)[1]
    with serve(tmp_path, config) as proxy:
        assert [route(proxy, upstream, "m") for _ in range(10)] == [(200, ["ok"])] * 10
        assert route(proxy, upstream, "paused") == (200, ["ok"])
        assert route(proxy, upstream, "paused", disable_fallbacks=True) == (400, [])


def test_a_file_whose_entries_all_have_a_limit_of_0_starts_and_serves_nothing(upstream, tmp_path):
    config = {"model_list": [entry("m", "ok", upstream.base, tpm=0)]}
    code, output = check_config(tmp_path, config)
    assert code == 0 and "model_list[0] (m: its tpm is 0)" in output, output
    with serve(tmp_path, config) as proxy:
        assert [route(proxy, upstream, model) for model in ["m", "stub"]] == [(404, [])] * 2
        for tpm, expected in [(100_000, 200), (0, 404)]:
            (tmp_path / "new").write_text(json.dumps({"model_list": [entry("m", "ok", upstream.base, tpm=tpm)]}))
            (tmp_path / "new").replace(tmp_path / "c.yaml")
            until(lambda expected=expected: route(proxy, upstream, "m")[0] == expected)


@pytest.mark.parametrize("value", [True, "True", "os.environ/ON"])
def test_use_litellm_proxy_in_any_form_leaves_no_entry_to_serve(value, upstream, tmp_path):
    variables = {"ON": "true", "USE_LITELLM_PROXY": value}
    config = {"model_list": [entry("m", "ok", upstream.base)], "environment_variables": variables}
    assert check_config(tmp_path, config)[0] == 64


def test_a_variable_can_refer_to_another(tmp_path):
    variables = {"A": "http://127.0.0.1:1/found", "B": "os.environ/A", "C": "os.environ/C"}
    config = {"model_list": [entry("b", "b", "os.environ/B"), entry("c", "c", "os.environ/C")]}
    output = check_config(tmp_path, config | {"environment_variables": variables})[1]
    assert "b: http://127.0.0.1:1/found" in output and "variable C, which is not set" in output


def test_a_model_with_mode_responses_is_reported(tmp_path):
    config = {"model_list": [entry("deep", "o", "http://127.0.0.1:1") | {"model_info": {"mode": "responses"}}]}
    assert "/v1/responses alone, and that are not translated here: deep" in check_config(tmp_path, config)[1]


def test_model_alias_map_applies_to_requests(upstream, tmp_path):
    config = {"model_list": [entry("m", "ok", upstream.base)], "litellm_settings": {"model_alias_map": {"short": "m"}}}
    with serve(tmp_path, config) as proxy:
        assert route(proxy, upstream, "short") == (200, ["ok"])


def test_a_request_field_of_the_wrong_type_is_rejected(upstream, tmp_path):
    with serve(tmp_path, {"model_list": [entry("m", "ok", upstream.base)]}) as proxy:
        for fields in [{"disable_fallbacks": "yes"}, {"fallbacks": "m"}, {"num_retries": -1}, {"fallbacks": ["m"] * 9999}]:
            assert route(proxy, upstream, "m", **fields) == (400, [])


def test_models_of_quotums_own_file_receive_every_field(upstream, tmp_path):
    body = {"model": "ok", "messages": MESSAGES, "fallbacks": ["x"], "metadata": {"a": "b"}}
    with serve(tmp_path, {"deployments": [deployment("ok", upstream.base)]}) as proxy:
        assert (post(proxy, body), upstream.bodies) == (200, [body])


def test_request_fallbacks_do_not_bypass_a_callers_limit_per_model(upstream, tmp_path):
    limits = [{"unit": "requests", "amount": 100, "window": "60s"}]
    callers = {
        "callers": [{"each": ["key", "model"], "limits": limits}],
        "keys": [{"sha256": hashlib.sha256(b"k").hexdigest()}],
    }
    (tmp_path / "callers.yaml").write_text(json.dumps(callers))
    entries = [entry(name, name, upstream.base) for name in ["a", "b", "ok"]]
    (tmp_path / "l.yaml").write_text(json.dumps({"model_list": entries, "router_settings": {"fallbacks": [{"a": ["b"]}]}}))
    with serve(tmp_path, {"litellm_config": "l.yaml", "proxy": {"callers_file": "callers.yaml"}}) as proxy:
        assert route(proxy, upstream, "a", fallbacks=["ok", "b"]) == (500, ["a", "b"])
