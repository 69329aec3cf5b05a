"""The callback's charges beside the provider's own count, for overloaded limits whose requests are sent late.

A row is a preset, a provider's way of counting and a kind of limit. All rows run at once, for two minutes of the clock.
A second callback delays each request after quotum's last chance to reject it.
"""

import asyncio
import itertools
import time
from collections import Counter, defaultdict
from types import SimpleNamespace
from typing import NamedTuple

import httpx
import pytest

from counting_provider import OUTPUT, CountingProvider, Turn
from fleet import Proxy, config, deployment
from load import PROMPT, WAITS, next_minute
from machine import free_ports, measuring, starting

HOOKS = """
import asyncio
from litellm.integrations.custom_logger import CustomLogger
from litellm.proxy._types import UserAPIKeyAuth

class Delay(CustomLogger):
    async def async_pre_call_deployment_hook(self, kwargs, call_type):
        await asyncio.sleep(float(kwargs["metadata"]["headers"].get("x-delay", 0)))

delay = Delay()

async def check(request, api_key):
    return UserAPIKeyAuth(api_key=api_key, tpm_limit=int(request.headers.get("x-key-limit", 0)) or None)
"""

# The rules of docs/upstreams.md. `vertex` counts like `none`. The mock reports no cached tokens.
COUNTS = {
    "none": lambda turn: turn.prompt + OUTPUT,
    "openai": lambda turn: max(turn.prompt, turn.maximum),
    "azure": lambda turn: turn.prompt + turn.maximum,
    "azure-ptu": lambda turn: turn.prompt + 4 * OUTPUT,
    "anthropic": lambda turn: turn.prompt + OUTPUT,
    "bedrock": lambda turn: turn.prompt + 5 * OUTPUT,
    "groq": lambda turn: turn.prompt + OUTPUT,
}
MODELS = {"anthropic": "anthropic/claude-sonnet-4-5", "bedrock": "openai/anthropic.claude-sonnet-4-5"}
PRESETS = ("whole_limit", "never_exceed")

USUAL = Turn(prompt=52, maximum=300, tool=None)
# Seconds. A bucket allows 125 ms between reserving and sending.
DELAYS = (2.0, 0.0, 0.15, 1.0, 0.04)
CLIENTS = 3
# Seconds from the first minute's start. The clients' first requests reserve before it, and their delay ends inside it.
OPENING, START, POLLS = -12.0, -1.9, range(7, 120, 10)


class Row(NamedTuple):
    preset: str
    provider: str
    # A deployment's `fixed` or `bucket`, Azure's default of `both`, or `key` for the fixed minute of an API key.
    kind: str

    def __str__(self):
        return "-".join(self)

    def count(self, turn):
        # Exception in docs/litellm-reference.md: a key is charged its usage, as in LiteLLM, whatever the provider counts.
        return COUNTS["none" if self.kind == "key" else self.provider](turn)

    @property
    def limit(self):
        return 16 * self.count(USUAL)


ROWS = [Row(*row) for row in itertools.product(PRESETS, COUNTS, ("fixed", "bucket", "key"))]
ROWS += [Row(preset, "azure", "both") for preset in PRESETS]


def rows(*kinds):
    return pytest.mark.parametrize("row", [row for row in ROWS if row.kind in kinds], ids=str)


class TimedProvider(CountingProvider):
    def __init__(self):
        self.arrivals = defaultdict(list)
        super().__init__()

    async def _post(self, request):
        # With the body read, nothing else runs before the turn is recorded, so both lists have the same order.
        await request.read()
        self.arrivals[request.match_info["account"]].append(time.time())
        return await super()._post(request)


def settings(provider, preset):
    def entry(name, counting, terms, **limit):
        base = f"{provider.url}/{name}{'' if counting == 'anthropic' else '/v1'}"
        about = {"quotum": {"provider": counting, **terms}}
        return deployment(base, number=name, model=name, name=MODELS.get(counting, "openai/gpt-4o"), about=about, **limit)

    models = [entry(f"warm-{counting}", counting, {}) for counting in ("openai", "anthropic")]
    for row in (row for row in ROWS if row.preset == preset):
        terms = {"fixed": {"kind": "fixed"}, "bucket": {"kind": "bucket", "burst": row.limit}}.get(row.kind, {})
        models.append(entry(str(row), row.provider, terms, **({} if row.kind == "key" else {"tpm": row.limit})))
    written = config(*models, router={"num_retries": 0}, callbacks=["quotum.litellm.handler", "hooks.delay"])
    written["general_settings"]["custom_auth"] = "hooks.check"
    return written


def chat(model, maximum=USUAL.maximum, stream=False):
    return {"model": model, "messages": [{"role": "user", "content": PROMPT}], "max_tokens": maximum, "stream": stream}


async def overload(proxies, admins, minute):
    """Returns each row's statuses, and both pods' status pages by the second at which they were requested."""
    statuses, polls = defaultdict(Counter), {}

    async def at(second):
        await asyncio.sleep(minute + second - time.time())

    async def send(row, delay, **fields):
        headers = {
            "authorization": f"Bearer sk-{row}",
            "x-delay": str(delay),
            "x-key-limit": str(row.limit * (row.kind == "key")),
        }
        response = await http.post(
            f"{proxies[row.preset].url}/v1/chat/completions", json=chat(str(row), **fields), headers=headers
        )
        statuses[row][response.status_code] += 1
        return float(response.headers.get("retry-after", 0))

    async def open_window(row):
        """Starts the window of LiteLLM's own limiter early. If that matched the minute, it would hide a key's excess."""
        await at(OPENING)
        await send(row, 0)

    async def client(row, stream):
        """Sends as fast as quotum allows. That overloads every limit with few rejections, which cost CPU time too."""
        await at(START)
        for delay in itertools.cycle(DELAYS):
            retry_after = await send(row, delay, stream=stream)
            # LiteLLM's own limiter asks for a whole minute, wherever its window ends.
            await asyncio.sleep(min(retry_after, 5) if row.kind == "key" else retry_after)

    async def fill(row):
        """Waits for the first minute and takes nearly all of it, so that the first requests are sent in a full window."""
        await at(START + 1)
        await send(row, 0, maximum=row.limit - row.count(USUAL))

    limits = httpx.Limits(max_connections=None, max_keepalive_connections=0)
    async with httpx.AsyncClient(timeout=WAITS, limits=limits, trust_env=False) as http:
        jobs = [open_window(row) for row in ROWS]
        jobs += [client(row, stream=number == 1) for number in range(CLIENTS) for row in ROWS]
        jobs += [fill(row) for row in ROWS if row.kind == "fixed" and row.provider in ("openai", "azure")]
        tasks = [asyncio.create_task(job) for job in jobs]
        for second in POLLS:
            await at(second)
            polls[second] = {preset: (await http.get(f"http://{admins[preset]}/status")).json() for preset in PRESETS}
        for task in tasks:
            task.cancel()
        assert not [end for end in await asyncio.gather(*tasks, return_exceptions=True) if isinstance(end, Exception)]
    return statuses, polls


@pytest.fixture(scope="module")
def ran():
    provider, proxies = TimedProvider(), {}
    admins = {preset: f"127.0.0.1:{free_ports(1)[0]}" for preset in PRESETS}
    try:
        with starting():
            for preset in PRESETS:
                environment = {"QUOTUM_PRESET": preset, "QUOTUM_ADMIN_LISTEN": admins[preset]}
                environment["LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS"] = "True"
                proxies[preset] = Proxy(settings(provider, preset), environment, modules={"hooks": HOOKS})
            # LiteLLM imports for seconds during its first requests.
            for proxy, model, stream in itertools.product(proxies.values(), ("warm-openai", "warm-anthropic"), (False, True)):
                proxy.wait().post("/v1/chat/completions", chat(model, stream=stream)).raise_for_status()
        with measuring():
            minute = next_minute(1 - OPENING)
            statuses, polls = asyncio.run(overload(proxies, admins, minute))
    finally:
        for proxy in proxies.values():
            proxy.close()

    turns = {
        row: [(at - minute, turn) for at, turn in zip(provider.arrivals[str(row)], provider.turns[str(row)])] for row in ROWS
    }
    return SimpleNamespace(statuses=statuses, polls=polls, turns=turns)


def counted(ran, row, start, end):
    return sum(row.count(turn) for second, turn in ran.turns[row] if start <= second < end)


@rows("fixed", "bucket", "both")
def test_a_deployment_is_charged_all_that_the_provider_counts(ran, row):
    for second, pages in ran.polls.items():
        [limit] = [limit for limit in pages[row.preset]["limits"] if limit["limit_id"] == str(row)]
        for quota in limit["quotas"]:
            # A bucket has no windows, so its totals are compared.
            is_bucket = "refill" in quota
            charged = quota["admitted_total"] - quota["refunded_total"] if is_bucket else quota["used"]
            start = OPENING if is_bucket else second // 60 * 60
            # Exception in docs/charging.md: a request may hold an estimate until it is settled, for which 3 s are allowed.
            assert charged >= counted(ran, row, start, second - 3), f"after {second} s: {quota}"


@rows("key")
def test_a_key_is_charged_in_the_minute_in_which_its_request_is_sent(ran, row):
    # The status has no windows for keys. But these are overloaded, so a charge that a minute lacks admits another request.
    for start in (0, 60):
        assert counted(ran, row, start, start + 60) <= row.limit


@rows("bucket", "both")
def test_the_providers_bucket_refuses_nothing(ran, row):
    level, before = row.limit, OPENING
    for second, turn in ran.turns[row]:
        level, before = min(row.limit, level + (second - before) * row.limit / 60), second
        held = turn.prompt + turn.maximum if row.provider in ("bedrock", "groq") else 0
        assert level >= max(held, row.count(turn)), f"after {second:.1f} s"
        level -= row.count(turn)


@rows("fixed", "bucket", "both", "key")
def test_the_limit_is_used(ran, row):
    assert set(ran.statuses[row]) <= {200, 429}
    if row.kind == "bucket":
        # It starts full, and is refilled for as long as the clients run.
        assert counted(ran, row, START, POLLS[-1]) >= 0.8 * row.limit * (1 + POLLS[-1] / 60)
    else:
        assert min(counted(ran, row, start, start + 60) for start in (0, 60)) >= 0.8 * row.limit


@pytest.mark.parametrize("preset", PRESETS)
def test_late_requests_are_reported(ran, preset):
    assert ran.polls[POLLS[-1]][preset]["pod"]["late"] > 0
