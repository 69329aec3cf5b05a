"""`python -m quotum check-config`, which stops a rollout of a LiteLLM config that the callback would reject."""

import os
import re
import subprocess
import sys

import pytest

os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"  # Otherwise importing LiteLLM downloads its price list.

from quotum.__main__ import main

CALLBACK = "litellm_settings: { callbacks: [quotum.litellm.handler] }"


def entry(params, terms="{}"):
    return f"  - {{ model_name: gpt, litellm_params: {{ model: gpt-4o, {params} }}, model_info: {{ quotum: {terms} }} }}\n"


@pytest.fixture
def check(tmp_path, capsys):
    def check(text, *flags, encoding="utf-8", callback=CALLBACK):
        (tmp_path / "config.yaml").write_text(f"{text}\n{callback}", encoding)
        code = main(["check-config", *flags, str(tmp_path / "config.yaml")])
        return code, "".join(capsys.readouterr())

    return check


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        (entry("tpm: 100000", "{ provider: openai, edge: 2s }"), "edge"),
        (entry("tpm: 100000", "{ provder: openai }"), "provder"),
        (entry("tpm: 100000", "openai"), "entry 1 of model_list"),
        (entry("tpm: 1") + entry("api_key: k", "{ wait: soon }"), "entry 2 of model_list"),
        (entry("rpm: 0", "{ wait: soon }"), "wait"),
        (entry("tpm: many"), "tpm: 'many' is not a whole number"),
        (entry("tpm: 10", "{ limit_id: a }") + entry("tpm: 20", "{ limit_id: a }"), "entry 2 of model_list"),
        (entry("tpm: 10", "{ max_parallel_requests: lots }"), "max_parallel_requests"),
        ("  - { api_key: sk-secret, [ }\n", "config.yaml:2 is not valid YAML"),
        ("  - { api_key: *sk-secret }\n", "config.yaml:2 is not valid YAML: found undefined alias"),
        (entry("tpm: os.environ/SECRET"), "tpm: 'os.environ/SECRET' is not a whole number"),
        (entry("tpm: 1", "{ provider: os.environ/SECRET }"), "`os.environ/SECRET` is not one of"),
        (entry("tpm: 1", "{ wait: soon }, id: twice") + entry("tpm: 1", "{}, id: twice"), "wait"),
        (entry("api_version: 2024-13-45"), "config.yaml has an impossible date"),
        ("  - gpt\n", "entry 1 of model_list must be a mapping"),
    ],
)
def test_an_invalid_file_fails_with_the_cause(check, entries, expected, monkeypatch):
    monkeypatch.setenv("SECRET", "sk-secret")
    code, output = check(f"model_list:\n{entries}")
    assert code == 1
    assert expected in output
    assert "sk-secret" not in output


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_valid_file_passes_without_its_keys(check, encoding):
    entries = entry("tpm: 100000, api_key: os.environ/UNSET", "{ provider: openai }") + entry("rpm: 0") + entry("api_key: k")
    code, output = check(f"model_list:\n{entries}", encoding=encoding)
    assert code == 0
    assert "Deployments with limits: 1." in output


def test_values_that_litellm_converts_pass(check):
    assert check("model_list:\n" + entry("tpm: '1000.0'", "{ limit_id: 2025-01-01 }"))[0] == 0


def test_included_files_and_variables_are_read(check, tmp_path, monkeypatch):
    (tmp_path / "teams").mkdir()
    (tmp_path / "teams/all.yaml").write_text("include: [more.yaml, more.yaml, ../config.yaml]")
    (tmp_path / "teams/more.yaml").write_text("model_list:\n" + entry("tpm: os.environ/TEAM_TPM"))
    text = f"include: [teams/all.yaml]\nmodel_list:\n{entry('tpm: 1')}"

    monkeypatch.setenv("TEAM_TPM", "5000")
    assert "Deployments with limits: 2." in check(text)[1]
    monkeypatch.setenv("TEAM_TPM", "5k")
    assert check(text)[0] == 1


@pytest.mark.parametrize("setting", ["preset: never_exceed", "quotum: { preset: never_exceed }"])
def test_a_preset_in_the_file_applies_unless_the_variable_is_set(check, setting, monkeypatch):
    code, output = check(f"{setting}\nmodel_list: []")
    assert (code, output.splitlines()[1:]) == (0, [])

    monkeypatch.setenv("QUOTUM_PRESET", "whole_limit")
    assert "The variable QUOTUM_PRESET overrides it" in check(f"{setting}\nmodel_list: []")[1]


@pytest.mark.parametrize(
    ("setting", "expected_code", "expected"),
    [
        ("general_settings: { preset: never_exceed }", 0, "Move it to the top level"),
        ("preset: never", 1, "`never` is not one of: whole_limit, never_exceed"),
        ("preset: os.environ/SECRET", 1, "`os.environ/SECRET` is not one of"),
        ("preset: never_exceed\nquotum: { preset: never_exceed }", 1, "Remove one of the two"),
    ],
)
def test_a_preset_that_cannot_apply_is_reported(check, setting, expected_code, expected, monkeypatch):
    monkeypatch.setenv("SECRET", "sk-secret")
    code, output = check(f"{setting}\nmodel_list: []")
    assert code == expected_code
    assert expected in output


@pytest.mark.parametrize(
    ("params", "variables", "expected"),
    [
        ("model: anthropic/claude-sonnet-4-5, tpm: 900", {}, "anthropic"),
        ("model: claude-sonnet-4-5, tpm: 900", {}, "anthropic"),
        ("model: groq/llama-3.3-70b-versatile, tpd: 900", {}, "groq"),
        ("model: bedrock/us.anthropic.claude-sonnet-4-5-20250929-v1:0, tpm: 900", {}, "bedrock"),
        ("model: openai/m, api_base: 'https://api.groq.com/openai/v1', tpm: 900", {}, "groq"),
        ("model: anthropic/claude-sonnet-4-5, api_base: 'http://gateway', tpm: 900", {}, None),
        ("model: anthropic/claude-sonnet-4-5, api_base: 'http://[', tpm: 900", {}, None),
        ("model: anthropic/claude-sonnet-4-5, tpm: 900", {"ANTHROPIC_API_BASE": "http://gateway"}, None),
        ("model: anthropic/claude-sonnet-4-5, rpm: 9", {}, None),
        ("model: vertex_ai/claude-sonnet-4-5, tpm: 900", {}, None),
        ("model: gpt-4o, tpm: 900", {}, None),
    ],
)
def test_inferred_counting_is_reported(check, params, variables, expected, monkeypatch):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    code, output = check(f"model_list: [{{ model_name: m, litellm_params: {{ {params} }} }}]")
    assert code == 0
    assert re.findall(r"tokens count as at (\w+)", output) == ([expected] if expected else [])


def test_the_files_own_variables_apply(tmp_path):
    (tmp_path / "config.yaml").write_text(
        f"{CALLBACK}\npreset: whole_limit\nenvironment_variables: {{ QUOTUM_PRESET: whole_limit }}"
    )
    command = [sys.executable, "-m", "quotum", "check-config", "config.yaml"]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True).stdout
    assert output == "config.yaml is valid. Deployments with limits: 0.\n"


@pytest.mark.parametrize(
    ("callback", "expected"),
    [
        ("", "does not load quotum's callback"),
        ("litellm_settings: { callbacks: [prometheus, audit.handler] }", "does not load quotum's callback"),
        ("litellm_settings: { callbacks: [quotum.litellm.hander] }", "'quotum.litellm.hander' does not exist"),
        ("litellm_settings: { callbacks: [quotum.litellm.handler, quotum] }", "'quotum' does not exist"),
        ("litellm_settings: { callbacks: qoutum.litellm.handler }", "'qoutum.litellm.handler' does not exist"),
        ("litellm_settings: { callbacks: 'otel, quotum.litellm.handler' }", "`litellm_settings.callbacks`"),
        ("litellm_settings: { success_callback: [quotum.litellm.handler] }", "`litellm_settings.success_callback`"),
        ("litellm_settings: { service_callback: quotum.litellm.handler }", "`litellm_settings.service_callback`"),
        ("litellm_settings: { default_team_settings: [{ callbacks: [quotum.litellm.handler] }] }", "default_team_settings"),
        ("general_settings: { callbacks: [quotum.litellm.handler] }", "`general_settings.callbacks`"),
        ("callbacks: [quotum.litellm.handler]", "named in `callbacks`"),
        (f"{CALLBACK}\ninclude: [replacing.yaml]", "does not load quotum's callback"),
    ],
)
def test_a_file_that_does_not_install_the_handler_fails_with_the_fix(check, tmp_path, callback, expected):
    (tmp_path / "audit.py").write_text("handler = print")
    (tmp_path / "replacing.yaml").write_text("litellm_settings: { drop_params: true }")
    code, output = check("model_list:\n" + entry("rpm: 6"), callback=callback)
    assert code == 1
    assert expected in output
    assert '`callbacks: ["quotum.litellm.handler"]` under `litellm_settings`' in output


@pytest.mark.parametrize(
    "settings",
    [
        "callbacks: quotum.litellm.handler",
        "callbacks: [quotum.litellm.handler], failure_callback: [quotum.litellm.handler]",
        "callbacks: [quotum_hooks.handler]",
        "callbacks: [installed.package.handler]",
    ],
)
def test_other_ways_to_install_the_handler_pass(check, tmp_path, settings):
    (tmp_path / "quotum_hooks.py").write_text("from quotum.litellm import handler")
    assert check("model_list:\n" + entry("rpm: 6"), callback=f"litellm_settings: {{ {settings} }}")[0] == 0


def test_offline_reads_no_variable_and_says_what_it_left_out(check, monkeypatch):
    monkeypatch.setenv("TPM", "not a number")
    entries = (
        entry("tpm: os.environ/TPM, rpm: 5, api_key: a", "{ limit_id: both }, id: a")
        + entry("tpm: 900, rpm: 5, api_key: b", "{ limit_id: both }, id: b")
        + entry("tpm: 900", "{ kind: os.environ/KIND, burst: 90 }, id: c")
        + entry("rpm: os.environ/RPM", "{}, id: d")
    )
    code, output = check(f"model_list:\n{entries}", "--offline")
    assert code == 0, output
    assert "(deployment 'a'): tpm from TPM, rpm 5\n" in output
    assert "(deployment 'd'): rpm from RPM\n" in output
    assert "Not checked: model_info.quotum.kind of the deployment 'c'" in output


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        (entry("tpm: os.environ/TPM", "{ kind: os.environ/KIND, provder: openai }"), "provder: is an unknown setting"),
        (entry("tpm: os.environ/TPM, quotum: { provider: openai }"), "`litellm_params.quotum`"),
    ],
)
def test_offline_still_finds_mistakes(check, entries, expected):
    code, output = check(f"model_list:\n{entries}", "--offline")
    assert code == 1
    assert expected in output


def test_a_limit_in_a_secret_manager_is_left_unchecked(check):
    manager = "general_settings: { key_management_system: aws_secret_manager }"
    code, output = check(f"{manager}\nmodel_list:\n" + entry("tpm: os.environ/UNSET"))
    assert code == 0
    assert "Not checked: litellm_params.tpm" in output
