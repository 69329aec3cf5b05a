"""The cases of tests/settlement/, run against the LiteLLM callback, and the charges for answers that LiteLLM rejects."""

import asyncio
import contextlib

import pytest

import test_stream_failures as streams
from mock_upstream import MockUpstream, Response
from test_stream_failures import GLOBAL_LOGGING_WORKER, litellm, rig  # noqa: F401 (`rig` is a fixture)
from test_wrap_settlement import TABLE, request_of

CASES = {case["name"]: case for case in TABLE["cases"] if case.get("callback")}
METHODS = {"chat": "acompletion", "messages": "aanthropic_messages", "responses": "aresponses"}

ANY_OBJECT = {"type": "json_schema", "json_schema": {"name": "any", "schema": {"type": "object"}}}
SCHEMA_CHECK = {"response_format": ANY_OBJECT, "enable_json_schema_validation": True}


def respond(request):
    """The path starts with the number of a case."""
    case = list(CASES.values())[int(request.path.split("/")[1])]
    kind = "text/event-stream" if case.get("stream") else "application/json"
    return Response(TABLE["bodies"][case["body"]].encode(), case["status"], headers={"content-type": kind})


@pytest.fixture(scope="module")
def upstream():
    with MockUpstream(respond) as upstream:
        yield upstream


@pytest.fixture
def play(rig, monkeypatch):  # noqa: F811
    """Serves a case's request for a key. Returns the charges of the deployment and of the key."""

    def play(name, then=None, **more):
        case = CASES[name]
        api = case.get("api", "chat")
        # The proxy adds these fields, by which the callback recognises the API.
        noted = {"litellm_metadata": {"user_api_key_request_route": f"/v1/{api}"}, "proxy_server_request": {}}
        route = {} if api == "chat" else noted
        monkeypatch.setitem(streams.ROUTES, "case", (METHODS[api], request_of(case) | route | more))
        provider = "anthropic" if api == "messages" else "openai"
        rig.route(provider, list(CASES).index(name), first={"model": f"{provider}/m", "max_retries": 0})
        # Without this, LiteLLM fakes the stream of a model that it does not know.
        litellm.register_model({f"{provider}/m": {"litellm_provider": provider, "supports_native_streaming": True}})

        async def read(response):
            if case.get("stream"):
                await streams.read_all(response)
            if then is not None:
                then()

        async def main():
            await rig.request("case", read)
            # LiteLLM logs a stream in tasks of its own.
            while case["status"] == 200 and not more and then is None and not rig.used_by_key():
                await asyncio.sleep(0)
            await GLOBAL_LOGGING_WORKER.flush()

        asyncio.run(asyncio.wait_for(main(), 20.0))
        return rig.used(), rig.used_by_key()

    return play


@pytest.mark.parametrize("name", CASES)
def test_the_callback_charges_as_the_table_says(play, name):
    case = CASES[name]
    of_key = case.get("key_tokens", case["tokens"]) if case["status"] == 200 else 0
    assert play(name) == (case["tokens"], of_key)


@pytest.mark.parametrize("name", [name for name, case in CASES.items() if case.get("stream")])
def test_a_complete_stream_that_a_guardrail_rejects_costs_the_same(play, name, monkeypatch):
    def reject():
        raise litellm.BadRequestError("Blocked.", model="first", llm_provider="")

    # The proxy logs no success for a stream that a guardrail has rejected.
    monkeypatch.setattr("quotum._settlement.settle_logged", lambda *_: None)
    assert play(name, reject) == (CASES[name]["tokens"],) * 2


def test_an_answer_that_fails_its_schema_costs_its_usage(play):
    assert play("reasoning only in the total", **SCHEMA_CHECK) == (60, 60)


@pytest.mark.parametrize("check", [{}, SCHEMA_CHECK], ids=["accepted", "rejected"])
def test_a_synchronous_call_is_charged_in_the_same_way(rig, check):  # noqa: F811
    rig.route("openai", list(CASES).index("zero output"), first={"model": "openai/m", "max_retries": 0})
    with contextlib.suppress(litellm.JSONSchemaValidationError):
        rig.router.completion("first", **request_of(CASES["zero output"]), **check)
    assert rig.used() == CASES["zero output"]["tokens"]
