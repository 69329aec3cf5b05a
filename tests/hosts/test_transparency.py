"""LiteLLM's operations, sent once directly and once through a sidecar that is set up as in docs/sidecar.md."""

import asyncio
import copy
import json
import os
import re
import unittest
from unittest import mock

from hosts import QUOTUM, Fleet, get, new_address
from providers import INPUT, OUTPUT, Provider

os.environ |= {"LITELLM_LOCAL_MODEL_COST_MAP": "True", "LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS": "True"}
os.environ |= {"AWS_EC2_METADATA_DISABLED": "true", "LITELLM_LOG": "CRITICAL"}

import litellm
import litellm.google_genai
import litellm.interactions

MESSAGES = [{"role": "user", "content": "hello"}]
CACHED = [{"role": "system", "content": [{"type": "text", "text": "rule " * 5000, "cache_control": {"type": "ephemeral"}}]}]
CONTENTS = [{"role": "user", "parts": [{"text": "hello"}]}]
FILE = ("a.jsonl", b"{}")
ALL = INPUT + OUTPUT

# Each operation has LiteLLM's function, its arguments, and the tokens to charge, unless those are an estimate.
CHAT = [
    (litellm.acompletion, {"messages": MESSAGES}, ALL),
    (litellm.acompletion, {"messages": MESSAGES, "stream": True}, ALL),
    (litellm.aresponses, {"input": "hello"}, ALL),
    (litellm.anthropic_messages, {"messages": MESSAGES, "max_tokens": 20}, ALL),
    (litellm.anthropic_messages, {"messages": MESSAGES, "max_tokens": 20, "stream": True}, ALL),
]
COUNT = [(litellm.acount_tokens, {"messages": MESSAGES}, 0)]
EMBED = [(litellm.aembedding, {"input": ["hello"]}, INPUT)]
GEMINI = [
    (litellm.acompletion, {"messages": CACHED + MESSAGES}, ALL),
    (litellm.google_genai.agenerate_content, {"contents": CONTENTS}, ALL),
    (litellm.interactions.acreate, {"input": "hello"}, ALL),
    (litellm.interactions.acreate, {"input": "hello", "stream": True}, ALL),
]
MEDIA = {
    "dall-e-3": [(litellm.aimage_generation, {"prompt": "a cat"}, None)],
    "tts-1": [(litellm.aspeech, {"input": "hello", "voice": "alloy"}, None)],
    "whisper-1": [(litellm.atranscription, {"file": FILE}, None)],
}
INTERACTIONS = [(it, {"interaction_id": "turn-1"}, 0) for it in (litellm.interactions.aget, litellm.interactions.adelete)]
FILES = [
    (litellm.acreate_file, {"file": FILE, "purpose": "batch"}, 0),
    (litellm.afile_list, {}, 0),
    *((it, {"file_id": "file-1"}, 0) for it in (litellm.afile_retrieve, litellm.afile_delete)),
    (litellm.aretrieve_batch, {"batch_id": "batch-1"}, 0),
]
STORED = [
    (litellm.afile_content, {"file_id": "file-1"}, 0),
    (litellm.acreate_batch, {"completion_window": "24h", "endpoint": "/v1/embeddings", "input_file_id": "file-1"}, 0),
    (litellm.acancel_batch, {"batch_id": "batch-1"}, 0),
    (litellm.alist_batches, {}, 0),
    *((it, {"response_id": "resp_1"}, 0) for it in (litellm.aget_responses, litellm.adelete_responses)),
]

# By provider: the paths of its own `api_base`, of the sidecar's and of `upstream`; quotum's `provider`; more arguments.
SETUPS = {
    "openai": ("/v1", "/v1", "/v1", "none", {}),
    "azure": ("", "/v1", "", "azure-ptu", {"api_version": "2024-10-21"}),
    "anthropic": ("", "", "/v1", "anthropic", {}),
    "bedrock": ("", "", "", "bedrock", {"aws_region_name": "us-east-1"}),
    "gemini": ("/v1beta", "/v1beta", "/v1beta", "none", {}),
    "vertex_ai": ("", "", "", "vertex", {"vertex_project": "p", "vertex_location": "us-east5", "api_key": None}),
}
# By provider and model. The operations under None name no model.
OPERATIONS = {
    "openai": MEDIA
    | {"gpt-4o": CHAT + COUNT, "text-embedding-3-small": EMBED, None: FILES + STORED}
    | {"omni-moderation-latest": [(litellm.amoderation, {"input": "hello"}, None)]}
    | {"gpt-3.5-turbo-instruct": [(litellm.atext_completion, {"prompt": "hello"}, ALL)]},
    "azure": {f"{name}-eu": it for name, it in MEDIA.items()} | {"chat": CHAT, "embed": EMBED, None: FILES + STORED},
    "anthropic": {"claude-sonnet-4-5": CHAT + COUNT, None: FILES},
    "bedrock": {"anthropic.claude-sonnet-4-6": CHAT + COUNT, "us.amazon.nova-pro-v1:0": CHAT}
    | {"amazon.titan-embed-text-v2:0": EMBED, "cohere.embed-english-v3": EMBED},
    "gemini": {"gemini-2.5-flash": CHAT + COUNT + GEMINI, "gemini-embedding-001": EMBED, None: INTERACTIONS},
    "vertex_ai": {"gemini-2.5-pro": CHAT + COUNT + GEMINI, "claude-haiku-4-5": CHAT[:3] + COUNT, None: INTERACTIONS}
    | {"text-embedding-005": EMBED, "gemini-embedding-2": EMBED},
}


def comparable(request):
    """Removes the differences that the sidecar may make, and a form's random boundary."""
    for name in ("via", "accept-encoding", "connection", "content-length"):
        request["headers"].pop(name, None)
    if re.search("/(models?|deployments)/(?!count-tokens)", request["url"]):
        request["body"].pop("model", None)
    if request["body"].get("stream_options") == {"include_usage": True}:
        del request["body"]["stream_options"]
    request["url"] = request["url"].replace("/v1beta/v1beta/", "/v1beta/")
    return re.sub("[0-9a-f]{32}", "", json.dumps(request, sort_keys=True))


def plain(result):
    """Returns a result without the ids and times that LiteLLM makes up."""
    value = result.model_dump() if hasattr(result, "model_dump") else getattr(result, "content", result)
    if isinstance(value, dict):
        value = {name: it for name, it in value.items() if not name.startswith("_")}
    return re.sub(r"""(id|created|created_at|completed_at)['"]: [^,}]+""", "", repr(value))


class Transparency(unittest.TestCase):
    maxDiff = None

    def setUp(self):
        self.fleet, self.providers = self.enterContext(Fleet(pods=1)), {name: Provider() for name in SETUPS}
        self.proxy, self.admin = new_address(), new_address()
        shared = {"auth": "passthrough", "limit_id": "all", "weights": {"output": 1}}
        shared["limits"] = [{"unit": "tokens", "amount": 10**9, "window": "24h", "kind": "fixed"}]
        deployments = [
            shared | {"model": model, "upstream": self.providers[name].url + path, "provider": profile}
            for name, (_, _, path, profile, _) in SETUPS.items()
            for model in filter(None, OPERATIONS[name])
        ]
        config = self.fleet.write({"proxy": {"listen": self.proxy, "uncharged": True}, "deployments": deployments})
        self.fleet.start(QUOTUM, "serve", "--config", config, "--admin-listen", self.admin)
        self.fleet.probes.append((self.admin, "/readyz"))
        self.fleet.wait()
        for method in ("get_access_token", "_ensure_access_token_async"):
            target = f"litellm.llms.vertex_ai.vertex_llm_base.VertexBase.{method}"
            self.enterContext(mock.patch(target, return_value=("t", "p")))

    def charged(self):
        [quota] = get(self.admin, "/status")["limits"][0]["quotas"]
        return quota["admitted_total"] - quota["refunded_total"] + quota["overshoot_total"]

    async def send(self, function, arguments):
        """Returns what every provider received, and what the client got."""
        for provider in self.providers.values():
            provider.requests.clear()
        result = await function(**copy.deepcopy(arguments))
        results = [it async for it in result] if arguments.get("stream") else [result]
        received = {name: list(map(comparable, it.requests)) for name, it in self.providers.items() if it.requests}
        return received, [plain(it) for it in ([b"".join(results)] if isinstance(results[0], bytes) else results)]

    async def compare(self, name, model, function, arguments, tokens):
        own, of_sidecar, _, _, settings = SETUPS[name]
        target = {"model": f"{name}/{model}"} if model else {"custom_llm_provider": name}
        arguments = {"api_key": f"key-of-{name}"} | target | arguments | ({} if function is litellm.acount_tokens else settings)
        direct = await self.send(function, arguments | {"api_base": self.providers[name].url + own})
        before = self.charged()
        self.assertEqual(list(direct[0]), [name])
        self.assertEqual(await self.send(function, arguments | {"api_base": f"http://{self.proxy}{of_sidecar}"}), direct)
        if tokens is not None:
            self.assertEqual(self.charged() - before, tokens)

    async def compare_all(self):
        for name, models in OPERATIONS.items():
            for model, operations in models.items():
                for function, arguments, tokens in operations:
                    with self.subTest(f"{name}/{model} {function.__name__} {list(arguments)}"):
                        await self.compare(name, model, function, arguments, tokens)

    def test_providers_and_clients_see_no_difference(self):
        asyncio.run(self.compare_all())
        unmetered = {it["path"] for it in get(self.admin, "/status")["unmetered"]}
        without_usage = {"/images/generations", "/audio/speech", "/audio/transcriptions", "/moderations", "/cachedContents"}
        self.assertEqual(unmetered, without_usage)
