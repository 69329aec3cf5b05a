"""One table of cases, each run against the proxy and against the LiteLLM callback.

A limit that must stay full is a daily one whose day ends hours from now, so no case depends on the time.
"""

import time
from dataclasses import dataclass, field

import pytest

from admission import MESSAGES, Upstream, through_callback, through_proxy

VARIABLES = {"KIND": "sliding", "WAIT": "5s", "SECONDS": "0.5", "BETA": "0.1", "NAME": "shared", "ONE": "1", "ZERO": "0"}
SMALL, LARGE = {"max_tokens": 10}, {"max_tokens": 5_000}
# With every tokenizer, this prompt's bound is above the floor of 256 tokens.
LONG_MESSAGES = [{"role": "user", "content": MESSAGES[0]["content"] * 10}]


@dataclass
class Case:
    entries: list
    outcomes: list = field(default_factory=lambda: ["a"])
    # By default one small request for each outcome.
    requests: list | None = None
    # For an invalid config: text that the errors of both the proxy and the callback must contain.
    problem: str = ""
    # Text in the description of the limits.
    shows: str = ""
    classes: dict | None = None
    charged: list | None = None
    settings: dict = field(default_factory=dict)
    router: dict = field(default_factory=dict)
    # The value of QUOTUM_PARALLEL.
    parallel: str = ""
    # The limit on each pod's requests in flight. With the callback, LiteLLM enforces it.
    pod_slots: int | None = None


def entry(name, terms=None, *, group="m", info=None, day_ends_in=12, **params):
    if params.keys() & {"tpd", "rpd"}:
        params["daily_reset_time"] = time.strftime("%H:00", time.gmtime(time.time() + day_ends_in * 3_600))
    params = {"model": "openai/local", "api_key": "k", **params}
    return {"model_name": group, "litellm_params": params, "model_info": {"id": name, "quotum": terms, **(info or {})}}


def valid(shows="", **terms):
    return str(terms), Case([entry("a", terms, tpm=600_000, rpm=6_000)], shows=shows)


def invalid(problem, **terms):
    return str(terms), Case([entry("a", terms, tpm=600_000)], problem=problem)


def charges(charged, request, then=None, is_short=False, **terms):
    """Two requests: the first shows a reservation, and the second also what the first was settled at.

    A prompt's bound is 1,455 tokens in bytes, and its usage 10. With `is_short`, the first one's is below the floor.
    """
    requests = [
        request | {"messages": MESSAGES if is_short else LONG_MESSAGES},
        (then or request) | {"messages": LONG_MESSAGES},
    ]
    case = Case([entry("a", terms, tpd=10_000_000)], ["a", "a"], requests, charged=charged)
    return f"{terms} {request}{' short' if is_short else ''}", case


def priorities(reserved, classes, default=None, problem="", **limits):
    settings = {"priority_reservation": reserved}
    if default is not None:
        settings["priority_reservation_settings"] = {"default_priority": default}
    case = Case([entry("a", **limits or {"tpm": 100_000, "rpm": 100})], settings=settings, classes=classes, problem=problem)
    return f"priorities {reserved} {default} {limits}", case


TERMS = [
    valid("strict"),
    valid("strict", kind=None, mode=None, wait=None, weights=None),
    valid("strict", mode="strict", kind="fixed", provider="none", reserve="auto", tokenizer="auto", unreported="reserved"),
    valid("observe", mode="observe"),
    valid("elastic", mode={"elastic": {"beta": 0.05}}),
    valid("elastic", mode={"elastic": {"beta": 0}}),
    valid("sum", mode={"sum": {"margin": "auto"}}),
    valid("sum", mode={"sum": {"margin": "10%"}}, provider="azure"),
    valid("in any 60s", kind="sliding"),
    valid("in any 60s", kind="sliding", parts=6),
    valid("in any 60s", kind={"sliding": {"parts": "6"}}),
    valid(kind="bucket"),
    valid("50000", kind="bucket", burst=50_000),
    valid("50000", kind={"bucket": {"burst": "50_000"}}),
    *(valid(provider=name) for name in ["openai", "anthropic", "azure", "bedrock", "groq"]),
    valid(provider="azure", edge=2),
    valid(wait=5, burst_wait=12.5, edge=0.3),
    valid(wait="5s", burst_wait="2m", edge="300ms"),
    valid(wait="5", edge=0),
    valid(wait=90),
    valid("shared", limit_id="shared"),
    valid("'7'", limit_id=7),
    valid("in any 60s", kind="os.environ/KIND", wait="os.environ/WAIT", edge="os.environ/SECONDS"),
    valid("shared", limit_id="os.environ/NAME", mode={"elastic": {"beta": "os.environ/BETA"}}),
    valid("'a'", limit_id="os.environ/UNSET"),
    invalid("kinds: is an unknown setting", kinds="sliding"),
    invalid("beta: belongs into its mode", beta=0.1),
    invalid("`rolling` is not a kind", kind="rolling"),
    invalid("a window of kind day is 24h long", kind="day"),
    invalid("`0` is not a burst", kind="bucket", burst=0),
    invalid("`burst` is not a setting of fixed windows", burst=5),
    invalid("parts", kind="sliding", parts=200),
    invalid("`elastic` needs its beta", mode="elastic"),
    invalid("beta: `1` is not a part", mode={"elastic": {"beta": 1}}),
    invalid("margin: `0.1` is not a margin", mode={"sum": {"margin": 0.1}}),
    invalid("`sum` cannot be combined with `bucket`", mode={"sum": {"margin": "auto"}}, provider="openai"),
    invalid("provider: `acme` is not one of", provider="acme"),
    invalid("reserve: is not a text", reserve=["bound"]),
    invalid("tokenizer: `gpt2` is not one of", tokenizer="gpt2"),
    invalid("unreported: `free` is not one of", unreported="free"),
    invalid("default_max_tokens: `0.5` is not a number", default_max_tokens=0.5),
    invalid("wait: `-1` is not a duration", wait=-1),
    invalid("wait: `sliding` is not a duration", wait="os.environ/KIND"),
    invalid("burst_wait: is not a text", burst_wait=True),
    invalid("edge: must be at most 2s", edge="3s"),
    invalid("limit_id: is not a text", limit_id={}),
    invalid("weights.output: 0 is out of range", weights={"output": 0}),
    invalid("weights.cached_input: 2 is not a weight", weights={"cached_input": 2}),
    invalid("weights.input: is an unknown field", weights={"input": 1}),
    ("terms that are not a map", Case([entry("a", "sliding", tpm=1_000)], problem="must be a map")),
    charges([1_465, 1_485], SMALL),
    charges([266, 1_485], SMALL, is_short=True),
    charges([536, 556], SMALL, tokenizer="cl100k"),
    charges([367, 387], SMALL, tokenizer="o200k"),
    charges([2_155, 2_166], {}, reserve="bound", default_max_tokens=700),
    charges([956, 2_166], {}, is_short=True, reserve="bound", default_max_tokens=700),
    charges([5_551, 10_561], LARGE, reserve="learned"),
    charges([1_555, 1_663], SMALL, weights={"output": 10, "cached_input": 0.5}),
    charges([1_465, 1_481], SMALL, provider="anthropic"),
    # A second large request would get slow start's surcharge or not, depending on the milliseconds since the first.
    charges([6_455, 937 + 1_465], LARGE | {"stop": "x"}, then=SMALL),
    charges([6_455, 447 + 1_465], LARGE | {"stop": "x"}, then=SMALL, unreported="counted"),
]

PRIORITIES = [
    priorities({"prod": 0.7, "dev": "0.05"}, {"prod": 700, "dev": 50, "default": 250}),
    priorities({"prod": "os.environ/BETA", "dev": None}, {"prod": 100, "default": 0}, default=0),
    priorities({"prod": {"type": "percent", "value": 0.6}}, {"prod": 600, "default": 400}, default=0.4),
    priorities(
        {"prod": {"type": "tpm", "value": 60_000}, "dev": {"type": "rpm", "value": 10}},
        {"prod": 600, "dev": 100, "default": 250},
    ),
    priorities({"prod": {"type": "rpm", "value": 2}}, {"prod": 2_000, "default": 250}, tpd=100_000),
    priorities({}, {}),
    priorities({"prod": "most"}, None, problem="priority_reservation.prod: `most` is not a number"),
    priorities({"prod": 0.5}, None, default="some", problem="default_priority: `some` is not a number"),
    (
        "a request is charged to its key's priority",
        Case(
            [entry("a", rpd=100)],
            ["a"] * 4,
            [SMALL | {"priority": name} for name in ["prod", "dev", "dev", "none"]],
            settings={"priority_reservation": {"prod": 0.5, "dev": 0.25}},
            shows="{'default': 1, 'dev': 2, 'prod': 1}",
        ),
    ),
]

# The limit admits one request of 1,500 tokens at a time, and the next one within a second.
REFILLING = {"kind": "bucket", "burst": 3_000, "edge": 0, "reserve": "bound"}
BOUND = {"reserve": "bound"}
ZEROS = [entry(name, order=1, **{name: 0}) for name in ["tpm", "rpm", "itpm", "otpm", "tpd", "rpd"]]

SELECTION = {
    "the lowest order is spent first, and no order is last": Case(
        [entry("c", rpd=1), entry("b", rpd=1, info={"order": 2}), entry("a", rpd=2, order=1)], ["a", "a", "b", "c"]
    ),
    "an order can be text": Case(
        [entry("c", rpd=1), entry("b", rpd=1, info={"order": "10"}), entry("a", rpd=1, order="os.environ/ONE")], ["a", "b", "c"]
    ),
    "a full deployment yields to one of the same order": Case(
        [entry("b", rpd=1, weight=0, order=1), entry("a", rpd=1, weight=1, order=1), entry("c", rpd=1, order=2)],
        ["a", "b", "c"],
    ),
    "too large for the first": Case(
        [entry("a", BOUND, tpm=1_000, order=1), entry("b", tpm=100_000, order=2)], ["b", "a"], [LARGE, SMALL]
    ),
    "too large for all": Case(
        [entry("a", BOUND, tpm=1_000, order=1), entry("b", BOUND, otpm=2_000, order=2)], ["too large: a", "a"], [LARGE, SMALL]
    ),
    "too large for one, and the other is full": Case(
        [entry("a", BOUND, tpm=1_000, order=1), entry("b", rpd=1, order=2)], ["b", "full: b"], [LARGE, LARGE]
    ),
    "observe admits everything": Case([entry("a", {"mode": "observe"}, rpd=1)], ["a"] * 3),
    "no limits": Case([entry("a")], ["a", "a"], [LARGE, LARGE]),
    "no limits after a full one": Case([entry("b", order=2), entry("a", rpd=1, order=1)], ["a", "b", "b"]),
    "no limits before a limited one": Case([entry("b", rpd=9, order=2), entry("a", order=1)], ["a", "a"]),
    "a limit of 0 gets no traffic": Case([*ZEROS, entry("a", rpd=2, order=2)], ["a", "a", "full: a"]),
    "a limit of 0 as text": Case([entry("z", order=1, tpm="os.environ/ZERO"), entry("a", order=2)], ["a", "a"]),
    "a limit of 0 under another routing strategy": Case(
        [entry("z", tpm=0), entry("a", rpd=3)], ["a", "a", "a", "full: a"], router={"routing_strategy": "least-busy"}
    ),
    "only limits of 0": Case([entry("a", tpm=0)], ["not served"]),
    "a limit of 0 falls back": Case([entry("z", tpm=0), entry("a", group="n", rpd=9)], router={"fallbacks": [{"m": ["n"]}]}),
    "a full model falls back": Case(
        [entry("a", rpd=1), entry("b", group="n", rpd=1)], ["a", "b", "full: a"], router={"fallbacks": [{"m": ["n"]}]}
    ),
    "a shared limit": Case(
        [entry("a", {"limit_id": "one"}, rpd=1, order=1), entry("b", {"limit_id": "one"}, rpd=1, order=2)], ["a", "full: a"]
    ),
    "a shared limit with different amounts": Case(
        [entry("a", {"limit_id": "one"}, rpm=1), entry("b", {"limit_id": "one"}, rpm=2)], problem="one"
    ),
    "a rejection names the deployment that has room first": Case(
        [entry(name, rpd=1, order=order, day_ends_in=hours) for name, order, hours in [("a", 1, 12), ("b", 2, 6), ("c", 3, 9)]],
        ["a", "b", "c", "full: b"],
    ),
    "a request waits at a sole deployment": Case(
        [entry("a", REFILLING | {"wait": "15s"}, tpm=120_000)], ["a", "a"], [{"max_tokens": 1_500}] * 2
    ),
    # Waiting at the first one would take hours.
    "a request waits where there is room first": Case(
        [entry("a", {"wait": "1d"}, rpd=1, order=1), entry("b", REFILLING | {"wait": 15}, tpm=120_000, order=2)],
        ["a", "b", "b"],
        [{"max_tokens": 1_500}] * 3,
    ),
}


def slots(limit, terms=None, default=None, parallel="", problem="", pod_slots=None, **params):
    """Two requests, one after the other. `limit` is the fleet-wide limit on requests in flight that results."""
    router = {"default_max_parallel_requests": default} if default else {}
    shows = f"'slots': {limit}" if limit or "tpm" in params else "{}"
    outcomes = ["a"] * (1 if problem else 2)
    case = Case([entry("a", terms, **params)], outcomes, shows=shows, router=router, parallel=parallel, problem=problem)
    case.pod_slots = pod_slots
    return f"slots {terms} {default} {parallel} {params}", case


SLOTS = [
    slots(1, {"max_parallel_requests": 1, "wait": 0}),
    slots(1, {"max_parallel_requests": "os.environ/ONE"}, tpm=600_000),
    slots(None, max_parallel_requests=3, default=5, tpm=600_000, pod_slots=3),
    slots(3, max_parallel_requests=3, default=5, parallel="fleet"),
    slots(5, default=5, parallel="fleet", tpm=600_000),
    slots(8, {"max_parallel_requests": 8}, max_parallel_requests=3, parallel="fleet"),
    slots(None, parallel="fleet", tpm=600_000),
    slots(None, {"max_parallel_requests": 0}, problem="max_parallel_requests: 0 is out of range"),
    (
        "slots under one limit_id",
        Case(
            [entry("a", {"limit_id": "one"}, order=1), entry("b", {"limit_id": "one", "max_parallel_requests": 2}, order=2)],
            shows="'slots': 2",
        ),
    ),
    (
        "different slots under one limit_id",
        Case(
            [entry(name, {"limit_id": "one", "max_parallel_requests": len(name)}) for name in ["a", "bb"]], problem="same value"
        ),
    ),
]

CASES = dict(TERMS + PRIORITIES + SLOTS) | SELECTION


@pytest.fixture(scope="module")
def upstream():
    with Upstream() as server:
        yield server


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_the_proxy_and_the_callback_agree(case, upstream, tmp_path, monkeypatch):
    monkeypatch.setenv("QUOTUM_PARALLEL", case.parallel)
    for one in case.entries:
        one["litellm_params"]["api_base"] = f"http://127.0.0.1:{upstream.server_port}/{one['model_info']['id']}/v1"
    config = {
        "model_list": case.entries,
        "litellm_settings": case.settings,
        "router_settings": case.router,
        "environment_variables": VARIABLES,
    }
    requests = case.requests or [SMALL] * len(case.outcomes)
    proxy = through_proxy(config, requests, upstream, tmp_path)
    callback = through_callback(config, requests, upstream)
    if case.problem:
        assert case.problem in proxy.problem
        assert case.problem in callback.problem
        assert callback.outcomes == ["not served"]
        return
    if case.pod_slots:
        assert proxy.limits["a"]["slots"] == case.pod_slots
        proxy.limits["a"]["slots"] = None
    assert proxy == callback
    assert (proxy.problem, proxy.outcomes) == ("", case.outcomes)
    assert case.shows in str(proxy.limits)
    assert case.classes is None or proxy.limits["a"]["classes"] == case.classes
    assert case.charged is None or proxy.charged == case.charged


def test_the_callback_reports_settings_of_a_deployment_without_a_limit(upstream, caplog):
    entries = [entry("a", {"kind": "rolling"}, api_base=f"http://127.0.0.1:{upstream.server_port}/a/v1")]
    config = {"model_list": entries, "litellm_settings": {}, "router_settings": {}, "environment_variables": {}}
    assert through_callback(config, [SMALL] * 2, upstream).outcomes == ["a", "a"]
    assert caplog.text.count("A deployment of m has model_info.quotum but no limit") == 1
