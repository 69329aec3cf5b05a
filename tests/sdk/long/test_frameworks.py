"""Tests of frameworks built on the official SDKs, against a pod and the stub.

Each framework must get a response, both non-streaming and streaming where it supports both. The pod must charge the usage
that the stub recorded.
"""

from __future__ import annotations

import asyncio
import os
import unittest

from pod import CONFIG, CREDENTIAL, Pod, until

QUESTION = "How many words?"

# LlamaIndex only accepts OpenAI's model names.
KNOWN = """
  - { id: known, model: gpt-4o, upstream: "STUB/v1", edge: 0ms, limits: [{ unit: tokens, amount: 1000000, window: 60s }] }
"""


class Frameworks(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        cls.pod = Pod(os.environ["QUOTUM"], CONFIG + KNOWN)
        cls.addClassCleanup(cls.pod.end)
        cls.base = cls.pod.proxy + "/v1"

    def setUp(self) -> None:
        self.seen = len(self.pod.records())
        self.charged = {deployment: self.pod.charged(deployment) for deployment in ("wide", "known")}

    def check(self, answered: object, deployment: str = "wide") -> None:
        """Checks the response, and that every request since the start of the test was charged its actual usage."""
        self.assertIn("word", str(answered))

        def ended() -> list[dict[str, int]] | None:
            records = self.pod.records()[self.seen :]
            return records if all(record["completion_tokens"] is not None for record in records) else None

        records = until(ended, "all responses to finish")
        used = sum(record["prompt_tokens"] + record["completion_tokens"] for record in records)
        self.assertEqual(self.pod.charged(deployment) - self.charged[deployment], used)

    def test_langchain_with_openai(self) -> None:
        from langchain_openai import ChatOpenAI

        chat = ChatOpenAI(model="wide", base_url=self.base, api_key=CREDENTIAL, max_retries=0)
        self.check(chat.invoke(QUESTION).content)
        self.check([chunk.content for chunk in chat.stream(QUESTION)])

    def test_langchain_with_azure(self) -> None:
        from langchain_openai import AzureChatOpenAI

        chat = AzureChatOpenAI(
            azure_deployment="wide", azure_endpoint=self.pod.proxy, api_key=CREDENTIAL, api_version="2024-10-21"
        )
        self.check(chat.invoke(QUESTION).content)

    def test_langchain_with_anthropic(self) -> None:
        from langchain_anthropic import ChatAnthropic

        chat = ChatAnthropic(model="wide", base_url=self.pod.proxy, api_key=CREDENTIAL, max_tokens=100, max_retries=0)
        self.check(chat.invoke(QUESTION).content)
        self.check([chunk.content for chunk in chat.stream(QUESTION)])

    def test_llama_index(self) -> None:
        from llama_index.core.llms import ChatMessage
        from llama_index.llms.openai import OpenAI

        model = OpenAI(model="gpt-4o", api_base=self.base, api_key=CREDENTIAL, max_retries=0)
        self.check(model.complete(QUESTION), "known")
        question = ChatMessage(role="user", content=QUESTION)
        self.check([chunk.delta for chunk in model.stream_chat([question])], "known")

    def test_pydantic_ai(self) -> None:
        from pydantic_ai import Agent
        from pydantic_ai.models.anthropic import AnthropicModel
        from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel
        from pydantic_ai.providers.anthropic import AnthropicProvider
        from pydantic_ai.providers.openai import OpenAIProvider

        openai = OpenAIProvider(base_url=self.base, api_key=CREDENTIAL)
        anthropic = AnthropicProvider(base_url=self.pod.proxy, api_key=CREDENTIAL)
        models = (
            OpenAIChatModel("wide", provider=openai),
            OpenAIResponsesModel("wide", provider=openai),
            AnthropicModel("wide", provider=anthropic),
        )
        for model in models:
            self.check(Agent(model).run_sync(QUESTION).output)

    def test_instructor(self) -> None:
        import instructor
        from openai import OpenAI
        from pydantic import BaseModel

        class Counted(BaseModel):
            text: str

        client = instructor.from_openai(OpenAI(base_url=self.base, api_key=CREDENTIAL, max_retries=0))
        messages = [{"role": "user", "content": QUESTION}]
        self.check(client.chat.completions.create(model="wide", messages=messages, response_model=Counted).text)

    def test_litellm(self) -> None:
        import litellm

        messages = [{"role": "user", "content": QUESTION}]
        for model, base in (
            ("openai/wide", self.base),
            ("anthropic/wide", self.pod.proxy),
            ("litellm_proxy/wide", self.pod.proxy),
            ("azure/wide", self.pod.proxy),
        ):
            answer = litellm.completion(
                model=model, api_base=base, api_key=CREDENTIAL, messages=messages, max_retries=0, api_version="2024-10-21"
            )
            self.check(answer.choices[0].message.content)

    def test_openai_agents(self) -> None:
        from agents import Agent, OpenAIChatCompletionsModel, Runner, set_tracing_disabled
        from openai import AsyncOpenAI

        set_tracing_disabled(True)
        client = AsyncOpenAI(base_url=self.base, api_key=CREDENTIAL, max_retries=0)
        agent = Agent(name="counter", model=OpenAIChatCompletionsModel(model="wide", openai_client=client))
        self.check(asyncio.run(Runner.run(agent, QUESTION)).final_output)

    def test_smolagents(self) -> None:
        from smolagents import OpenAIServerModel

        model = OpenAIServerModel(model_id="wide", api_base=self.base, api_key=CREDENTIAL)
        self.check(model([{"role": "user", "content": [{"type": "text", "text": QUESTION}]}]).content)

    def test_strands(self) -> None:
        from strands import Agent
        from strands.models.openai import OpenAIModel

        model = OpenAIModel(client_args={"base_url": self.base, "api_key": CREDENTIAL}, model_id="wide")
        self.check(Agent(model=model, callback_handler=None)(QUESTION))

    def test_haystack(self) -> None:
        from haystack.components.generators.chat import OpenAIChatGenerator
        from haystack.dataclasses import ChatMessage
        from haystack.utils import Secret

        chat = OpenAIChatGenerator(api_key=Secret.from_token(CREDENTIAL), model="wide", api_base_url=self.base)
        self.check(chat.run([ChatMessage.from_user(QUESTION)])["replies"][0].text)


if __name__ == "__main__":
    unittest.main(verbosity=2)
