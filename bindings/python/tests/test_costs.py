"""The costs in tests/prices/responses.json are those that LiteLLM computes. A Rust test compares quotum with them."""

import copy
import json
import os
from pathlib import Path
from unittest import mock

os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"

import litellm
import pytest

FIXTURES = Path(__file__).parents[3] / "tests" / "prices"
SAMPLES = json.loads((FIXTURES / "responses.json").read_text())


@pytest.fixture(autouse=True, scope="module")
def prices():
    listed = json.loads((FIXTURES / "prices.json").read_text())
    del listed["sample_spec"]
    # Later tests in this process need LiteLLM's own prices.
    with mock.patch.dict(litellm.model_cost, copy.deepcopy(litellm.model_cost)):
        litellm.register_model(listed)
        yield


def cost(sample):
    """Converts a provider's response as LiteLLM does after a call, and returns its cost in dollars."""
    model, body, provider = sample["model"], sample["response"], "openai"
    if sample["path"] == "/messages":
        provider, call = "anthropic", "completion"
        usage = litellm.AnthropicConfig().calculate_usage(body["usage"], None, speed=body["usage"].get("speed"))
        response = litellm.ModelResponse(model=model, usage=usage)
    elif sample["path"] == "/responses":
        call = "responses"
        response = litellm.ResponsesAPIResponse(id="r", created_at=0, model=model, output=[], **body)
    elif sample["path"] == "/embeddings":
        call = "embedding"
        response = litellm.EmbeddingResponse(model=model, usage=litellm.Usage(**body["usage"]))
    elif sample["path"] == "/completions":
        provider, call = "text-completion-openai", "text_completion"
        response = litellm.TextCompletionResponse(model=model, usage=litellm.Usage(**body["usage"]))
    else:
        call = "completion"
        response = litellm.ModelResponse(model=model, **body)
    return litellm.completion_cost(response, model=model, custom_llm_provider=provider, call_type=call)


@pytest.mark.parametrize("sample", SAMPLES, ids=lambda sample: sample["name"])
def test_the_recorded_cost_is_litellms(sample):
    assert cost(sample) == pytest.approx(sample["dollars"], rel=1e-9)
