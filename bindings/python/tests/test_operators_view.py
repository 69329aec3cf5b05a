"""The operator's view of LiteLLM's callers: `/budgets`, `python -m quotum budget`, and their names in every view."""

import asyncio
import hashlib
import json
import os
import re
import subprocess
import uuid
from types import SimpleNamespace

import httpx
import pytest

from machine import free_ports, in_a_window_with, until

os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"  # Otherwise importing LiteLLM downloads its price list.

import quotum
from quotum import __main__, _callers
from quotum._quotum import Pod

KEY = "the-secret-key"
HASH = hashlib.sha256(KEY.encode()).hexdigest()
BODY = json.dumps({"model": "m", "prompt": "", "max_tokens": 5})


class Operated:
    """A LiteLLM pod and its admin port."""

    def __init__(self, pod: Pod, admin: str) -> None:
        self.pod, self.admin = pod, admin

    def get(self, path: str, **headers: str) -> httpx.Response:
        return httpx.get(f"http://{self.admin}{path}", headers=headers, trust_env=False, timeout=30.0)

    def account(self, label: str, value: str) -> dict:
        [account] = self.get(f"/budgets?each={label}&value={value}").json()["callers"]
        return account

    def is_ready(self, peers: int) -> bool:
        try:
            status = self.get("/status").json()
        except httpx.HTTPError:
            return False
        return status["ready"] and sum(peer["reachable"] for peer in status["peers"]) == peers

    def serve(self, tokens: int = 5, **auth: object) -> quotum.Denied | None:
        """Charges one request to its callers, and returns the rejection if there is one."""
        payers = json.dumps(_callers.payers(SimpleNamespace(**auth), "m"))

        async def pay() -> int:
            return await self.pod.pay(payers, "completions", BODY, ["a"])

        try:
            self.pod.used(asyncio.run(pay()), 0, tokens, tokens)
        except quotum.Denied as denied:
            # On a busy machine, a peer may reply too late.
            return self.serve(tokens, **auth) if denied.reason == "unreachable" else denied
        return None


@pytest.fixture
def start(monkeypatch):
    """Returns a function that starts a fleet."""
    import quotum.litellm

    pods: list[Operated] = []

    def start(count=1, **variables):
        seeds = [f"127.0.0.1:{port}" for port in free_ports(count)]
        for own, port in zip(seeds, free_ports(count), strict=True):
            admin = f"127.0.0.1:{port}"
            fleet = {"SEEDS": ",".join(seeds), "GOSSIP_LISTEN": own, "FIRST_WINDOW": "admit"} if count > 1 else {}
            for name, value in {"NODE": uuid.uuid4().hex, "ADMIN_LISTEN": admin, **fleet, **variables}.items():
                monkeypatch.setenv(f"QUOTUM_{name}", value)
            pods.append(Operated(quotum.litellm.Callback().pod, admin))
            pods[-1].pod.declare("[]")

        until(lambda: all(pod.is_ready(count - 1) for pod in pods))
        in_a_window_with(20.0)
        return pods

    yield start
    for pod in pods:
        pod.pod.leave()


@pytest.fixture
def budget(capfd):
    """Returns a function that runs `python -m quotum budget` in this process."""

    def budget(pod, *arguments):
        capfd.readouterr()
        code = __main__.main(["budget", *arguments, "--admin", pod.admin])
        return code, "".join(capfd.readouterr())

    return budget


SEARCH = {"team_id": "t-search", "team_alias": "search", "team_rpm_limit": 2}
ADS = {"api_key": KEY, "key_alias": "ads-prod", "rpm_limit": 10}


@pytest.mark.parametrize("is_dry_run", [False, True])
def test_a_caller_has_one_name_in_every_view(start, budget, is_dry_run):
    [pod] = start(DRY_RUN=str(is_dry_run).lower())
    rejections = [str(denied) for _ in range(5) if (denied := pod.serve(**SEARCH, **ADS))]
    assert [text.endswith(" Caller: search (t-search).") for text in rejections] == [True] * (0 if is_dry_run else 3)

    status, listed = pod.get("/status"), pod.get("/budgets")
    team, key = listed.json()["callers"]
    assert (team["name"], key["name"]) == ("team=search (t-search)", f"key=ads-prod ({HASH[:8]})")
    assert (team.get("rejected"), team.get("would_reject")) == ((None, 3) if is_dry_run else (3, None))
    assert key.keys().isdisjoint(["rejected", "would_reject", "is_known"])
    assert (team["limits"][0]["limit"], team["limits"][0].get("observed", False)) == (2, is_dry_run)

    busiest = {kind["each"]: kind["busiest"][0]["who"] for kind in status.json()["callers"]}
    assert busiest == {"team": "search (t-search)", "key": f"ads-prod ({HASH[:8]})"}
    counted = [caller for limit in status.json().get("would_refuse", []) for caller in limit.get("callers", [])]
    assert counted == ([{"who": "search (t-search)", "count": 3}] if is_dry_run else [])

    code, table = budget(pod)
    assert code == 0 and re.search(r"team=search \(t-search\) +" + ("0 +3" if is_dry_run else "3 +0"), table), table
    assert not re.search(f"{KEY}|{HASH}", status.text + listed.text + table)


def test_the_page_can_list_every_kind_of_caller(start):
    [pod] = start()
    pod.serve(**SEARCH, team_metadata={"model_rpm_limit": {"m": 5}}, user_id="u", team_member_rpm_limit=5)

    kinds = pod.get("/status").json()["caller_kinds"]
    names = {kind: [one["name"] for one in pod.get(f"/budgets?each={kind}&active=true").json()["callers"]] for kind in kinds}
    assert names == {
        "key": [],
        "user": [],
        "team": ["team=search (t-search)"],
        "team and model": ["team=search (t-search) model=m"],
        "team member": ["team=search (t-search) user=u"],
    }


def test_a_caller_is_found_by_alias_or_id(start, budget):
    [pod] = start()
    pod.serve(**SEARCH, **ADS)
    for caller in ("team=search", "team=t-search", "team=search (t-search)", "key=ads-prod", f"key={HASH[:4]}", f"key={HASH}"):
        code, text = budget(pod, caller, "--json")
        assert (code, json.loads(text)["callers"][0]["limits"][0]["used"]) == (0, 1), caller

    pod.serve(**{**SEARCH, "team_id": "t-other"})
    code, text = budget(pod, "team=search", "--reset")
    assert code == 1 and "Give the id" in text and "(t-other); team=search (t-search)" in text

    # An id comes before another team's alias.
    pod.serve(**{**SEARCH, "team_id": "t-third", "team_alias": "t-search"})
    assert pod.account("team", "t-search")["name"] == "team=search (t-search)"
    assert pod.account("team", "t-search")["limits"][0]["used"] == 1


@pytest.mark.parametrize("caller", ["team=serach", f"key={KEY}", f"key={'0' * 64}"])
def test_an_unknown_caller_is_marked_and_not_changed(start, budget, caller):
    [pod] = start()
    pod.serve(**SEARCH, **ADS)
    account = pod.account(*caller.split("="))
    assert (account["is_known"], account["limits"]) == (False, [])

    (code, shown), (reset_code, reset) = budget(pod, caller), budget(pod, caller, "--reset")
    assert code == 0 and "No such caller has been seen" in shown and "give its id" in shown
    assert reset_code == 1 and "Nothing was changed" in reset
    assert KEY not in json.dumps(account) + shown + reset


def test_only_an_operator_sees_callers(start, tmp_path):
    (tmp_path / "keys").write_text("operator\n")
    [pod] = start(ADMIN_CREDENTIALS_FILE=str(tmp_path / "keys"))
    pod.serve(**SEARCH)

    assert pod.get("/budgets").json()["callers_hidden"] and "search" not in pod.get("/budgets").text + pod.get("/status").text
    assert pod.get("/budgets?each=team&value=search").status_code == 401
    change = {"each": "team", "value": "search", "reset": True}
    assert httpx.post(f"http://{pod.admin}/budgets", json=change, trust_env=False).status_code == 401
    assert "t-search" in pod.get("/budgets", authorization="Bearer operator").text


def test_a_flood_of_callers_evicts_only_idle_ones_of_its_kind(start):
    [pod] = start()
    pod.serve(**SEARCH)

    async def flood():
        for number in range(2_500):
            payers = _callers.payers(SimpleNamespace(user_id=f"u{number}", user_rpm_limit=5), "m")
            pod.pod.ended(await pod.pod.pay(json.dumps(payers), "completions", BODY, ["a"]), "unsent")

    asyncio.run(flood())
    users = pod.get("/budgets?each=user").json()
    assert (len(users["callers"]), users["callers_omitted"]) == (100, 1_400)
    assert pod.account("team", "search")["name"] == "team=search (t-search)"


# Each team has another primary, so the pods that are asked are primaries, other holders of its limit, and neither.
TEAMS = [f"t-{number}" for number in range(6)]


def test_any_pod_shows_and_clears_a_debt_by_id(start, budget):
    serving, *others = start(3)
    for team in TEAMS:
        auth = {"team_id": team, "team_tpm_limit": 1_000, "team_rpm_limit": 50}
        assert serving.serve(9_000, **auth) is None
        assert serving.serve(**auth) is not None

        for other in others:
            until(lambda: [limit for limit in other.account("team", team)["limits"] if limit.get("debt")])  # noqa: B023
            limits = other.account("team", team)["limits"]
            assert {limit["unit"]: limit["limit"] for limit in limits} == {"tokens": 1_000, "requests": 50}

        code, text = budget(others[0], f"team={team}", "--reset")
        assert code == 0 and "Cleared a debt of" in text, text
        until(lambda: serving.serve(**auth) is None, 5.0, "the release")  # noqa: B023


def test_a_lookup_changes_no_limit(start):
    pods = start(3)
    for team in TEAMS:
        assert [pod.account("team", team)["is_known"] for pod in pods] == [False] * 3
        assert pods[0].serve(team_id=team, team_rpm_limit=7) is None
        assert [pod.account("team", team)["limits"][0]["limit"] for pod in pods] == [7] * 3
        served = [pods[number % 3].serve(team_id=team, team_rpm_limit=7) is None for number in range(9)]
        assert sum(served) == 6


def test_a_remembered_limit_does_not_raise_a_lowered_one(start):
    stale, serving = start(2)
    for team in TEAMS:
        auth = {"team_id": team, "team_rpm_limit": 100}
        payers = _callers.payers(SimpleNamespace(**auth), "m")
        # A request that fails on an invalid limit leaves its other limit in the pod's memory, but not in the window.
        blocker = {"each": "key", "values": ["k"], "shown": "k", "tpm": 1, "seconds": 0}

        async def rejected(payers=payers, blocker=blocker):
            await stale.pod.pay(json.dumps([blocker, *payers]), "completions", BODY, ["a"])

        with pytest.raises(Exception, match="the limits of each key"):
            asyncio.run(rejected())
        [idle] = stale.account("team", team)["limits"]
        assert (idle["limit"], idle["used"]) == (100, 0)

        assert sum(serving.serve(team_id=team, team_rpm_limit=4) is None for _ in range(6)) == 4
        assert stale.account("team", team)["limits"][0]["limit"] == 4


@pytest.mark.parametrize(
    ("each", "values", "expected"),
    [
        ("user and model", ["u:1:gpt:4"], "user=a@b.example (u:1) model=gpt:4"),
        ("team member and model", ["t", "u:1:gpt"], "team=red (t) user=a@b.example (u:1) model=gpt"),
        ("project and model (input)", ["p", "gpt"], "project=p model=gpt tokens=input"),
        ("app and customer member", ["a:m"], "app_and_customer_member=a:m"),
        ("key and tag", [KEY, "x"], f"key={HASH[:8]} tag=x"),
        ("key and model", ["other:gpt"], f"key={hashlib.sha256(b'other:gpt').hexdigest()[:8]}"),
    ],
)
@pytest.mark.parametrize("key_alias", [KEY, "sk-pasted", None])
def test_names_have_aliases_and_no_key(each, values, expected, key_alias):
    auth = SimpleNamespace(
        api_key=KEY, key_alias=key_alias, user_id="u:1", user_email="a@b.example", team_id="t", team_alias="red"
    )
    payer = _callers.named_payer(each, values, auth)
    assert " ".join(f"{name['label']}={name['shown']}" for name in payer["names"]) == expected
    assert (payer["each"], payer["values"]) == (each, values)


def test_the_command_has_the_flags_of_the_binary(capfd):
    with pytest.raises(SystemExit):
        __main__.main(["budget", "--help"])
    binary = subprocess.run([os.environ["QUOTUM"], "budget", "--help"], capture_output=True, text=True, check=True).stdout
    assert set(re.findall(r"--\w+", capfd.readouterr().out)) == set(re.findall(r"--\w+", binary))


@pytest.mark.parametrize("arguments", ["--reset", "team=a --unit tokens", "team=a --add 1 --reset", "team=a --deployment b"])
def test_unclear_arguments_are_rejected(arguments):
    with pytest.raises(SystemExit, match="2"):
        __main__.main(["budget", *arguments.split(), "--admin", f"127.0.0.1:{free_ports(1)[0]}"])
