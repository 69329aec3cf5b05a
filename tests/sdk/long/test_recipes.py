"""Runs the recipes of docs/python.md with a small limit, and counts what reaches the upstream."""

from __future__ import annotations

import asyncio
import os
import re
import unittest
from pathlib import Path
from unittest import mock

from mock_upstream import MockUpstream, Response, completion

SECTION = (Path(__file__).parents[3] / "docs/python.md").read_text().split("\n## Frameworks\n")[1]
SETUP, LANGCHAIN, LANGCHAIN_ANTHROPIC, LLAMA_INDEX, PYDANTIC_AI, AGENTS = re.findall(r"^```py\n(.*?)^```", SECTION, re.M | re.S)
LANGCHAIN_CALLS = "model.invoke('Hello').content", "asyncio.run(model.ainvoke('Hello')).content"
EMBEDDER = "text-embedding-3-small"


class Recipes(unittest.TestCase):
    def respond(self, request):
        self.timeouts.append(float(request.headers["x-stainless-read-timeout"]))
        self.path = request.path
        if "/embeddings" in request.path:
            return Response({"data": [{"index": 0, "embedding": [0.5]}], "usage": {"prompt_tokens": 5, "total_tokens": 5}})
        common = {"id": "1", "model": "m", "usage": {"input_tokens": 5, "output_tokens": 5, "total_tokens": 10}}
        message = {"type": "message", "role": "assistant", **common}
        if "/messages" in request.path:
            return Response(message | {"content": [{"type": "text", "text": "ok"}], "stop_reason": "end_turn"})
        if "/responses" in request.path:
            message |= {"status": "completed", "content": [{"type": "output_text", "text": "ok", "annotations": []}]}
            return Response(common | {"object": "response", "created_at": 1, "status": "completed", "output": [message]})
        return Response(completion(5, 5))

    def check(self, recipe, settings, *calls, model="gpt-4o", result="ok"):
        """Adds the framework's own `settings` to a recipe, and sets a limit of one request for each call.

        Each call must reach the address in the settings once, with a timeout of 77 s, and then show why it is rejected.
        """
        self.timeouts, upstream = [], self.enterContext(MockUpstream(self.respond))
        default = self.enterContext(MockUpstream(lambda _: Response(status=400)))
        variables = {"OPENAI_BASE_URL": default.base, "ANTHROPIC_BASE_URL": default.origin, "AZURE_OPENAI_API_KEY": "none"}
        variables |= {"OPENAI_API_KEY": "none", "ANTHROPIC_API_KEY": "none", "OPENAI_AGENTS_DISABLE_TRACING": "1"}
        self.enterContext(mock.patch.dict(os.environ, variables))
        names = {"asyncio": asyncio, "url": upstream.origin}
        setup = SETUP.replace('"rpm": 600', f'"rpd": {len(calls)}').replace("wait=600", "wait=0")
        exec((setup + recipe.replace("http_client=", f"{settings}, http_client=", 1)).replace("gpt-4o", model), names)
        for call in calls:
            self.assertEqual(eval(call, names), result)
        for call in calls:
            with self.assertRaisesRegex(Exception, f"the quota of {len(calls)} requests per day"):
                eval(call, names)
        self.assertEqual(self.timeouts, [77] * len(calls))
        with self.assertRaisesRegex(TypeError, "docs/python.md"):
            names["limiter"].wrap(names.get("model") or names["agent"])

    def test_langchain(self):
        self.check(LANGCHAIN, "base_url=url, timeout=77", *LANGCHAIN_CALLS)
        self.check(LANGCHAIN_ANTHROPIC, "base_url=url, timeout=77", *LANGCHAIN_CALLS, model="claude-sonnet-5")

    def test_langchain_at_azure(self):
        settings = "azure_endpoint=url, azure_deployment='own', api_version='2024-10-21', timeout=77"
        self.check(LANGCHAIN.replace("ChatOpenAI", "AzureChatOpenAI"), settings, *LANGCHAIN_CALLS)
        self.assertIn("/deployments/own/", self.path)

    def test_langchain_embeddings(self):
        calls = "model.embed_query('Hello')", "asyncio.run(model.aembed_query('Hello'))"
        settings = "base_url=url, timeout=77, check_embedding_ctx_length=False"
        self.check(LANGCHAIN.replace("ChatOpenAI", "OpenAIEmbeddings"), settings, *calls, model=EMBEDDER, result=[0.5])

    def test_llama_index(self):
        settings = "api_base=url, timeout=77, max_retries=0"
        self.check(LLAMA_INDEX, settings, "model.complete('Hello').text", "asyncio.run(model.acomplete('Hello')).text")
        recipe = LLAMA_INDEX.replace("llms", "embeddings").replace("OpenAI", "OpenAIEmbedding")
        calls = "model.get_text_embedding('Hello')", "asyncio.run(model.aget_text_embedding('Hello'))"
        self.check(recipe, settings, *calls, model=EMBEDDER, result=[0.5])

    def test_pydantic_ai(self):
        arguments = "'Hello', model_settings={'timeout': 77}"
        self.check(
            PYDANTIC_AI, "base_url=url", f"asyncio.run(agent.run({arguments})).output", f"agent.run_sync({arguments}).output"
        )

    def test_agents_sdk(self):
        calls = "asyncio.run(Runner.run(agent, 'Hello')).final_output", "Runner.run_sync(agent, 'Hello').final_output"
        self.check(AGENTS, "base_url=url, timeout=77", *calls)
