"""Tests of provider behaviour that clients rely on and proxies often break, using the requests that the SDKs send.

The pod must charge the usage that the provider reports.
"""

from __future__ import annotations

import http.client
import os
import unittest
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import anthropic
import openai

import provider
from mock_upstream import MockUpstream
from pod import CREDENTIAL, Pod

MESSAGES: list[Any] = [{"role": "user", "content": "How many words?"}]

CONFIG = """
proxy: { listen: "127.0.0.1:0", credentials_file: CREDENTIALS, cors_origins: ["http://localhost:3000"] }
admin: { listen: "127.0.0.1:0" }
deployments:
""" + "".join(
    f"""  - {{ id: {name}, model: {name}, upstream: "PROVIDER/v1", api_key: ours,
      limits: [{{ unit: tokens, amount: 100000000, window: 1h, at_once: true }}] }}
"""
    for name in ("wide", "slow", "omni-moderation-latest")
)


class WithProvider(unittest.TestCase):
    """Base class for tests that share one pod in front of the mock provider."""

    @classmethod
    def setUpClass(cls) -> None:
        server = MockUpstream(provider.respond, keep_alive=True)
        cls.addClassCleanup(server.shutdown)
        cls.pod = Pod(os.environ["QUOTUM"], CONFIG.replace("PROVIDER", server.origin))
        cls.addClassCleanup(cls.pod.end)
        cls.openai = openai.OpenAI(base_url=cls.pod.proxy + "/v1", api_key=CREDENTIAL, max_retries=0)
        cls.anthropic = anthropic.Anthropic(base_url=cls.pod.proxy, api_key=CREDENTIAL, max_retries=0)

    @contextmanager
    def charging(self, tokens: int, deployment: str = "wide") -> Iterator[None]:
        before = self.pod.charged(deployment)
        yield
        self.assertEqual(self.pod.charged(deployment) - before, tokens)

    def raw(self, method: str, path: str, headers: dict[str, str], body: bytes = b"") -> http.client.HTTPResponse:
        connection = http.client.HTTPConnection(self.pod.proxy.removeprefix("http://"), timeout=30)
        self.addCleanup(connection.close)
        connection.request(method, path, body, {"authorization": f"Bearer {CREDENTIAL}", **headers})
        return connection.getresponse()


class Habits(WithProvider):
    def test_counting_tokens_is_free(self) -> None:
        with self.charging(0):
            self.assertEqual(self.anthropic.messages.count_tokens(model="wide", messages=MESSAGES).input_tokens, 7)
            self.assertEqual(self.openai.responses.input_tokens.count(model="wide", input="x").input_tokens, 7)

    def test_a_provider_without_stream_options_works(self) -> None:
        for _ in range(2):
            with self.charging(provider.USED):
                stream = self.openai.chat.completions.create(model="wide", messages=MESSAGES, stream=True)
                text = "".join(chunk.choices[0].delta.content or "" for chunk in stream)
            self.assertEqual(text, "word")

    def test_a_background_response_can_be_fetched_cancelled_and_deleted(self) -> None:
        responses = self.openai.responses
        kept = responses.create(model="wide", input="x", background=True)
        self.assertEqual(kept.status, "queued")
        self.assertEqual(responses.retrieve(kept.id).status, "completed")
        self.assertEqual(responses.cancel(kept.id).status, "cancelled")
        self.assertEqual(responses.input_items.list(kept.id).data, [])
        responses.delete(kept.id)

    def test_images_of_any_size_are_charged(self) -> None:
        with self.charging(provider.USED_BY_PICTURE):
            events = list(self.openai.images.generate(model="wide", prompt="x", stream=True))
        self.assertEqual(len(events[0].b64_json), len(provider.PICTURE))
        with self.charging(provider.USED_BY_PICTURE):
            self.assertEqual(len(self.openai.images.generate(model="wide", prompt="x").data or []), 5)

    def test_the_base_url_may_omit_v1(self) -> None:
        client = openai.OpenAI(base_url=self.pod.proxy, api_key=CREDENTIAL, max_retries=0)
        answer = client.chat.completions.create(model="wide", messages=MESSAGES)
        self.assertEqual(answer.choices[0].message.content, "word")

    def test_dotnet_multipart_forms_are_parsed(self) -> None:
        heads = ("name=model", 'name="model"')
        for head, parameter in ((head, parameter) for head in heads for parameter in ("boundary", "Boundary")):
            model = f"--a-b\r\nContent-Disposition: form-data; {head}\r\n\r\nwide\r\n"
            sound = "--a-b\r\nContent-Disposition: form-data; name=file; filename=a.wav\r\n\r\nRIFF\r\n--a-b--\r\n"
            headers = {"content-type": f'multipart/form-data; {parameter}="a-b"'}
            answer = self.raw("POST", "/v1/audio/transcriptions", headers, (model + sound).encode())
            self.assertEqual(answer.status, 200, answer.read())

    def test_cors_preflight_succeeds_for_an_allowed_origin(self) -> None:
        asks = {"origin": "http://localhost:3000", "access-control-request-method": "POST"}
        answer = self.raw("OPTIONS", "/v1/chat/completions", asks)
        self.assertEqual((answer.status, answer.headers["access-control-allow-methods"]), (200, "POST"))

    def test_azure_clients(self) -> None:
        for place in ({"azure_endpoint": self.pod.proxy}, {"base_url": self.pod.proxy + "/v1"}):
            client = openai.AzureOpenAI(api_key=CREDENTIAL, api_version="2024-10-21", max_retries=0, **place)
            answer = client.chat.completions.create(model="wide", messages=MESSAGES)
            self.assertEqual(answer.choices[0].message.content, "word")

    def test_a_model_may_be_left_out_where_the_sdk_allows_it(self) -> None:
        self.assertEqual(self.openai.moderations.create(input="x").model, "omni-moderation-latest")
        with self.assertRaisesRegex(openai.NotFoundError, "Name a model that is served here"):
            self.openai.images.generate(prompt="x")


class Patience(WithProvider):
    def test_a_response_may_take_longer_than_a_minute(self) -> None:
        with self.charging(provider.USED, "slow"):
            answer = self.openai.chat.completions.create(model="slow", messages=MESSAGES)
        self.assertEqual(answer.choices[0].message.content, "word")


if __name__ == "__main__":
    unittest.main(verbosity=2)
