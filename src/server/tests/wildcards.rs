//! Wildcards: models that are matched by a name pattern.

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
    assert!(!listed.contains('*') && listed.contains("openai/one"), "{listed}");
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

const LIMITS: &str = "limits: [{ unit: requests, amount: 100, window: 60s }]";

#[tokio::test]
async fn no_spelling_of_a_limited_model_reaches_an_unlimited_wildcard() {
    let any = "model: '*', upstream: 'STUB/v1'";
    let renaming = "model: 'x/*', upstream_model: '*', upstream: 'STUB/v1'";
    let elsewhere = format!("model: '*', upstream: '{}/v1'", stub().await);
    for (limited, wildcard, requested, expected) in [
        ("g-1", any, "models/g-1", "limited"),
        ("g-1", any, "google/models/G-1", "limited"),
        ("g-1", any, "projects/p/locations/l/publishers/google/models/g-1", "limited"),
        ("models/g-1", any, "g-1", "limited"),
        ("Prod", any, "prod", "limited"),
        ("g-*", any, "models/g-1", "limited"),
        ("google/g-*", any, "g-1", "limited"),
        ("g-1", renaming, "x/g-1", "limited"),
        ("a.b", any, "arn:aws:bedrock:us-east-1::foundation-model/a.b", "limited"),
        ("us.a.b", any, "arn:aws:bedrock:us-east-1:1:inference-profile/us.a.b", "limited"),
        ("us.a.b", any, "global.a.b", "free"),
        ("g-1", any, "models/g-2", "free"),
        ("g-1", any, "tunedModels/g-1", "free"),
        ("*", "model: 'g-*', upstream: 'STUB/v1'", "g-1", "free"),
        ("g-1", elsewhere.as_str(), "google/g-1", "free"),
        ("g-1", "model: '*', upstream: 'STUB/v1', api_key: other", "models/g-1", "free"),
    ] {
        let bench = Bench::of(&format!(
            "deployments: [{{ id: limited, model: '{limited}', upstream: 'STUB/v1', {LIMITS} }}, \
             {{ id: free, {wildcard}, unlimited: true }}]"
        ))
        .await;
        let response = bench.chat(json!({"model": requested, "messages": hello()["messages"]}), &[]).await;
        let served = (response.status.as_u16(), response.header("x-quotum-deployment"));
        assert_eq!(served, (200, Some(expected)), "{requested} beside {limited}");
    }
}

#[tokio::test]
async fn a_requests_fallback_does_not_escape_by_its_spelling() {
    let bench = Bench::of(
        "model_list:
  - { model_name: g, litellm_params: { model: openai/g, api_base: 'STUB/v1', rpm: 1 } }
  - { model_name: '*', litellm_params: { model: 'openai/*', api_base: 'STUB/v1' } }",
    )
    .await;
    for (fallback, status) in [("models/g", 200), ("models/g", 429), ("other", 200)] {
        let body = json!({"model": "g", "messages": hello()["messages"], "fallbacks": [fallback]});
        assert_eq!(bench.chat(body, &[]).await.status, status, "{fallback}");
    }
}

#[tokio::test]
async fn passthrough_keeps_the_rate_limit_headers_that_quotum_does_not_replace() {
    const SENT: [(&str, &str); 3] = [
        ("x-ratelimit-limit-requests", "7"),
        ("x-ratelimit-renewalperiod-requests", "10"),
        ("anthropic-ratelimit-unified-status", "allowed"),
    ];
    let url = upstream(Router::new().fallback(async || (SENT, "{}"))).await;
    for (auth, limits, expected) in [
        ("auth: passthrough", "unlimited: true", [Some("7"), Some("10"), Some("allowed")]),
        ("auth: passthrough", LIMITS, [Some("100"), None, Some("allowed")]),
        ("api_key: k", "unlimited: true", [None; 3]),
    ] {
        let bench =
            Bench::of(&format!("deployments: [{{ model: '*', upstream: '{url}/v1', {auth}, {limits} }}]")).await;
        let response = bench.chat(hello(), &[("authorization", "Bearer k")]).await;
        assert_eq!(SENT.map(|(name, _)| response.header(name)), expected, "{auth}, {limits}");
    }
}
