//! A provider's rate limit concerns one tier, and behind a wildcard one model.

use super::*;

#[tokio::test]
async fn only_a_lack_of_credit_affects_the_other_models_of_a_wildcard() {
    let spent = [("x-ratelimit-limit-tokens", "1000"), ("x-ratelimit-remaining-tokens", "0")];
    let (delay, plain) = ([("retry-after", "30"); 2], [("x-other", ""); 2]);
    let no_credit = r#"{"error":{"code":"insufficient_quota"}}"#;
    for (status, headers, error, expected) in [
        (429, delay, "{}", "all"),
        (429, spent, "{}", "all"),
        (200, spent, "{}", "all"),
        (429, plain, "{}", "all"),
        (529, delay, "{}", "all"),
        (429, delay, no_credit, "spare"),
        (429, plain, no_credit, "spare"),
        (429, plain, r#"{"error":{"details":{"error_code":"enforced_spend_limit_reached"}}}"#, "spare"),
    ] {
        let respond = async move |body: String| match body.contains("o3") {
            true => (StatusCode::from_u16(status).unwrap(), headers, error),
            false => (StatusCode::OK, plain, "{}"),
        };
        let url = upstream(Router::new().fallback(respond)).await;
        for auth in ["auth: passthrough", "api_key: own"] {
            let bench = Bench::of(&format!(
                "deployments:\n- {{ id: all, model: '*', upstream: '{url}', provider: openai, order: 1, cooldown: 5m, \
                 {auth}, limits: [{{ unit: tokens, amount: 1000000, window: 60s, kind: fixed }}] }}\n\
                 - {{ id: spare, model: '*', upstream: STUB/v1, unlimited: true, order: 2 }}"
            ))
            .await;
            let served = async |model| {
                let mut body = hello();
                body["model"] = json!(model);
                bench.chat(body, &[("authorization", "key")]).await.headers["x-quotum-deployment"].clone()
            };
            served("o3").await;
            assert_eq!([served("o3").await, served("mini").await], ["spare", expected], "{auth} {status} {headers:?}");
        }
    }
}

#[tokio::test]
async fn rejection_of_one_tier_pauses_only_that_tier() {
    for (field, tier) in [("speed", "fast"), ("service_tier", "flex")] {
        let respond = async move |body: String| match body.contains(tier) {
            true => (StatusCode::TOO_MANY_REQUESTS, [("retry-after", "30")], "{}"),
            false => (StatusCode::OK, [("x-other", "")], "{}"),
        };
        let url = upstream(Router::new().fallback(respond)).await;
        let bench = Bench::with(Extra { upstream: Some(&url), ..Extra::default() }).await;
        let mut special = hello();
        special[field] = json!(tier);
        assert_eq!(bench.chat(special.clone(), &[]).await.status, 429);
        assert_eq!(bench.chat(hello(), &[]).await.status, 200);
        assert!(bench.chat(special, &[]).await.text.contains("nothing was sent"));
    }
}
