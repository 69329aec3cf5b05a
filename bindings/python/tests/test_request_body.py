"""The body that the callback gives to Rust: all that the provider gets, and nothing of LiteLLM's own."""

import asyncio
import json
import os
import uuid
from types import SimpleNamespace
from unittest import mock

import pydantic
import pytest

# Otherwise LiteLLM downloads its price list when it is imported.
os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"

from machine import until
from quotum import _request_body, _sizing
from test_callback import MESSAGES, a_deployment, litellm, quotum
from test_work_per_request import CountingPod

TOOLS = [{"type": "function", "function": {"name": "look", "parameters": {"type": "object"}}}]


def sizer(messages=MESSAGES, **kwargs):
    return _sizing.Sizer("gpt", kwargs, messages, _request_body.Cache())


def body_of(size):
    body = json.loads(bytes(size.body))
    assert body.pop("model") == "gpt"
    return body


def test_a_field_of_any_name_is_passed():
    fields = {"output_config": {"format": {}}, "a_later_field": ["text"], "continuation_token": "t", "stream": True, "top_k": 3}
    assert body_of(sizer(**fields).as_given()) == {"messages": MESSAGES, **fields}


def test_litellms_arguments_credentials_and_objects_are_left_out():
    names = """
        api_key api_base base_url organization timeout extra_headers extra_query aws_secret_access_key aws_region_name
        azure_ad_token vertex_credentials vertex_project oci_key zen_api_key client_secret token metadata litellm_metadata
        model_info proxy_server_request secret_fields user_config fallbacks context_window_fallbacks drop_params rpd tpd
    """
    own = {**dict.fromkeys(names.split(), "secret"), "a_client": object(), "a_function": print, "success_callback": [print]}
    assert body_of(sizer(**own, unset=None).as_given()) == {"messages": MESSAGES}
    assert body_of(sizer().at({"litellm_params": own})) == {"messages": MESSAGES}


def test_no_parameter_of_the_providers_sdks_is_taken_for_litellms_own():
    from anthropic.types.beta.message_create_params import MessageCreateParamsBase
    from openai.types.chat.completion_create_params import CompletionCreateParamsBase
    from openai.types.responses.response_create_params import ResponseCreateParamsBase

    kinds = (MessageCreateParamsBase, CompletionCreateParamsBase, ResponseCreateParamsBase)
    names = {name for kind in kinds for name in kind.__annotations__}
    assert set(filter(quotum._private.is_own_argument, names)) <= {"metadata", "fallbacks", "workspace_id"}


@pytest.mark.parametrize(
    ("own", "extra", "expected"),
    [
        ({}, {"guided_json": {"a": 1}, "fallbacks": ["other"]}, {"guided_json": {"a": 1}, "fallbacks": ["other"]}),
        ({"max_tokens": 10}, {"max_tokens": 900}, {"max_tokens": 900}),
        ({"max_tokens": 900}, {"max_tokens": 10, "messages": [], "model": "a-longer-name"}, {"max_tokens": 900}),
        ({}, {"messages": MESSAGES * 2}, {"messages": MESSAGES * 2}),
        ({"max_tokens": 900}, {"max_tokens": "many"}, {"max_tokens": 900, "extra_body.max_tokens": "many"}),
        ({}, "wrong", {"extra_body": "wrong"}),
    ],
)
def test_extra_body_adds_fields_and_never_shrinks_a_request(own, extra, expected):
    assert body_of(sizer(**own, extra_body=extra).as_given()) == {"messages": MESSAGES, **expected}


def test_a_class_counts_as_its_schema():
    class Answer(pydantic.BaseModel):
        city: str = pydantic.Field(description="The capital.")

    assert "The capital." in json.dumps(body_of(sizer(response_format=Answer).as_given()))


def test_a_deployments_parameters_are_passed_unless_the_call_sets_them():
    deployment = a_deployment("one", tpm=9, a_later_field="its", user="its", extra_body={"template": "its"})
    expected = {"messages": MESSAGES, "a_later_field": "its", "user": "mine", "template": "its"}
    assert body_of(sizer(user="mine").at(deployment)) == expected


@pytest.mark.parametrize(
    ("params", "count"),
    [({"temperature": 0, "rpd": 5, "aws_region_name": "eu"}, 1), ({"max_tokens": 5}, 2), ({"a_later_field": "text"}, 2)],
)
def test_deployments_are_sized_apart_only_if_they_add_text_or_a_maximum(params, count):
    assert len(sizer().groups({"a": a_deployment("a"), "b": a_deployment("b", **params)})) == count


@pytest.mark.parametrize(
    ("added", "has_grown"),
    [({"seed": 4, "top_p": 0.5, "timeout": 600.0}, False), ({"a_later_field": "text"}, True), ({"extra_body": {"n": 2}}, True)],
)
@pytest.mark.parametrize("messages", [MESSAGES, [litellm.Message(content="An object.")]])
def test_a_request_has_grown_only_with_more_text_or_output(messages, added, has_grown):
    before, after = (sizer(messages, max_tokens=9, **more).as_given() for more in ({}, added))
    assert after.exceeds(before) is has_grown


@pytest.mark.parametrize("name", ["prompt", "input"])
def test_a_prompt_that_the_router_copies_into_messages_counts_once(name):
    text = MESSAGES[0]["content"]
    for kwargs in ({name: text}, {"proxy_server_request": {"body": {name: text}}}):
        assert body_of(sizer(**kwargs).as_given()) == {name: text}


def test_a_translated_call_does_not_count_its_clients_prompt_again():
    kwargs = {"messages": MESSAGES, "proxy_server_request": {"body": {"input": "Say something."}}}
    size = _sizing.Sizer("gpt", kwargs, MESSAGES, _request_body.Cache()).as_given()
    assert body_of(size) == {"messages": MESSAGES}


@pytest.mark.parametrize("fields", [{}, {"tools": TOOLS, "user": "someone", "extra_body": {"a_later_field": "text"}}])
def test_a_request_through_litellms_router_is_reserved_once_and_serialized_once(monkeypatch, fields):
    monkeypatch.setenv("QUOTUM_NODE", uuid.uuid4().hex)
    monkeypatch.setattr(quotum.litellm, "Pod", lambda **settings: CountingPod(quotum._quotum.Pod(**settings)))
    callback = quotum.litellm.Callback()
    monkeypatch.setattr(litellm, "callbacks", [callback])

    async def request(router):
        data = {"model": "gpt", "messages": MESSAGES, "max_tokens": 9, **fields}
        await callback.async_pre_call_hook(SimpleNamespace(api_key="k", tpm_limit=10**6), None, data, "acompletion")
        await router.acompletion(**data)

    with mock.patch.object(_request_body, "Body", wraps=_request_body.Body) as serialize:
        own = {"mock_response": "Hi.", "api_key": "k", "organization": "o", "timeout": 30, "temperature": 0.5}
        router = litellm.Router([a_deployment("one", tpm=10**6, rpd=100, **own)], default_litellm_params={"seed": 4})
        monkeypatch.setattr(quotum._private, "router", lambda: router)
        try:
            callback._deployments.poll(True)
            until(lambda: callback.pod.seat == "owner")
            asyncio.run(request(router))
        finally:
            callback.pod.leave()

    assert serialize.call_count == 1
    assert (callback.pod.calls["pay"], callback.pod.calls["reserve"]) == (1, 1), callback.pod.calls
