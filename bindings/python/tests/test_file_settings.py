"""Every setting of the installed LiteLLM is classified in litellm_settings.txt, and quotum treats it as classified."""

import ast
import os
import re
from fnmatch import fnmatchcase
from pathlib import Path

os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"

import litellm
import pytest
from litellm.proxy._types import ConfigGeneralSettings
from litellm.types.router import LiteLLM_Params, LiteLLMParamsTypedDict, ModelInfo
from litellm.types.utils import all_litellm_params

from file_proxy import MESSAGES, Upstream, check_config, post, serve

SOURCE = Path(litellm.__file__).parent
SECTIONS = ["router_settings", "litellm_params", "model_info", "general_settings", "litellm_settings"]


def looked_up(mapping, *patterns):
    """Returns the keys that LiteLLM's source reads from a dict. Its schemas do not declare all of them."""
    texts = (path.read_text() for pattern in patterns for path in SOURCE.glob(pattern))
    return {name for text in texts for name in re.findall(rf'\b{mapping}(?:", {{}}\))?\.get\(\s*"([a-z_0-9]+)"', text)}


def module_settings():
    """Returns the variables of the `litellm` module, which `litellm_settings` overwrites."""
    nodes = ast.parse((SOURCE / "__init__.py").read_text()).body
    targets = [node.target for node in nodes if isinstance(node, ast.AnnAssign)]
    targets += [node.targets[0] for node in nodes if isinstance(node, ast.Assign)]
    names = {target.id for target in targets if isinstance(target, ast.Name)}
    return {name for name in names if name.islower() and not name.startswith("_")}


def installed(section):
    proxy = ["proxy/*.py", "proxy/auth/*.py", "proxy/hooks/*.py"]
    return {
        "router_settings": lambda: set(litellm.Router.get_valid_args()),
        "litellm_params": lambda: {*LiteLLM_Params.model_fields, *LiteLLMParamsTypedDict.__annotations__},
        "model_info": lambda: {*ModelInfo.model_fields, *looked_up("model_info", "router*.py", "router*/**/*.py", *proxy[1:])},
        "general_settings": lambda: {*ConfigGeneralSettings.model_fields, *looked_up("general_settings", *proxy)},
        "litellm_settings": module_settings,
        "request": lambda: {*all_litellm_params, "disable_fallbacks", "timeout", "context_window_fallbacks", "drop_params"},
    }[section]()


def classified(section):
    """Returns the installed settings of a section by class. An exact name takes precedence over a pattern."""
    text = re.sub(r"(?m)^#.*", "", (Path(__file__).parent / "litellm_settings.txt").read_text())
    blocks = re.findall(rf"\[{section} (\w+)\]([^\[]*)", text)
    classes = {name: kind for kind, names in blocks for name in names.split()}
    if section == "request":
        table = (Path(__file__).parents[3] / "src/layer/dialect/litellm_fields.txt").read_text()
        classes = dict.fromkeys(re.sub(r"(?m)^#.*", "", table).split(), "removed") | classes
    patterns = [(pattern, kind) for pattern, kind in classes.items() if "*" in pattern]
    found = {}
    for name in sorted(installed(section)):
        kind = classes.get(name) or next((kind for pattern, kind in patterns if fnmatchcase(name, pattern)), None)
        found.setdefault(kind, []).append(name)
    return found


@pytest.mark.parametrize("section", [*SECTIONS, "request"])
def test_every_setting_is_classified(section):
    found = classified(section)
    assert sum(map(len, found.values())) > 40
    assert not found.get(None), "Apply or report these settings, and add them to litellm_settings.txt"
    assert set(found) <= (
        {"applied", "removed", "forwarded"} if section == "request" else {"applied", "reported", "descriptive"}
    )


# Entries for which different settings matter. `check-config` connects to none of these addresses.
OPENAI = {"model": "openai/m", "api_key": "k"}
AZURE = {"model": "azure/m", "api_base": "https://example.invalid"}
BEDROCK = {"model": "bedrock/openai.gpt-oss-20b-1:0", "aws_access_key_id": "a", "aws_secret_access_key": "b"}
ENTRIES = [
    OPENAI,
    {"model": "openai/m"},
    AZURE,
    AZURE | {"api_key": "k"},
    AZURE | {"tenant_id": "t", "client_id": "c", "client_secret": "s"},
    BEDROCK,
    BEDROCK | {"aws_role_name": "arn:aws:iam::1:role/r"},
    {"model": "vertex_ai/gemini-2.5-pro"},
    {"model": "vertex_ai/gemini-2.5-pro", "vertex_project": "p"},
]

# A value that is valid or invalid in a way that shows in the output, if the default is not.
VALUES = {
    "fallbacks": [{"m": ["other"]}],
    "default_fallbacks": ["other"],
    "max_fallbacks": 0,
    "optional_pre_call_checks": ["session_affinity"],
    "model_group_affinity_config": {"m": ["session_affinity"]},
    "model_group_alias": {"x": "m"},
    "model_alias_map": {"x": "m"},
    "default_litellm_params": {"rpm": 5},
    "retry_policy": {"DefaultRetries": 2},
    "model_group_retry_policy": {"m": {"DefaultRetries": 2}},
    "priority_reservation": {"x": "wrong"},
    "headers": {"x": "${X}"},
    "blocked": True,
    "aiohttp_trust_env": True,
    "disable_aiohttp_trust_env": True,
    "enable_azure_ad_token_refresh": True,
    "mode": "responses",
    "access_windows": [{}],
}


# Settings that only have an effect together with others.
PROXY = {"environment_variables": {"HTTPS_PROXY": "http://127.0.0.1:1"}}
WORKLOAD = {"AZURE_CLIENT_ID": "c", "AZURE_TENANT_ID": "t", "AZURE_FEDERATED_TOKEN_FILE": "token"}
CONTEXTS = {
    "max_fallbacks": {"litellm_settings": {"default_fallbacks": ["other"]}},
    "disable_aiohttp_trust_env": PROXY,
    "aiohttp_trust_env": PROXY | {"litellm_settings": {"disable_aiohttp_trust_env": True}},
    "enable_azure_ad_token_refresh": {"environment_variables": WORKLOAD},
}


def output_with(folder, section, params, settings, context=None):
    entry = {"model_name": "m", "litellm_params": params}
    config = {"model_list": [entry, {"model_name": "other", "litellm_params": OPENAI}], **(context or {})}
    parent = entry if section in ["litellm_params", "model_info"] else config
    parent[section] = parent.get(section, {}) | settings
    return check_config(folder, config)[1]


def unread(output):
    return "".join(line for line in output.splitlines() if "settings that are not read" in line)


@pytest.mark.parametrize("section", SECTIONS)
def test_a_reported_setting_is_named_by_check_config(section, tmp_path):
    silent = []
    for name in classified(section)["reported"]:
        output = output_with(tmp_path, section, OPENAI, {name: "x"})
        if not re.search(rf"{section}\.{name}\b|`{name}`", output):
            silent.append(name)
    assert not silent


@pytest.mark.parametrize("section", SECTIONS)
def test_an_applied_setting_changes_the_result_of_check_config(section, tmp_path):
    def has_effect(name):
        provider = re.sub(r"(_api)?_key$", "", name)
        provider = {"togetherai": "together_ai"}.get(provider, provider)
        for params in [*ENTRIES, {"model": f"{provider}/m", "api_base": "https://example.invalid"}]:
            setting = {name: VALUES.get(name, "os.environ/UNSET")}
            before, after = (output_with(tmp_path, section, params, one, CONTEXTS.get(name)) for one in [{}, setting])
            if after != before and f"{section}.{name}" not in unread(after):
                return True
        return False

    assert [name for name in classified(section)["applied"] if not has_effect(name)] == []


def test_a_descriptive_field_changes_nothing(tmp_path):
    fields = dict.fromkeys(classified("model_info")["descriptive"], "x")
    assert output_with(tmp_path, "model_info", OPENAI, fields) == output_with(tmp_path, "model_info", OPENAI, {})


@pytest.mark.parametrize("path", ["/chat/completions", "/completions", "/embeddings", "/responses", "/messages", "/rerank"])
def test_request_fields_do_not_reach_the_upstream(path, tmp_path):
    found = classified("request")
    applied = {"disable_fallbacks": False, "fallbacks": [], "max_fallbacks": 1, "num_retries": 0}
    assert sorted(applied) == found["applied"]
    plain = {"model": "ok", "messages": MESSAGES, "input": "hi", "max_tokens": 1, **dict.fromkeys(found["forwarded"], "x")}
    with Upstream() as upstream:
        config = {"model_list": [{"model_name": "ok", "litellm_params": {"model": "openai/ok", "api_base": upstream.base}}]}
        with serve(tmp_path, config) as proxy:
            # A body may have 256 fields.
            for start in range(0, len(found["removed"]), 200):
                assert post(proxy, plain | applied | dict.fromkeys(found["removed"][start : start + 200], "hush"), path) == 200
    has_metadata = path in ["/responses", "/messages", "/rerank"]
    assert [body for body in upstream.bodies if body != plain] == [plain | {"metadata": "hush"}] * has_metadata
    log = (tmp_path / "log").read_text()
    assert log.count("mock_response") == 1 and "hush" not in log
