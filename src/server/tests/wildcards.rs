//! LiteLLM wildcards: models that are matched by a name pattern.

use super::*;

const FILE: &str = "
model_list:
  - { model_name: 'openai/*', litellm_params: { model: 'openai/*', api_base: 'STUB/v1', rpm: 5 }, model_info: { id: all } }
  - { model_name: 'openai/gpt-*', litellm_params: { model: 'openai/big-*', api_base: 'STUB/v1' } }
  - { model_name: 'openai/one', litellm_params: { model: openai/exactly, api_base: 'STUB/v1' } }
  - { model_name: sick, litellm_params: { model: openai/sick, api_base: 'STUB/v1?fault=500' } }
router_settings: { fallbacks: [{ sick: ['openai/spare'] }], model_group_alias: { mine: 'openai/yours' } }
";

/// Requests a model, and returns the status and the model name that the upstream received.
async fn asked(bench: &Bench, model: &str) -> (u16, Option<String>) {
    let body = json!({"model": model, "messages": [{"role": "user", "content": "x"}], "max_tokens": 5});
    let response = bench.chat(body, &[]).await;
    (response.status.as_u16(), response.json()["model"].as_str().map(str::to_owned))
}

#[tokio::test]
async fn a_name_is_served_by_the_most_specific_pattern() {
    let bench = Bench::of(FILE).await;
    for (model, upstream) in [
        ("openai/o3", "o3"),
        ("openai/a/b", "a/b"),
        ("openai/gpt-4o", "big-4o"),
        ("gpt-4o", "big-4o"),
        ("openai/one", "exactly"),
        ("mine", "yours"),
        ("sick", "spare"),
    ] {
        assert_eq!(asked(&bench, model).await, (200, Some(upstream.to_owned())), "{model}");
    }
    assert_eq!(asked(&bench, "unheard").await.0, 404);
    let found = TestResponse::of(bench.send(request("GET", "/v1/models/openai/o3", &[], "")).await).await;
    assert_eq!(found.json()["id"], "openai/o3");
    let listed = TestResponse::of(bench.send(request("GET", "/v1/models", &[], "")).await).await.text;
    assert!(listed.contains("openai/*") && listed.contains("openai/one"), "{listed}");
}

#[tokio::test]
async fn all_models_of_a_pattern_share_its_limit() {
    let bench = Bench::of(FILE).await;
    let mut statuses = Vec::new();
    // `mine` is an alias, so it shares the same limit.
    for model in ["openai/a", "openai/b", "o1", "mine", "openai/c", "openai/d", "openai/a"] {
        statuses.push(asked(&bench, model).await.0);
    }
    assert_eq!(statuses, [200, 200, 200, 200, 200, 429, 429]);
}
