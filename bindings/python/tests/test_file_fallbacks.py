"""`quotum serve` and LiteLLM's router try the same models in the same order."""

import asyncio
import copy
import os

os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"

import litellm
import pytest

from file_proxy import MESSAGES, Upstream, post, serve

ALIAS = {"model_group_alias": {"alias": "a"}}
A_TO_B = {"fallbacks": [{"a": ["b"]}]}

# `model` (default `a`) is requested with the fields in `request`. `params` are further litellm_params of `a`.
CASES = {
    "router": {"router": A_TO_B},
    "module": {"module": A_TO_B},
    "router before module": {"router": A_TO_B, "module": {"fallbacks": [{"a": ["c"]}]}},
    "empty router list": {"router": {"fallbacks": []}, "module": A_TO_B},
    "router default": {"router": {"default_fallbacks": ["ok"]}},
    "module default": {"module": {"default_fallbacks": ["b", "ok"]}},
    "both defaults": {"router": {"default_fallbacks": ["b"]}, "module": {"default_fallbacks": ["c"]}},
    "default and star": {"router": {"fallbacks": [{"*": ["b"]}], "default_fallbacks": ["c"]}},
    "own and default": {"router": {**A_TO_B, "default_fallbacks": ["c"]}},
    "empty own list": {"router": {"fallbacks": [{"a": []}], "default_fallbacks": ["c"]}},
    "nested": {"router": {"fallbacks": [{"a": ["b", "c"]}, {"b": ["d"]}]}},
    "nested siblings": {"router": {"fallbacks": [{"a": ["b", "c"]}, {"b": ["d", "e"]}]}},
    "default with its own": {"router": {"fallbacks": [{"b": ["d"]}], "default_fallbacks": ["b", "c"]}},
    "cycle": {"router": {"fallbacks": [{"a": ["b"]}, {"b": ["a", "c"]}]}},
    "long list": {"router": {"fallbacks": [{"a": list("bcdefgh")}]}},
    "long chain": {"router": {"fallbacks": [{x: [y]} for x, y in zip("abcdefg", "bcdefgh")]}},
    "max_fallbacks": {"router": {"fallbacks": [{"a": ["b", "c"]}, {"b": ["d"]}], "max_fallbacks": 1}},
    "max_fallbacks 0": {"router": A_TO_B, "module": {"max_fallbacks": 0}},
    "target as mapping": {"router": {"fallbacks": [{"a": [{"model": "b"}]}]}},
    "list of mappings": {"router": {"fallbacks": [{"model": "b"}, {"model": "c"}]}},
    "alias with its own": {"model": "alias", "router": {**ALIAS, "fallbacks": [{"a": ["b"]}, {"alias": ["c"]}]}},
    "alias without": {"model": "alias", "router": {**ALIAS, **A_TO_B}},
    "alias and default": {"model": "alias", "router": {**ALIAS, **A_TO_B, "default_fallbacks": ["c"]}},
    "alias as target": {"model": "c", "router": {**ALIAS, "fallbacks": [{"c": ["alias"]}, {"a": ["b"]}]}},
    "key without provider": {"model": "openai/x", "router": {"fallbacks": [{"x": ["b"]}]}},
    "key with provider": {"model": "gpt-4o", "router": {"fallbacks": [{"openai/gpt-4o": ["b"]}]}},
    "pattern as key": {"model": "openai/x", "router": {"fallbacks": [{"openai/*": ["b"]}]}},
    "pattern as target": {"router": {"fallbacks": [{"a": ["openai/x"]}]}},
    "request disables": {"router": A_TO_B, "request": {"disable_fallbacks": True}},
    "request does not disable": {"router": A_TO_B, "request": {"disable_fallbacks": False}},
    "request names": {"router": A_TO_B, "request": {"fallbacks": ["c", "ok"]}},
    "request names and nested": {"router": {"fallbacks": [{"c": ["d"]}]}, "request": {"fallbacks": ["c"]}},
    "request mappings": {"router": A_TO_B, "request": {"fallbacks": [{"model": "c"}]}},
    "request rules": {"router": A_TO_B, "request": {"fallbacks": [{"a": ["c"]}, {"c": ["d"]}]}},
    "request empty": {"router": A_TO_B, "request": {"fallbacks": []}},
    "request pattern": {"request": {"fallbacks": ["openai/x"]}},
    "request max_fallbacks": {"router": A_TO_B, "request": {"max_fallbacks": 0}},
    "request retries": {"router": A_TO_B, "request": {"num_retries": 1}},
    "request no retries": {"router": {"num_retries": 1}, "request": {"num_retries": 0}},
    "request and entry retries": {"params": {"num_retries": 1}, "request": {"num_retries": 0}},
}


@pytest.fixture(scope="module")
def upstream():
    with Upstream() as server:
        yield server


def config_of(case, upstream):
    def entry(name):
        params = {"model": name if "/" in name else f"openai/{name}", "api_base": upstream.base, "api_key": "k"}
        return {"model_name": name, "litellm_params": params | (case.get("params", {}) if name == "a" else {})}

    return {
        "model_list": [entry(name) for name in [*"abcdefgh", "ok", "openai/*"]],
        "router_settings": {"num_retries": 0, **case.get("router", {})},
        "litellm_settings": case.get("module", {}),
    }


def ask_litellm(config, body, monkeypatch):
    config, body = copy.deepcopy((config, body))
    for name, value in config["litellm_settings"].items():
        monkeypatch.setattr(litellm, name, value)

    async def ask():
        router = litellm.Router(model_list=config["model_list"], **config["router_settings"])
        try:
            await router.acompletion(**body)
        except litellm.InternalServerError:
            return 500
        return 200

    return asyncio.run(ask())


@pytest.mark.parametrize("name", CASES)
def test_the_same_models_are_tried(name, upstream, tmp_path, monkeypatch):
    case = CASES[name]
    config = config_of(case, upstream)
    body = {"model": case.get("model", "a"), "messages": MESSAGES, **case.get("request", {})}
    upstream.take_models()
    expected = ask_litellm(config, body, monkeypatch), upstream.take_models()
    with serve(tmp_path, config) as proxy:
        assert (post(proxy, body), upstream.take_models()) == expected
