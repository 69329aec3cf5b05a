"""Three pods together admit as many sequential requests as one LiteLLM pod without the callback does."""

from collections import Counter

import pytest

from fleet import Fleet, Proxy, config, deployment
from machine import in_a_window_with, starting

AUTH = """
from litellm.proxy._types import UserAPIKeyAuth

KEYS = {
    "sk-override": dict(team_id="a", team_metadata={"model_rpm_limit": {"gpt": 2}}, metadata={"model_rpm_limit": {"gpt": 4}}),
    "sk-alias": dict(metadata={"model_rpm_limit": {"gpt": 2}}),
    "sk-budget": dict(model_max_budget={"gpt": {"rpm_limit": 3}}),
    "sk-end-user": dict(end_user_id="eve", end_user_model_rpm_limit={"gpt": 2}),
}

async def check(request, api_key):
    return UserAPIKeyAuth(api_key=api_key, **KEYS.get(api_key, {}))
"""


def written(base, **settings):
    models = (deployment(base, number="one"), deployment(base, number="two", model="usual", default_api_key_rpm_limit=2))
    whole = config(*models, router={"model_group_alias": {"nickname": "gpt"}}, **settings)
    whole["general_settings"]["custom_auth"] = "auth.check"
    return whole


@pytest.fixture(scope="module")
def pods():
    started = []
    try:
        with starting():
            started.append(fleet := Fleet(3, written, modules={"auth": AUTH}))
            started.append(alone := Proxy(written(fleet.stub.base, callbacks=[]), modules={"auth": AUTH}))
            fleet.wait().warm_up()
            alone.wait()
        yield fleet.pods, [alone]
    finally:
        for one in started:
            one.close()


@pytest.mark.parametrize(
    ("key", "model", "admitted"),
    [("override", "gpt", 4), ("alias", "nickname", 2), ("budget", "gpt", 3), ("default", "usual", 2), ("end-user", "gpt", 2)],
)
def test_three_pods_admit_what_one_litellm_admits(pods, key, model, admitted):
    body = {"model": model, "messages": [{"role": "user", "content": "Hello."}], "max_tokens": 5}
    for group in pods:
        in_a_window_with(15.0)
        responses = (
            group[n % len(group)].post("/v1/chat/completions", body, authorization=f"Bearer sk-{key}") for n in range(6)
        )
        assert Counter(response.status_code for response in responses) == {200: admitted, 429: 6 - admitted}
