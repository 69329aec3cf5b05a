"""A real proxy whose config names the handler either enforces its limits once, or does not start."""

from contextlib import closing

import pytest

from fleet import START_WITHIN, Proxy, config, deployment
from machine import in_a_window_with, starting, until

HANDLER = "quotum.litellm.handler"
CHAT = {"model": "gpt", "messages": [{"role": "user", "content": "Hello."}], "max_tokens": 5}


def mock(**limits):
    return deployment("http://upstream.invalid", number="a", mock_response="Hi.", about={"quotum": {"wait": 0}}, **limits)


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        (config(mock(rpm=6), callbacks=[], success_callback=[HANDLER]), "is named in `litellm_settings.success_callback`"),
        (config(mock(tpd="os.environ/DAILY")), "because the variable DAILY is not set"),
    ],
    ids=["success_callback", "unset"],
)
def test_the_start_fails_with_the_fix(version, written, expected):
    with starting(), closing(Proxy(written, version=version)) as proxy:
        assert proxy.process.wait(START_WITHIN) != 0
        assert expected in proxy.log.read_text()
        assert "now enforces" not in proxy.log.read_text()


def test_a_dry_run_starts_without_a_limit_whose_variable_the_file_sets_too_late(version):
    written = config(mock(tpd="os.environ/DAILY", rpm=6)) | {"environment_variables": {"DAILY": "900"}}
    with starting(), closing(Proxy(written, {"QUOTUM_DRY_RUN": "true"}, version=version)) as proxy:
        proxy.wait()
        until(lambda: "Set it in the pod's environment" in proxy.log.read_text(), START_WITHIN, "the warning")
        assert "(deployment 'a'): rpm 6\n" in proxy.log.read_text()
        assert "tpd 900" not in proxy.log.read_text()


@pytest.mark.parametrize(
    "settings",
    [
        {"failure_callback": [HANDLER], "callbacks": [HANDLER, "own.handler"], "success_callback": [HANDLER]},
        {"callbacks": [], "success_callback": ["own.handler"]},
    ],
    ids=["several times", "another name"],
)
def test_the_limit_is_enforced_once(version, settings):
    written = config(mock(rpm="os.environ/RPM", tpm=None), router={"num_retries": 0}, **settings)
    modules = {"own": "from quotum.litellm import handler"}
    with closing(Proxy(written, {"RPM": "4"}, modules=modules, version=version)) as proxy:
        with starting():
            proxy.wait()
        in_a_window_with(30.0)
        assert [proxy.post("/v1/chat/completions", CHAT).status_code for _ in range(6)] == [200] * 4 + [429] * 2
        assert proxy.log.read_text().count("now enforces") == 1
