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
SETUP, LANGCHAIN, LANGCHAIN_ANTHROPIC, PYDANTIC_AI, AGENTS = re.findall(r"^```py\n(.*?)^```", SECTION, re.M | re.S)
[REASON] = re.findall(r"`(the quota of .*)`", SECTION)


class Recipes(unittest.TestCase):
    def respond(self, request):
        self.received += 1
        common = {"id": "1", "model": "m", "usage": {"input_tokens": 5, "output_tokens": 5, "total_tokens": 10}}
        message = {"type": "message", "role": "assistant", **common}
        if "/messages" in request.path:
            return Response(message | {"content": [{"type": "text", "text": "ok"}], "stop_reason": "end_turn"})
        if "/responses" in request.path:
            message |= {"status": "completed", "content": [{"type": "output_text", "text": "ok", "annotations": []}]}
            return Response(common | {"object": "response", "created_at": 1, "status": "completed", "output": [message]})
        return Response(completion(5, 5))

    def check(self, recipe, *calls):
        """Sets a limit of one request for each call. Each must succeed once, and then show the reason of its rejection."""
        self.received, upstream = 0, self.enterContext(MockUpstream(self.respond))
        variables = {"OPENAI_BASE_URL": upstream.base, "ANTHROPIC_BASE_URL": upstream.origin}
        variables |= {"OPENAI_API_KEY": "none", "ANTHROPIC_API_KEY": "none", "OPENAI_AGENTS_DISABLE_TRACING": "1"}
        self.enterContext(mock.patch.dict(os.environ, variables))
        names = {"asyncio": asyncio}
        exec(SETUP.replace('"rpm": 600', f'"rpd": {len(calls)}') + recipe, names)
        for call in calls:
            self.assertEqual(eval(call, names), "ok")
        for call in calls:
            with self.assertRaisesRegex(Exception, re.escape(REASON).replace("600", str(len(calls))).replace("60s", "day .*")):
                eval(call, names)
        self.assertEqual(self.received, len(calls))
        with self.assertRaisesRegex(TypeError, "docs/python.md"):
            names["limiter"].wrap(names.get("model") or names["agent"])

    def test_langchain(self):
        for recipe in (LANGCHAIN, LANGCHAIN_ANTHROPIC):
            self.check(recipe, "model.invoke('Hello').content", "asyncio.run(model.ainvoke('Hello')).content")

    def test_pydantic_ai(self):
        self.check(PYDANTIC_AI, "asyncio.run(agent.run('Hello')).output")

    def test_agents_sdk(self):
        self.check(AGENTS, "asyncio.run(Runner.run(agent, 'Hello')).final_output")
