"""What the callback reserves in a caller's token limit, with each value of QUOTUM_OVERRUNS, in owners, guests and fleets."""

import asyncio
import json
import os
import uuid
from types import SimpleNamespace

import pytest

from machine import free_ports, in_a_window_with, until

os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"  # Otherwise importing LiteLLM downloads its price list.

import litellm

import quotum.litellm
from quotum._quotum import Pod, StreamTally

# The prompt's bound is 100,000 tokens, and its estimate 30,000.
SYSTEM = {"role": "system", "content": "word " * 20_000}
TURN = {"model": "m", "messages": [SYSTEM], "max_tokens": 32_000, "cache_control": {"type": "ephemeral"}}


@pytest.fixture
def start(monkeypatch):
    """Returns a function that starts a worker, by default of the same pod as the last one."""
    monkeypatch.setenv("QUOTUM_NODE", uuid.uuid4().hex)
    pods: list[Pod] = []

    def start(**variables):
        for name, value in variables.items():
            monkeypatch.setenv(f"QUOTUM_{name}", value)
        callback = quotum.litellm.Callback()
        pods.append(callback.pod)
        callback.pod.declare("[]")
        until(lambda: callback.pod.seat != "standing")
        return callback

    yield start
    for pod in reversed(pods):
        pod.leave()


@pytest.mark.parametrize("seat", ["owner", "guest"])
@pytest.mark.parametrize(
    ("overruns", "terms", "admitted", "names_setting"),
    [
        ("", {}, 11, False),
        ("repay", {"provider": "anthropic"}, 16, False),
        ("repay", {"reserve": "bound"}, 3, False),
        ("prevent", {}, 3, True),
    ],
    ids=str,
)
def test_concurrent_requests_at_a_deployment_without_limits(start, monkeypatch, seat, overruns, terms, admitted, names_setting):
    owner = start(OVERRUNS=overruns)
    callback = owner if seat == "owner" else start()
    assert callback.pod.seat == seat
    params, info = {"model": "openai/local", "api_key": "k"}, {"quotum": {"wait": 0, **terms}}
    router = litellm.Router(model_list=[{"model_name": "m", "litellm_params": params, "model_info": info}])
    monkeypatch.setattr(quotum._private, "router", lambda: router)

    def reserve():
        key = SimpleNamespace(api_key="hash", tpm_limit=400_000)
        asyncio.run(callback.async_pre_call_hook(key, None, dict(TURN), "acompletion"))

    in_a_window_with(5.0)
    for _ in range(admitted):
        reserve()
    with pytest.raises(litellm.RateLimitError, match="still in flight"):
        reserve()
    assert bool(json.loads(callback.pod.status()).get("held_by_bounds")) == names_setting


USUAL, BY_MODEL = "default_estimated_output_tokens", "default_estimated_output_tokens_per_model"


@pytest.mark.parametrize("overruns", ["repay", "prevent"])
@pytest.mark.parametrize(
    ("of_key", "of_team", "admitted"),
    [
        ({USUAL: 7_000}, {BY_MODEL: {"m": 100}}, 4),
        ({USUAL: 100, BY_MODEL: {"m": "9000"}}, None, 3),
        # With `prevent`, the prompt reserves its floor of 256 tokens.
        ({USUAL: "many", BY_MODEL: {"other": 100}}, {USUAL: 950}, {"repay": 30, "prevent": 24}),
        ({USUAL: 90_000}, None, 1),
    ],
    ids=str,
)
def test_a_declared_output_is_reserved(start, monkeypatch, overruns, of_key, of_team, admitted):
    callback = start(OVERRUNS=overruns)
    params, info = {"model": "openai/local", "api_key": "k"}, {"quotum": {"wait": 0}}
    router = litellm.Router(model_list=[{"model_name": "m", "litellm_params": params, "model_info": info}])
    monkeypatch.setattr(quotum._private, "router", lambda: router)

    def reserve():
        key = SimpleNamespace(api_key="hash", tpm_limit=29_400, metadata=of_key, team_metadata=of_team)
        request = {"model": "m", "messages": [{"role": "user", "content": "Hi"}]}
        asyncio.run(callback.async_pre_call_hook(key, None, request, "acompletion"))

    in_a_window_with(5.0)
    for _ in range(admitted[overruns] if isinstance(admitted, dict) else admitted):
        reserve()
    with pytest.raises(litellm.RateLimitError):
        reserve()


def test_an_unknown_value_is_rejected(start):
    with pytest.raises(ValueError, match=r"QUOTUM_OVERRUNS: 'allow' is not valid\. Use `repay`"):
        start(OVERRUNS="allow")


def payers(name, tpm):
    return json.dumps([{"each": "team", "values": [name], "shown": name, "tpm": tpm}])


@pytest.mark.parametrize("overruns", ["repay", "prevent"])
@pytest.mark.parametrize(("prompt", "expected"), [(2_000, 2_050), (None, pytest.approx(30_050, abs=100))])
def test_a_guest_settles_a_stopped_stream(start, overruns, prompt, expected):
    start(OVERRUNS=overruns)
    guest = start().pod

    async def pay():
        return await guest.pay(payers("red", 10**7), "chat", json.dumps(TURN), ["a"], undeclared='{"a": ["gpt-4o", null]}')

    guest.stopped(asyncio.run(pay()), 100, prompt)
    [kind] = until(lambda: json.loads(guest.status()).get("callers"))
    assert kind["busiest"][0]["tokens"] == expected


def test_events_may_be_split_anywhere():
    usage = {"input_tokens": 5, "cache_read_input_tokens": 90}
    events = [
        {"type": "message_start", "message": {"usage": usage}},
        {"type": "content_block_delta", "delta": {"text": "four"}},
    ]
    tally = StreamTally("messages")
    for byte in "".join(f"event: it\r\ndata: {json.dumps(event)}\r\n\r\n" for event in events).encode():
        tally.read(bytes([byte]))
    assert (tally.prompt, tally.text_bytes, tally.is_complete) == ((95, 90), 4, False)


def test_a_long_stream_is_counted_whole_whenever_it_is_asked():
    event = b'data: {"choices": [{"delta": {"content": "four"}}]}\n\n'
    tally = StreamTally("chat")
    for number in range(20_000):
        tally.read(event[:20])
        if number == 9:
            assert tally.text_bytes == 4 * 9
        tally.read(event[20:])
    assert tally.text_bytes == 4 * 20_000


def test_a_request_waits_for_a_peers_refund_if_the_callers_primary_has_served_no_team(start):
    seeds = [f"127.0.0.1:{port}" for port in free_ports(3)]
    pods = [start(NODE=uuid.uuid4().hex, SEEDS=",".join(seeds), GOSSIP_LISTEN=own, FIRST_WINDOW="admit").pod for own in seeds]

    def knows_all(pod):
        status = json.loads(pod.status())
        return status["ready"] and sum(peer["reachable"] for peer in status["peers"]) == 2

    async def pay(pod, team):
        body = json.dumps({"model": "m", "prompt": "", "max_tokens": 700})
        request, strict = (payers(team, 1_000), "completions", body, ["a"]), '{"a": ["", {"reserve": "bound"}]}'
        while True:
            try:
                return await pod.pay(*request, waits=True, undeclared=strict)
            except quotum.Denied as denied:
                if denied.reason != "unreachable":  # On a busy machine, a peer may reply too late.
                    raise

    async def behind_a_peer(team):
        first = await pay(pods[0], team)
        second = asyncio.create_task(pay(pods[1], team))
        # A rejection would arrive within a round trip, or after the wait for a usage report.
        await asyncio.wait([second], timeout=1.5)
        pods[0].ended(first, "unsent")
        pods[1].ended(await second, "unsent")

    async def main():
        # The third pod is the primary of about a third of them.
        await asyncio.gather(*(behind_a_peer(f"team-{number}") for number in range(20)))

    until(lambda: all(map(knows_all, pods)))
    asyncio.run(asyncio.wait_for(main(), 120.0))
