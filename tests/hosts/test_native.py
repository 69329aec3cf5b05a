"""Real clients of Gemini's and Bedrock's APIs, set up as in docs/providers.md, against three pods and the stub."""

import contextlib
import json
import os
import subprocess
import time
import unittest
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import boto3
import botocore.config
import botocore.exceptions
import openai
from google import genai

from hosts import INSTALLED, KEY, Fleet, get
from pods import until

GEMINI, CLAUDE = "gemini-2.5-pro", "us.anthropic.claude-sonnet-4-5-20250929-v1:0"
MESSAGES = [{"role": "user", "content": "hello " * 50}]
CONVERSE = {"messages": [{"role": "user", "content": [{"text": "hello " * 50}]}], "inferenceConfig": {"maxTokens": 20}}
INVOKE = json.dumps({"anthropic_version": "bedrock-2023-05-31", "max_tokens": 20, "messages": MESSAGES})
os.environ |= {"AWS_EC2_METADATA_DISABLED": "true", "AWS_REGION": "us-east-1"}


def calls(url, attempts=1):
    """Returns a function for each operation, which returns the generated text."""
    options = {"base_url": url, "retry_options": {"attempts": attempts}}
    gemini, vertex = (genai.Client(api_key=KEY, vertexai=it, http_options=options) for it in (False, True))
    retries = botocore.config.Config(retries={"mode": "standard", "total_max_attempts": attempts})
    keys = {"aws_access_key_id": "none", "aws_secret_access_key": "none", "aws_session_token": KEY}
    bedrock = boto3.client("bedrock-runtime", "us-east-1", endpoint_url=url, config=retries, **keys)
    content = {"model": GEMINI, "contents": "hello " * 50, "config": {"max_output_tokens": 20}}
    return [
        lambda: gemini.models.generate_content(**content).text,
        lambda: vertex.models.generate_content(**content).text,
        lambda: str(bedrock.converse(modelId=CLAUDE, **CONVERSE)["output"]),
        lambda: str(bedrock.invoke_model(modelId=CLAUDE, body=INVOKE)["body"].read()),
        lambda: str(list(gemini.models.generate_content_stream(**content))),
        lambda: str(list(bedrock.converse_stream(modelId=CLAUDE, **CONVERSE)["stream"])),
        lambda: str(list(bedrock.invoke_model_with_response_stream(modelId=CLAUDE, body=INVOKE)["body"])),
    ]


class Native(unittest.TestCase):
    def start(self, amount=10_000_000, unit="tokens", window="5s", query=""):
        self.fleet = self.enterContext(Fleet())
        self.fleet.stub()
        shared = {"upstream": f"http://{self.fleet.upstream}/{query}", "limit_id": "shared", "wait": "100ms"}
        shared |= {"limits": [{"unit": unit, "amount": amount, "window": window}], "headers": {"x-stub-body-ms": "40"}}
        aws = {"aws": {"region": "us-east-1", "access_key_id": "dummy", "secret_access_key": "dummy"}}
        deployments = [shared | {"model": GEMINI, "api_key": "dummy"}, shared | {"model": CLAUDE, "auth": aws}]
        self.urls = [f"http://{self.fleet.proxy(deployments, requires_key=True)}" for _ in range(3)]
        self.fleet.wait()
        until("every pod has a share", lambda: all(get(admin, "/status")["has_share"] for admin in self.fleet.admins))
        return self.urls[0]

    def check_charge(self, *operations):
        records, [quota] = get(self.fleet.upstream, "/_ledger"), get(self.fleet.admins[0], "/status")["limits"][0]["quotas"]
        self.assertLessEqual(set(operations), {record["path"] for record in records})
        used = sum(record["prompt_tokens"] + record["completion_tokens"] for record in records)
        self.assertEqual(quota["admitted_total"] - quota["refunded_total"] + quota["overshoot_total"], used)

    def test_sdks_are_charged_what_the_stub_counts(self):
        url = self.start(window="24h")
        for call in calls(url):
            self.assertIn("word", call())
        client = genai.Client(api_key=KEY, http_options={"base_url": url})
        self.assertEqual(client.models.count_tokens(model=GEMINI, contents="a" * 40).total_tokens, 10)
        self.assertIn(f"models/{GEMINI}", [model.name for model in client.models.list()])
        # Under `/v1`, this path belongs to OpenAI's API.
        with self.assertRaisesRegex(genai.errors.ClientError, "cannot meter"):
            client.batches.list(config={"http_options": {"api_version": "v1beta"}})
        self.check_charge(":generateContent", "/invoke")

    def test_sdks_retry_at_the_limit(self):
        for call in calls(self.start(1, "requests", "1s"), attempts=8):
            self.assertIn("word", call())

    def test_sdks_raise_the_reason_for_a_cut_stream(self):
        for call in calls(self.start(query="?fault=cut"))[4:]:
            self.assertRaisesRegex(Exception, "connection to the upstream failed", call)

    def test_three_pods_hold_the_limit(self):
        self.start(amount=10_000)
        everything, first = [call for url in self.urls for call in calls(url)], time.time() // 5 + 1

        def overload(call):
            while time.time() // 5 < first + 3:
                with contextlib.suppress(genai.errors.ClientError, botocore.exceptions.ClientError):
                    call()

        with ThreadPoolExecutor(len(everything)) as pool:
            list(pool.map(overload, everything))
        used = Counter()
        for record in get(self.fleet.upstream, "/_ledger"):
            used[record["arrived_unix_ms"] // 5000 - first] += record["prompt_tokens"] + record["completion_tokens"]
        print(used)
        self.assertTrue(max(used.values()) <= 10_000 and min(used[window] for window in range(3)) >= 9_000, used)

    def run_agent(self, program, *arguments, **env):
        command, home = [INSTALLED / "agents/node_modules/.bin" / program, *arguments], self.fleet.folder
        env = os.environ | env | {"HOME": str(home)}
        result = subprocess.run(command, env=env, cwd=home, input="", capture_output=True, text=True, timeout=180)
        self.assertTrue(result.returncode == 0 and "word" in result.stdout, result)

    def test_gemini_cli(self):
        env = {"GOOGLE_GEMINI_BASE_URL": self.start(window="24h"), "GEMINI_API_KEY": KEY, "GEMINI_CLI_TRUST_WORKSPACE": "true"}
        # The stub repeats one word, which the CLI would discard as a loop.
        settings = {"security": {"auth": {"selectedType": "gemini-api-key"}}, "model": {"disableLoopDetection": True}}
        (self.fleet.folder / ".gemini").mkdir()
        (self.fleet.folder / ".gemini/settings.json").write_text(json.dumps(settings))
        self.run_agent("gemini", "--model", GEMINI, "--prompt", "Say hello.", **env)
        self.check_charge(":streamGenerateContent")

    def test_claude_code(self):
        env = {
            "CLAUDE_CODE_USE_BEDROCK": "1",
            "AWS_BEARER_TOKEN_BEDROCK": KEY,
            "ANTHROPIC_BEDROCK_BASE_URL": self.start(window="24h"),
        }
        env |= {"ANTHROPIC_DEFAULT_HAIKU_MODEL": CLAUDE, "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1"}
        self.run_agent("claude", "--print", "Say hello.", "--model", CLAUDE, **env)
        self.check_charge("/invoke-with-response-stream")

    def test_litellm_before_a_sidecar(self):
        url = self.start(window="24h")
        bases = {f"gemini/{GEMINI}": f"{url}/v1beta", f"bedrock/converse/{CLAUDE}": url, f"bedrock/invoke/{CLAUDE}": url}
        models = [{"model_name": it, "litellm_params": {"model": it, "api_base": bases[it], "api_key": KEY}} for it in bases]
        client = openai.OpenAI(base_url=f"http://{self.fleet.litellm('', model_list=models)}", api_key=KEY)
        self.fleet.wait()
        for model in bases:
            self.assertIn("word", client.chat.completions.create(model=model, messages=MESSAGES).choices[0].message.content)
            self.assertIn("word", str(list(client.chat.completions.create(model=model, messages=MESSAGES, stream=True))))
        self.check_charge(":generateContent", ":streamGenerateContent", "/converse", "/converse-stream", "/invoke")
