"""Checks the provider table that `quotum serve` uses for LiteLLM config files against the requests that LiteLLM sends."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from asked import asked, litellm

TABLE = Path(__file__).parents[3] / "src/config/model/providers.txt"

# Providers that src/config/litellm/endpoint.rs handles individually.
FORMS = {"azure", "azure_text", "azure_ai", "bedrock"}

# Unsupported providers. They use an API other than OpenAI's or Anthropic's, authenticate differently, or have no models.
OTHERS = set(
    [
        "a2a",
        "a2a_agent",
        "ai21",
        "aiohttp_openai",
        "anthropic_google_cloud",
        "anthropic_text",
        "auto_router",
        "aws_polly",
        "aws_textract",
        "azure_speech",
        "bedrock_mantle",
        "bespoke",
        "bivia",
        "black_forest_labs",
        "bytez",
        "chatgpt",
        "clarifai",
        "cursor",
        "custom",
        "databricks_agent",
        "datarobot",
        "deepgram",
        "dotprompt",
        "eevo",
        "elevenlabs",
        "eu_jev",
        "fal_ai",
        "gdc",
        "gigachat",
        "github_copilot",
        "gnani",
        "gradient_ai",
        "gradium",
        "humanloop",
        "infinity",
        "jina_ai",
        "langflow",
        "langfuse",
        "langgraph",
        "laya",
        "litellm_agent",
        "manus",
        "microsoft_365_copilot",
        "milvus",
        "mongodb",
        "nace",
        "nlp_cloud",
        "nvidia_riva",
        "oci",
        "oobabooga",
        "opencode",
        "opencode_go",
        "opensearch",
        "parallel_ai",
        "petals",
        "pg_vector",
        "predibase",
        "ragflow",
        "recraft",
        "reducto",
        "replicate",
        "runwayml",
        "s3_vectors",
        "sagemaker",
        "sagemaker_chat",
        "sagemaker_nova",
        "sap",
        "scaledown",
        "snowflake",
        "soniox",
        "stability",
        "strands_decider",
        "text-completion-codestral",
        "text-completion-inception",
        "topaz",
        "transcribe",
        "triton",
        "typesafe",
        "valkey",
        "vertex_ai",
        "vertex_ai_beta",
        "vllm",
        "voyage",
        "watsonx",
        "watsonx_text",
        "zoom_ai",
    ]
)

# LiteLLM uses the native API of these providers, while quotum uses their OpenAI-compatible API.
TRANSLATED = {"ollama", "ollama_chat", "gemini", "cohere", "cohere_chat"}

# The addresses to which LiteLLM has moved. quotum keeps the earlier one, because a deployment's default id is derived from its
# address, and pods with different ids do not share its limits.
MOVED = {"https://api.studio.nebius.ai/v1": "https://api.tokenfactory.nebius.com/v1"}


def rows() -> dict[str, tuple[str, dict[str, str]]]:
    """Returns each provider's base URL and remaining columns."""
    lines = [line.split() for line in TABLE.read_text().splitlines() if line and not line.startswith("#")]
    return {name: (base, dict(word.split("=", 1) for word in words)) for name, base, *words in lines}


def known() -> set[str]:
    """Returns the names of all providers that this LiteLLM knows."""
    from litellm.llms.openai_like.json_loader import JSONProviderRegistry

    return {str(getattr(name, "value", name)) for name in litellm.provider_list} | set(JSONProviderRegistry._providers)


def test_every_provider_is_classified() -> None:
    unknown = known() - rows().keys() - FORMS - OTHERS
    assert not unknown, f"Check which API these providers use, and add them to {TABLE.name} or to OTHERS: {sorted(unknown)}"


@pytest.mark.parametrize("name", [name for name, (base, _) in rows().items() if base != "-"])
def test_litellm_sends_requests_to_the_url_in_the_table(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert name in known(), "Install the LiteLLM version in requirements.txt, which the table describes."
    base, columns = rows()[name]
    for variable in columns["key"].split(",") + columns.get("base", "").split(","):
        monkeypatch.delenv(variable, raising=False) if variable else None
    monkeypatch.setenv(columns["key"].split(",")[0], "the-key")
    for variable in re.findall(r"\$(\w+)", base):
        monkeypatch.setenv(variable, "theirs")
        base = base.replace(f"${variable}", "theirs")
    model = "somebody/some-model" if name == "huggingface" else "some-model"
    messages = [{"role": "user", "content": "x"}]
    with asked() as requests, pytest.raises(Exception):  # noqa: B017  # the answer is none
        asyncio.run(litellm.acompletion(model=f"{name}/{model}", messages=messages, num_retries=0))
    request = next(request for request in requests if request.method == "POST")
    url = str(request.url).rstrip("/")
    if name in TRANSLATED:
        domain = (urlsplit(base).hostname or "").split(".")[-2:-1]
        assert (request.url.host or "").split(".")[-2:-1] == domain
    else:
        assert url.rsplit("/", 1)[0].removesuffix("/chat") == MOVED.get(base, base)
    assert any("the-key" in value for value in request.headers.values())
