"""Tests of coding agents against a pod with a limit of 100,000 tokens a minute.

Each agent must work and be charged its actual usage, although the limit is only 20% of what its requests may use.
"""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
import unittest
from pathlib import Path

from pod import CREDENTIAL, Pod

QUESTION = "Say how many words are in a word. Use no tools."

CONFIG = """
proxy: { listen: "127.0.0.1:0", credentials_file: CREDENTIALS }
admin: { listen: "127.0.0.1:0" }
deployments:
  - { id: wide, model: wide, upstream: "STUB/v1", limits: [{ unit: tokens, amount: 100000, window: 60s }] }
"""


class Agents(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        cls.programs = Path(os.environ["AGENTS"]) / "node_modules" / ".bin"

    def setUp(self) -> None:
        self.pod = Pod(os.environ["QUOTUM"], CONFIG)
        self.addCleanup(self.pod.end)
        folder = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        self.addCleanup(folder.cleanup)
        self.home = Path(folder.name)

    def run_agent(self, *command: str, **environment: str) -> None:
        """Runs an agent once in its own home directory, and checks its output and the tokens charged."""
        program, *arguments = command
        home = {"HOME": str(self.home), "PATH": os.environ["PATH"], "DO_NOT_TRACK": "1"}
        ran = subprocess.run(
            [str(self.programs / program), *arguments],
            env=home | environment,
            cwd=self.home,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=180,
        )
        self.assertEqual(ran.returncode, 0, ran.stdout + ran.stderr)
        self.assertIn("word", ran.stdout)
        records = self.pod.records()
        self.assertTrue(records and all(record["status"] == 200 for record in records), records)
        used = sum(record["prompt_tokens"] + (record["completion_tokens"] or 0) for record in records)
        self.assertGreaterEqual(self.pod.charged(), used)

    def test_claude_code(self) -> None:
        self.run_agent(
            *("claude", "--print", QUESTION, "--model", "wide"),
            ANTHROPIC_BASE_URL=self.pod.proxy,
            ANTHROPIC_API_KEY=CREDENTIAL,
            ANTHROPIC_DEFAULT_HAIKU_MODEL="wide",
            CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC="1",
        )

    def test_codex(self) -> None:
        provider = f'{{ name = "quotum", base_url = "{self.pod.proxy}/v1", env_key = "KEY", wire_api = "responses" }}'
        settings = {"model": '"wide"', "model_provider": '"quotum"', "model_providers.quotum": provider}
        arguments = [part for name, value in settings.items() for part in ("-c", f"{name}={value}")]
        self.run_agent("codex", "exec", "--skip-git-repo-check", *arguments, QUESTION, KEY=CREDENTIAL)

    def test_opencode(self) -> None:
        options = {"baseURL": self.pod.proxy + "/v1", "apiKey": CREDENTIAL}
        provider = {"npm": "@ai-sdk/openai-compatible", "options": options, "models": {"wide": {}}}
        config = {"provider": {"quotum": provider}, "small_model": "quotum/wide", "autoupdate": False}
        self.run_agent(*("opencode", "run", "--model", "quotum/wide", QUESTION), OPENCODE_CONFIG_CONTENT=json.dumps(config))

    def test_continue(self) -> None:
        model = {"name": "wide", "provider": "openai", "model": "wide", "roles": ["chat"]}
        model |= {"apiBase": self.pod.proxy + "/v1", "apiKey": CREDENTIAL}
        config = self.home / "config.yaml"
        config.write_text(json.dumps({"name": "quotum", "version": "1.0.0", "schema": "v1", "models": [model]}))
        self.run_agent("cn", "--print", QUESTION, "--config", str(config))


if __name__ == "__main__":
    unittest.main(verbosity=2)
