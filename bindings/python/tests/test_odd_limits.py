"""Values that LiteLLM accepts as limits, and what the callback makes of them."""

import asyncio
from types import SimpleNamespace

import pytest

import test_callback
from test_callback import MESSAGES, a_deployment, called, filtered, litellm, quotum, used

callback = test_callback.callback


@pytest.fixture(autouse=True)
def warnings_are_new():
    quotum._notices._warn.cache_clear()


@pytest.mark.parametrize(
    "amount", [-1, "-1", 9_999_999_999_999, 2**63 - 1, 10**400, float("inf")], ids=lambda it: repr(it)[:20]
)
@pytest.mark.parametrize("field", ["tpm", "itpm", "otpm", "tpd", "rpd", "max_parallel_requests"])
def test_a_negative_or_huge_amount_is_no_limit_and_the_others_hold(callback, caplog, field, amount):
    terms, limits = ({field: amount}, {}) if field == "max_parallel_requests" else ({}, {field: amount})
    callback.router.model_list = [a_deployment("odd", {"quotum": terms}, rpm=2, **limits)]
    assert filtered(callback) == filtered(callback) == callback.router.model_list
    with pytest.raises(litellm.RateLimitError, match="requests"):
        filtered(callback)
    assert caplog.text.count(f"The {field} of the model 'gpt' is") == 1


@pytest.mark.parametrize("terms", [{}, {"kind": "sliding"}, {"provider": "openai"}, {"provider": "azure"}], ids=str)
def test_the_largest_amount_is_valid(callback, terms):
    callback.router.model_list = [a_deployment("one", {"quotum": terms}, tpm=callback.pod.MAX_AMOUNT)]
    assert filtered(callback) == callback.router.model_list


@pytest.mark.parametrize("about", [{"tpm": "many"}, {"rpm": 5, "quotum": {"kind": "round"}}], ids=str)
def test_an_invalid_deployment_closes_only_itself_until_it_is_corrected(callback, caplog, about):
    right, wrong = callback.router.model_list = [a_deployment("right", rpm=100), a_deployment("wrong", about)]
    assert [filtered(callback) for _ in range(10)] == [[right]] * 10
    assert used(callback, "right") == 10
    with pytest.raises(litellm.RateLimitError, match="wrong"):
        called(callback, wrong)
    assert caplog.text.count("Invalid limit configuration") == 1
    callback.router.model_list[1] = corrected = a_deployment("wrong", rpm=5)
    called(callback, corrected)
    assert used(callback, "wrong") == 1


def test_a_conflict_under_one_limit_id_spares_the_deployments_that_were_valid(callback):
    first, second = (a_deployment(name, {"quotum": {"limit_id": "both"}}, rpm=rpm) for name, rpm in [("a", 50), ("b", 60)])
    callback.router.model_list = [first]
    filtered(callback)
    callback.router.model_list += [second, other := a_deployment("other", rpm=5)]
    with pytest.raises(litellm.RateLimitError, match="both"):
        called(callback, second)
    called(callback, first)
    called(callback, other)
    assert (used(callback, "both"), used(callback, "other")) == (2, 1)


def test_a_keys_huge_token_limit_leaves_its_request_limit(callback, caplog):
    key, data = SimpleNamespace(api_key="k", tpm_limit=2**63 - 1, rpm_limit=1), {"model": "gpt", "messages": MESSAGES}
    asyncio.run(callback.hooks.async_pre_call_hook(key, None, dict(data), "acompletion"))
    with pytest.raises(litellm.RateLimitError) as rejected:
        asyncio.run(callback.hooks.async_pre_call_hook(key, None, dict(data), "acompletion"))
    error = rejected.value
    assert (error.category, error.rate_limit_type, error.descriptor_key) == ("litellm_rate_limit", "requests", "api_key")
    assert caplog.text.count("takes as no limit") == 1


def test_the_log_lists_each_enforced_limit_once_and_marks_the_catalogues(callback, caplog):
    model, entry = next(it for it in litellm.model_cost.items() if it[0].startswith("gemini/") and it[1].get("rpm"))
    callback.router.model_list = [a_deployment("saved", {"rpm": entry["rpm"]}, model=model, tpm=123_456)]
    filtered(callback)
    callback.router.model_list.append(a_deployment("typed", rpd=77))
    filtered(callback)
    assert caplog.text.count(f"'saved'): tpm 123456, rpm {entry['rpm']} (equals LiteLLM's catalogue") == 1
    assert caplog.text.count("'typed'): rpd 77\n") == 1
