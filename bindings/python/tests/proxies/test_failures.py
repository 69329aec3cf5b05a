"""When things go wrong, two pods with the callback behave like one LiteLLM proxy without it.

Requests go to the pods in turn, so LiteLLM's own limiter sees only half of them, and rejections come from the callback.
"""

import json
import re
import time
import uuid
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from types import SimpleNamespace

import httpx
import pytest

from fleet import EXACT, Fleet, Proxy, config, deployment
from machine import starting, until
from mock_upstream import MockUpstream, Response

# Replaces LiteLLM's database with keys that contain their own limits, and records errors as a logging callback sees them.
PLUGIN = """
import asyncio, json, re
from litellm.integrations.custom_logger import CustomLogger
from litellm.litellm_core_utils.litellm_logging import StandardLoggingPayloadSetup
from litellm.litellm_core_utils.logging_worker import GLOBAL_LOGGING_WORKER
from litellm.proxy import proxy_server
from litellm.proxy._types import ConfigGeneralSettings, UserAPIKeyAuth

FIELDS = ("error_code", "error_class", "llm_provider", "error_rate_limit_category", "error_rate_limit_type")
requests, errors = set(), []
# With alerts on, the oldest LiteLLM fills this cache with the statuses of requests, which evict its limiter's counters.
proxy_server.proxy_logging_obj.internal_usage_cache.dual_cache.in_memory_cache.max_size_in_memory = 100_000

async def check(request, api_key):
    requests.add(asyncio.current_task())
    return UserAPIKeyAuth(api_key=api_key, **json.loads(bytes.fromhex(api_key.partition("_")[2])))

def record(where, error):
    errors.append(" ".join([where, *(str(error.get(name)) for name in FIELDS)]))

class Recorder(CustomLogger):
    async def async_log_failure_event(self, kwargs, response_obj, start_time, end_time):
        record("event", kwargs["standard_logging_object"]["error_information"])

    async def async_post_call_failure_hook(self, request_data, original_exception, user_api_key_dict, traceback_str=None):
        record("spend-log", StandardLoggingPayloadSetup.get_error_information(original_exception))

handler = Recorder()

def is_reporting(task):
    return task in requests or re.search("(alerting|failure|success)_handler|logging_helper", repr(task.get_coro()))

@proxy_server.app.post("/drain")
async def drain():
    while tasks := list(filter(is_reporting, asyncio.all_tasks())):
        await asyncio.wait(tasks)
    await GLOBAL_LOGGING_WORKER.flush()
    await proxy_server.proxy_logging_obj.slack_alerting_instance.flush_queue()
    found, errors[:] = errors[:], []
    return found

@proxy_server.app.post("/hard")
async def hard(value: bool):
    name = "disable_fallbacks_on_per_model_rate_limits"
    proxy_server.general_settings[name] = value
    return name in ConfigGeneralSettings.model_fields
"""
ENVIRONMENT = {
    "QUOTUM_PARALLEL": "fleet",
    "QUOTUM_FIRST_WINDOW": "admit",
    "LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS": "True",
    # Only /drain sends alerts.
    "DEFAULT_FLUSH_INTERVAL_SECONDS": "3600",
}
CHAT, MESSAGES, RESPONSES = "/v1/chat/completions", "/v1/messages", "/v1/responses"
ATTEMPTS = 3
# The stub's fault for each model. MODEL-backed is the same with a healthy fallback.
FAULTS = {"healthy": None, "down": "503", "silent": "hang", "stalled": "stall", "breaking": "error-event"}
# The prompt has 1,000 tokens. A failed attempt is estimated at little more, and its upper bound is over 5,000.
PROMPT, USED, ESTIMATE, BOUND = "word " * 1_000, 1_010, range(1_000, 1_100), range(5_000, 5_200)
KINDS = ["key", "user", "team", "end_user", "key_model", "team_model"]


def written(base, **settings):
    def model(name, fault=None, prompt=1_000, **params):
        headers = {"x-stub-prompt-tokens": str(prompt), "x-stub-completion-tokens": "10"}
        headers |= {"x-stub-fault": fault} if fault else {}
        params |= {"timeout": 0.1} if fault == "hang" else {}
        return deployment(base, number=name, model=name, name="openai/gpt-4o", extra_headers=headers, max_retries=0, **params)

    day = {"rpd": 2, "daily_reset_time": time.strftime("%H:00", time.gmtime(time.time() + 12 * 3_600))}
    models = [model(name + end, fault, rpm=100_000) for name, fault in FAULTS.items() for end in ("", "-backed")]
    models += [model("strict", "hang", about=EXACT)]
    # LiteLLM retries without a pause if a model has a second deployment.
    models += [it | {"model_info": it["model_info"] | {"id": f"{it['model_name']}-2"}} for it in models]
    models += [model("spare"), model("daily", **day), model("daily-backed", **day)]
    models += [model(name, prompt=BOUND.start, about=EXACT) for name in ("exact", "exact-backed")]
    fallbacks = [{f"{name}-backed": ["spare"]} for name in [*FAULTS, "exact"]] + [{"daily-backed": ["down"]}]
    whole = config(*models, router={"num_retries": ATTEMPTS - 1, "fallbacks": fallbacks, "disable_cooldowns": True}, **settings)
    whole["litellm_settings"]["callbacks"].append("plugin.handler")
    whole["general_settings"] |= {"custom_auth": "plugin.check", "alerting": ["slack"], "alert_types": ["llm_exceptions"]}
    return whole


@pytest.fixture(scope="module")
def rig(version):
    alerts = defaultdict(list)

    def webhook(request):
        alerts[slack.origin + request.path].append(request.json()["text"])
        return Response()

    def setup(channel):
        environment = ENVIRONMENT | {"SLACK_WEBHOOK_URL": f"{slack.origin}/{channel}"}
        # LiteLLM executes a file once for each setting that names it, but imports a module only once.
        modules = {"recorder": PLUGIN, "plugin": "from recorder import check, handler"}
        return {"version": version, "modules": modules, "environment": environment}

    with MockUpstream(webhook) as slack, ExitStack() as stack:
        http = stack.enter_context(httpx.Client(timeout=60.0, limits=httpx.Limits(max_keepalive_connections=0)))
        with starting():
            fleet = stack.enter_context(closing(Fleet(2, written, **setup("ours"))))
            plain = stack.enter_context(closing(Proxy(written(fleet.stub.base, callbacks=[]), **setup("plain"))))
            rig = SimpleNamespace(ours=fleet.wait().pods, plain=[plain.wait()], admin=fleet.admin, alerts=alerts, http=http)
            for pod in [*rig.ours, plain]:
                until(lambda pod=pod: Caller(rig, [pod], {}).ask("healthy").is_success, 120.0, "the first response")
        yield rig
        for pod in rig.ours:
            assert "is not as quotum knows it" not in pod.log.read_text()


@dataclass
class Observed:
    # For each request: the model that served it, `broken` for a stream with an error, or the status.
    outcomes: list = field(default_factory=list)
    alerts: Counter = field(default_factory=Counter)
    errors: Counter = field(default_factory=Counter)


class Caller:
    """A new key, user, team and end user, and what their requests have caused."""

    def __init__(self, rig, pods, limits):
        self.rig, self.pods, self.name = rig, pods, uuid.uuid4().hex
        fields = dict.fromkeys(["user_id", "team_id", "end_user_id"], self.name) | limits
        self.headers = {"authorization": f"Bearer sk-{self.name}_{json.dumps(fields).encode().hex()}"}
        self.observed, self.responses = Observed(), []

    @contextmanager
    def request(self, model, path=CHAT, **fields):
        body = {"messages": [{"role": "user", "content": PROMPT}], "max_tokens": 10}
        if path == RESPONSES:
            body = {"input": PROMPT, "max_output_tokens": 16}
        url = self.pods[len(self.responses) % len(self.pods)].url + path
        with self.rig.http.stream("POST", url, json={"model": model, **body, **fields}, headers=self.headers) as response:
            self.responses.append(response)
            outcome = response.headers["x-litellm-model-id"].removesuffix("-2") if response.is_success else response.status_code
            # A stalled stream never ends, so the client stops it.
            if not str(outcome).startswith("stalled") and b'data: {"error"' in response.read():
                outcome = "broken"
            self.observed.outcomes.append(outcome)
            yield response

    def ask(self, model, times=1, **fields):
        for _ in range(times):
            with self.request(model, **fields):
                pass
            self.drain()
        return self.responses[-1]

    def drain(self):
        """Waits until all requests have ended, and collects their errors and alerts."""
        for pod in self.pods:
            self.observed.errors.update(self.rig.http.post(f"{pod.url}/drain").raise_for_status().json())
        for text in self.rig.alerts.pop(self.pods[0].environment["SLACK_WEBHOOK_URL"], []):
            self.observed.alerts[" ".join(re.findall(r"Level: `\w+`|litellm\.\w+", text)[:2])] += 1

    def rejected_by(self):
        return {response.headers.get("x-quotum-refused-by") for response in self.responses if response.status_code == 429}


def limits_of(kind, model, **amounts):
    """Returns the fields of a key that give one kind of caller an `rpm` or a `tpm`."""
    prefix = "" if kind.startswith("key") else f"{kind.removesuffix('_model')}_"
    if kind.endswith("_model"):
        return {f"{prefix}metadata": {f"model_{unit}_limit": {model: amount} for unit, amount in amounts.items()}}
    return {f"{prefix}{unit}_limit": amount for unit, amount in amounts.items()}


def run(rig, pods, limits, act):
    """Returns a caller that has acted within one window. If a new one begins meanwhile, another caller starts again."""
    Caller(rig, pods, {}).drain()
    deadline = time.monotonic() + 180
    while time.monotonic() < deadline:
        # quotum's clock is some milliseconds behind, and it treats the end of a window specially.
        minute, caller = (time.time() - 0.1) // 60, Caller(rig, pods, limits)
        act(caller)
        if (time.time() + 0.5) // 60 == minute:
            return caller
    raise AssertionError("the requests never fitted into one window")


def compare(rig, limits, act, outcomes):
    """Asserts that plain LiteLLM gives these outcomes, and that the fleet does all the same. Returns both callers."""
    with ThreadPoolExecutor() as threads:
        plain, ours = threads.map(lambda pods: run(rig, pods, limits, act), (rig.plain, rig.ours))
    assert plain.observed.outcomes == outcomes
    assert vars(ours.observed) == vars(plain.observed)
    return plain, ours


# The model, whether it is streamed, and the outcome.
FAILURES = {
    "5xx": ("down", False, 503),
    "5xx, fallback": ("down-backed", False, "spare"),
    "5xx of a stream, fallback": ("down-backed", True, "spare"),
    "timeout": ("silent", False, 408),
    "timeout, fallback": ("silent-backed", False, "spare"),
    "stopped stream": ("stalled", True, "stalled"),
    "broken stream": ("breaking", True, "broken"),
}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("failure", FAILURES)
def test_a_failure_costs_its_caller_one_request_and_no_upper_bounds(rig, failure, kind):
    model, stream, outcome = FAILURES[failure]
    # The tokens suffice for the estimates of all attempts, but not for their bounds.
    limits = limits_of(kind, model, rpm=2, tpm=3 * BOUND.start)
    third = "spare" if kind.endswith("_model") and model.endswith("-backed") else 429
    _, ours = compare(rig, limits, lambda caller: caller.ask(model, 3, stream=stream), [outcome, outcome, third])
    assert ours.rejected_by() <= {"quotum"}
    if outcome in (408, 503):
        assert ours.observed.alerts and ours.observed.errors


@pytest.mark.parametrize("path", [MESSAGES, RESPONSES])
@pytest.mark.parametrize("failure", ["5xx", "5xx, fallback", "timeout, fallback"])
def test_other_apis_fail_and_reject_in_the_same_way(rig, failure, path):
    model, _, outcome = FAILURES[failure]
    compare(rig, {"rpm_limit": 2}, lambda caller: caller.ask(model, 3, path=path), [outcome, outcome, 429])


@pytest.mark.parametrize("failure", FAILURES)
def test_a_failure_needs_one_slot_and_frees_it(rig, failure):
    model, stream, outcome = FAILURES[failure]
    compare(rig, {"max_parallel_requests": 1}, lambda caller: caller.ask(model, 2, stream=stream), [outcome] * 2)


@pytest.mark.parametrize(("model", "each"), [("down", range(1)), ("silent", ESTIMATE), ("strict", BOUND)])
def test_each_attempt_that_timed_out_costs_tokens(rig, model, each):
    """Plain LiteLLM charges nothing here, so a key could drain a deployment for free."""

    def total():
        lines = rig.http.get(f"http://127.0.0.1:{rig.admin[0]}/metrics").text.splitlines()
        return sum(int(line.split()[-1]) for line in lines if line.startswith("quotum_caller_tokens_total{"))

    before, caller = total(), Caller(rig, rig.ours[:1], {"tpm_limit": 10**6})
    caller.ask(model)
    caller.ask("healthy")
    until(lambda: total() - before >= USED + ATTEMPTS * each.start, 20.0, "the charge")
    print(f"{model}: {total() - before - USED} tokens for {ATTEMPTS} attempts")
    assert (total() - before - USED) // ATTEMPTS in each


def assert_rejected_quietly(caller, unit):
    assert caller.rejected_by() == {"quotum"}
    assert not caller.observed.alerts
    assert {tuple(error.split()[-2:]) for error in caller.observed.errors} == {("litellm_rate_limit", unit)}


# Limits that admit one request to `exact`, which reserves and uses its upper bound.
SMALL = {"requests": {"rpm": 1}, "tokens": {"tpm": BOUND.stop}}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("unit", SMALL)
def test_a_callers_rejection_is_of_litellms_own_kind(rig, unit, kind):
    _, ours = compare(rig, limits_of(kind, "exact", **SMALL[unit]), lambda caller: caller.ask("exact", 2), ["exact", 429])
    assert_rejected_quietly(ours, unit)


def test_a_rejection_after_an_overrun_is_of_litellms_own_kind(rig):
    """By default a request reserves only what it is expected to use, so the fleet may serve one more than plain LiteLLM."""
    plain, ours = (run(rig, pods, {"tpm_limit": 1_400}, lambda it: it.ask("healthy", 3)) for pods in (rig.plain, rig.ours))
    assert ours.observed.outcomes[::2] == plain.observed.outcomes[::2] == ["healthy", 429]
    assert set(ours.observed.errors) == set(plain.observed.errors)
    assert_rejected_quietly(ours, "tokens")


@pytest.mark.parametrize("model", ["healthy", "healthy-backed"])
def test_a_rejection_for_lack_of_a_slot_is_of_litellms_own_kind(rig, model):
    def act(caller):
        with caller.request("stalled", stream=True), caller.request(model):
            pass
        caller.drain()

    _, ours = compare(rig, {"max_parallel_requests": 1}, act, ["stalled", 429])
    assert_rejected_quietly(ours, "concurrent_requests")


@pytest.mark.parametrize("kind", ["key_model", "team_model"])
@pytest.mark.parametrize("unit", SMALL)
def test_a_per_model_limit_leads_to_the_fallback(rig, unit, kind):
    model = "exact-backed"
    limits = limits_of(kind, model, **SMALL[unit]) | {"max_parallel_requests": 1}
    _, ours = compare(rig, limits, lambda caller: caller.ask(model, 4), [model, "spare", "spare", "spare"])
    assert not any("x-quotum-refused-by" in response.headers for response in ours.responses)


@pytest.fixture
def is_hard(rig):
    """Makes per-model limits hard. False for the older versions of LiteLLM, which lack that setting."""

    def switch(value):
        return [rig.http.post(f"{pod.url}/hard?value={value}").raise_for_status().json() for pod in [*rig.ours, *rig.plain]]

    yield all(switch(True))
    switch(False)


@pytest.mark.parametrize("kind", ["key_model", "team_model"])
@pytest.mark.parametrize("unit", SMALL)
def test_a_hard_per_model_limit_has_no_fallback(rig, is_hard, unit, kind):
    model = "exact-backed"
    compare(
        rig, limits_of(kind, model, **SMALL[unit]), lambda caller: caller.ask(model, 2), [model, 429 if is_hard else "spare"]
    )


def remaining(caller, unit):
    """Returns, for each response, what its headers say is left of the caller's one limit."""
    pattern = re.compile(rf"x-ratelimit-\w+-remaining-{unit}")
    return [{name: int(value) for name, value in it.headers.items() if pattern.fullmatch(name)} for it in caller.responses]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("stream", [False, True], ids=["whole", "stream"])
def test_the_remaining_quota_is_the_fleets(rig, stream, kind):
    limits = limits_of(kind, "healthy", rpm=4, tpm=10_000)
    plain, ours = compare(rig, limits, lambda caller: caller.ask("healthy", 4, stream=stream), ["healthy"] * 4)
    # LiteLLM sends no such headers with a stream.
    assert stream or [set(it.values()) for it in remaining(plain, "requests")] == [{3}, {2}, {1}, {0}]
    assert remaining(ours, "requests") == remaining(plain, "requests")
    # The two estimate the current request differently.
    assert remaining(ours, "tokens") == [pytest.approx(it, abs=USED / 2) for it in remaining(plain, "tokens")]


@pytest.mark.parametrize(("model", "may_retry"), [("daily", False), ("daily-backed", True)])
def test_a_spent_daily_limit_forbids_retries_unless_a_fallback_may_recover(rig, model, may_retry):
    caller = Caller(rig, rig.ours, {})
    response = caller.ask(model, 3)
    assert caller.observed.outcomes[:2] == [model] * 2 and response.status_code in (429, 503)
    assert (response.headers.get("x-should-retry") != "false") == may_retry
    assert (int(response.headers.get("retry-after", 0)) <= 60) == may_retry
    assert (int(response.headers.get("retry-after-ms", 0)) <= 60_000) == may_retry
