"""Mistakes in LiteLLM's config, as `check-config`, the pod's start and its status treat them."""

import json
import os
import uuid
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import yaml

os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"

import litellm

import quotum.litellm
from machine import until
from quotum.__main__ import main

HANDLER = "quotum.litellm.handler"


def entry(about=None, model="gpt", top=None, **params):
    return {
        "model_name": model,
        "litellm_params": {"model": "openai/gpt-4o", **params},
        "model_info": about or {},
        **(top or {}),
    }


def resolved(value):
    if isinstance(value, dict):
        return {key: resolved(part) for key, part in value.items()}
    if isinstance(value, list):
        return list(map(resolved, value))
    return litellm.get_secret(value) if str(value).startswith("os.environ/") else value


class Server:
    """A config file, and what LiteLLM's server does with it before and after it imports the callback."""

    def __init__(self, path, patch, stack):
        self.path, self.patch, self.stack = path, patch, stack

    def write(self, *entries, **sections):
        self.config = {"model_list": list(entries), "litellm_settings": {"callbacks": [HANDLER]}, **sections}
        self.path.write_text(yaml.safe_dump(self.config))

    def check(self):
        return main(["check-config", str(self.path)])

    def start(self, lists=("callbacks",)):
        config, module = resolved(self.config), SimpleNamespace(llm_router=None)
        self.patch.setattr(quotum._routers, "server", lambda: module)
        self.patch.setattr(quotum._private, "server_config", lambda: config)
        self.patch.setattr(quotum._private, "server_config_path", lambda: str(self.path))
        self.callback = quotum.litellm.Callback()
        self.stack.callback(self.callback.pod.leave)

        for name in lists:
            getattr(litellm, name).append(self.callback)
        self.router = module.llm_router = litellm.Router(model_list=config["model_list"])
        return self.callback._poll(True)

    def hints(self):
        self.callback._poll(True)
        until(lambda: self.callback.pod.seat != "standing")
        return [f"{hint['why']}. {hint['resolve']}" for hint in json.loads(self.callback.pod.status()).get("hints", [])]


@pytest.fixture
def server(tmp_path, monkeypatch):
    for name, value in {"QUOTUM_NODE": uuid.uuid4().hex, "TPM": "5000", "LITELLM_ENVIRONMENT": "production"}.items():
        monkeypatch.setenv(name, value)
    for name in ("callbacks", "success_callback", "failure_callback", "_async_success_callback", "_async_failure_callback"):
        monkeypatch.setattr(litellm, name, [])
    monkeypatch.setattr(quotum._private, "try_all", lambda router: None)
    quotum._notices._warn.cache_clear()

    with ExitStack() as stack:
        yield Server(tmp_path / "config.yaml", monkeypatch, stack)


UNSET = "os.environ/UNSET"
LOSSES = {
    "no `litellm_params.tpm`, because the variable UNSET is not set": [entry(tpm=UNSET, rpm=5)],
    "no `litellm_params.rpd`": [entry(rpd=UNSET)],
    "no `model_info.otpm`": [entry({"otpm": UNSET})],
    "no `model_info.quotum.limit_id`": [entry({"quotum": {"limit_id": UNSET}}, rpm=5)],
    "no `model_info.quotum.max_parallel_requests`": [entry({"quotum": {"max_parallel_requests": UNSET}})],
    "the same id 'twice', so the limits of one replace": [
        entry({"id": "twice"}, tpm=30_000),
        entry({"id": "twice"}, tpm=15_000),
    ],
    "'gpt', 'free' have the same id '7'": [entry({"id": 7}, tpm=30_000), entry({"id": "7"}, "free")],
    "have the same id 'gpt-": [entry({"tpm": 30_000}), entry({"tpm": 15_000})],
    "`litellm_params.quotum`": [entry(tpm=900, quotum={"provider": "anthropic"})],
    "`quotum`, which has no effect": [entry(tpm=900, top={"quotum": {"provider": "anthropic"}})],
    "`model_info.qoutum`": [entry({"qoutum": {"provider": "anthropic"}}, tpm=900)],
    "`model_info.quotum.tpm`": [entry({"quotum": {"tpm": 900}})],
    "`model_info.quotum.max_paralel_requests`": [entry({"quotum": {"max_paralel_requests": 9}})],
    "`model_info.tpd`": [entry({"tpd": 900})],
    "`model_info.limit_id`": [entry({"limit_id": "both"}, rpm=5)],
    "`litellm_params.model_info.rpm`": [entry(model_info={"rpm": 5})],
    "`litellm_params.tpm_limit`": [entry(tpm_limit=900)],
    "`litellm_params.RPM`": [entry(RPM=5)],
    "`litellm_params.tmp`": [entry(tmp=900)],
}


@pytest.mark.parametrize("expected", LOSSES)
def test_a_lost_limit_fails_the_check_and_the_start(server, capsys, expected):
    server.write(*LOSSES[expected])
    assert server.check() == 1
    assert expected in capsys.readouterr().err

    with pytest.raises(ValueError, match="quotum does not start") as error:
        server.start()
    assert expected in str(error.value)


@pytest.mark.parametrize("expected", LOSSES)
def test_a_dry_run_starts_and_reports_a_lost_limit_once(server, monkeypatch, caplog, expected):
    monkeypatch.setenv("QUOTUM_DRY_RUN", "true")
    server.write(*LOSSES[expected])
    assert server.start()
    assert sum(expected in hint for hint in server.hints()) == 1
    assert caplog.text.count(expected) == 1


@pytest.mark.parametrize(("parallel", "code"), [("fleet", 1), ("", 0)])
def test_an_unset_limit_on_parallel_requests_is_lost_only_if_it_is_the_fleets(server, monkeypatch, capsys, parallel, code):
    monkeypatch.setenv("QUOTUM_PARALLEL", parallel)
    server.write(entry(max_parallel_requests=UNSET))
    assert server.check() == code
    server.write(entry(), router_settings={"default_max_parallel_requests": UNSET})
    assert server.check() == code
    assert "".join(capsys.readouterr()).count("the variable UNSET is not set") == 2


WARNINGS = {
    "has a limit of 0": [entry(tpm=0)],
    "so they share one limit": [entry({"id": "a"}, rpm=5), entry({"id": "a"}, "alias", rpm=5)],
    "no `model_info.quotum.mode`": [entry({"quotum": {"mode": UNSET}}, rpm=5)],
    "no `litellm_params.tpm`": [entry({"tpm": 900}, tpm=UNSET)],
    "`model_info.tpm_limit`": [entry({"tpm_limit": 900})],
    "`model_info.tpd`": [entry({"tpd": 900}, tpd=900)],
}


@pytest.mark.parametrize("expected", WARNINGS)
def test_a_mistake_that_loses_no_limit_only_warns(server, capsys, expected):
    server.write(*WARNINGS[expected])
    assert server.check() == 0
    assert expected in capsys.readouterr().out

    assert server.start()
    assert sum(expected in hint for hint in server.hints()) == 1


def test_a_limit_for_all_models_is_reported(server, capsys):
    server.write(entry(), router_settings={"default_litellm_params": {"tpm": 900}})
    server.check()
    assert "`router_settings.default_litellm_params.tpm`, which limits no model" in capsys.readouterr().out


def test_a_correct_file_starts_with_the_table_that_the_check_prints(server, monkeypatch, capsys, caplog):
    server.write(
        entry(tpm="os.environ/TPM", api_key="os.environ/KEY_A"),
        entry(tpm="os.environ/TPM", api_key="os.environ/KEY_B"),
        entry({"id": "named", "mode": "chat", "quota": {"owner": "ads"}, "tmp": "yes"}, "other", tpm=None, rpd=70),
        entry({"id": "staged", "supported_environments": ["staging"]}, "staged", rpm=UNSET),
        entry({"id": "staged", "supported_environments": ["production"]}, "staged", rpm=8, api_key="c"),
        {"model_name": "anthropic/*", "litellm_params": {"model": "anthropic/*", "itpm": 900}},
        entry({"id": "free"}, "free", api_key=UNSET, max_tokens=5, top_p=1),
    )
    assert server.check() == 0
    table = [line for line in capsys.readouterr().out.splitlines() if line.startswith("  ")]
    assert len(table) == 5

    monkeypatch.setenv("KEY_A", "a")
    monkeypatch.setenv("KEY_B", "b")
    assert server.start()
    assert [line for line in caplog.text.splitlines() if line.startswith("  ")] == table
    assert server.hints() == []


@pytest.mark.parametrize(
    ("added", "expected"),
    [
        (entry(tpm=0), "has a limit of 0"),
        (entry({"quotum": {"kind": "os.environ/UNSET"}}, tpm=900), "has an invalid setting"),
        (entry(tpm=900, quotum={"provider": "anthropic"}), "`litellm_params.quotum`"),
        (entry({"rpd": 5}), "`model_info.rpd`"),
    ],
)
def test_a_model_from_the_database_is_reported_until_it_is_corrected(server, added, expected):
    server.write(entry(model="free", api_key="other"))
    server.start()

    def save(model):
        about = {**model["model_info"], "id": "saved", "db_model": True}
        server.router.delete_deployment("saved")
        server.router.add_deployment(litellm.types.router.Deployment(**{**model, "model_info": about}))

    save(added)
    [hint] = server.hints()
    assert expected in hint and "'saved'" in hint

    save(entry(tpm=900))
    assert server.hints() == []


@pytest.mark.parametrize("is_dry_run", ["true", "false"])
@pytest.mark.parametrize("settings", [{"success_callback": [HANDLER]}, {"failure_callback": HANDLER}], ids=str)
def test_a_handler_outside_callbacks_stops_the_start(server, monkeypatch, settings, is_dry_run):
    monkeypatch.setenv("QUOTUM_DRY_RUN", is_dry_run)
    server.write(entry(rpm=6), litellm_settings=settings)
    with pytest.raises(ValueError, match=r"write `callbacks: \[.quotum.litellm.handler.\]` under `litellm_settings`"):
        server.start()


@pytest.mark.parametrize("lists", [["callbacks"] * 2, ["success_callback"], ["failure_callback", "callbacks"]], ids=str)
def test_a_handler_under_any_name_is_installed_once(server, lists):
    server.write(entry(rpm=6), litellm_settings={name: ["own.handler"] for name in lists})
    assert server.start(lists)
    assert litellm.callbacks.count(server.callback) == 1


def test_a_handler_that_is_only_imported_neither_joins_nor_claims_to_enforce(server, caplog):
    server.write(entry(rpm=6), litellm_settings={})
    assert not server.start(lists=())
    assert "now enforces" not in caplog.text
    assert "this pod enforces no limit" in caplog.text
