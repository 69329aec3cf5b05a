"""Three pods together admit as many sequential requests as one LiteLLM pod without the callback does."""

import time
from collections import Counter

import pytest

from fleet import Fleet, Proxy, Stub, config, deployment
from machine import in_a_window_with, starting, until

AUTH = """
from litellm.proxy._types import UserAPIKeyAuth

KEYS = {
    "sk-override": dict(team_id="a", team_metadata={"model_rpm_limit": {"gpt": 2}}, metadata={"model_rpm_limit": {"gpt": 4}}),
    "sk-alias": dict(metadata={"model_rpm_limit": {"gpt": 2}}),
    "sk-late": dict(team_id="late", team_rpm_limit=2),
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


def test_litellms_own_count_does_not_reject_what_the_fleets_new_window_allows(version):
    window = 10

    def status():
        body = {"model": "gpt", "messages": [{"role": "user", "content": "Hello."}], "max_tokens": 5}
        return pod.post("/v1/chat/completions", body, authorization="Bearer sk-late").status_code

    stub = Stub()
    with starting():
        environment = {"LITELLM_RATE_LIMIT_WINDOW_SIZE": str(window)}
        pod = Proxy(written(stub.base), environment, modules={"auth": AUTH}, version=version)
    try:
        pod.wait().post("/v1/chat/completions", {"model": "gpt", "messages": [{"role": "user", "content": "Warm up."}]})
        until(lambda: 5 <= time.time() % window < 6, 4 * window)
        assert [status(), status(), status()] == [200, 200, 429]

        until(lambda: 0.5 <= time.time() % window < 4, 4 * window)
        assert [status(), status(), status()] == [200, 200, 429]
    finally:
        pod.close()
        stub.close()
