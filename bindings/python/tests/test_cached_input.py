"""A deployment's `itpm` leaves out cached tokens, in the callback and in the proxy."""

import time

import pytest

from admission import Upstream, through_callback, through_proxy


class Recording(Upstream):
    """Records the usage of each unit when the status is read, which is last done after all responses."""

    @property
    def status(self):
        def read():
            status = self.read_status()
            self.used = {quota["unit"]: quota["used"] for limit in status["limits"] for quota in limit["quotas"]}
            return status

        return read

    @status.setter
    def status(self, read):
        self.read_status = read


@pytest.mark.parametrize("side", ["callback", "proxy"])
@pytest.mark.parametrize(
    ("terms", "expected"),
    [
        ({}, {"input_tokens": 6}),
        ({}, {"input_tokens": 6, "tokens": 15}),
        ({"provider": "vertex"}, {"input_tokens": 10, "tokens": 15}),
        ({"provider": "anthropic"}, {"input_tokens": 6, "tokens": 11}),
        ({"weights": {"cached_input": 1}}, {"input_tokens": 10, "tokens": 15}),
        ({"weights": {"cached_input": 0.5}}, {"input_tokens": 8, "tokens": 13}),
    ],
    ids=str,
)
def test_a_prompt_of_ten_tokens_with_four_cached(side, terms, expected, tmp_path):
    with Recording() as upstream:
        params = {
            "model": "openai/local",
            "api_key": "k",
            "api_base": f"http://127.0.0.1:{upstream.server_port}/a/v1",
            "itpm": 600_000,
        }
        if "tokens" in expected:
            params["tpm"] = 600_000
        entry = {"model_name": "m", "litellm_params": params, "model_info": {"id": "a", "quotum": {"kind": "fixed", **terms}}}
        config = {"model_list": [entry], "litellm_settings": {}, "router_settings": {}, "environment_variables": {}}
        requests = [{"max_tokens": 5}]
        # A run is repeated if its window ended before the usage was read.
        for _ in range(3):
            minute = time.time() // 60
            run = (
                through_proxy(config, requests, upstream, tmp_path)
                if side == "proxy"
                else through_callback(config, requests, upstream)
            )
            if time.time() // 60 == minute:
                break
        assert run.outcomes == ["a"]
        assert upstream.used == expected
