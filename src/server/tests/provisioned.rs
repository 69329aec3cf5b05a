//! Provisioned throughput is used first, with overflow to a pay-as-you-go deployment.

use super::*;
use crate::stub::Limit;

#[tokio::test]
async fn provisioned_throughput_overflows_without_upstream_429s() {
    let behaviour = Behaviour { bytes_per_token: 1, ..Behaviour::default() };
    let bought = Stub::with_clock(behaviour, || FixedClock.now().unix_ms());
    // The upstream provides only 60% of the provisioned throughput.
    bought.limit(Limit { provider: "azure-ptu", tokens: 1_000, stranger: 0.0, lowered: Some((0, 0.6)) });
    let at = upstream(Arc::clone(&bought).router()).await;
    let limits = "limits: [{ unit: tokens, amount: 1000, window: 60s }]";
    let text = format!(
        "deployments:\n  - {{ id: bought, model: m, upstream: '{at}/v1', provider: azure-ptu, order: 1, tokenizer: bytes, {limits} }}\n  \
         - {{ id: paid, model: m, upstream: 'STUB/v1', order: 2, reserve: bound, {limits} }}\n"
    );
    let bench = Bench::of(&text).await;
    let ask = json!({"model": "m", "max_tokens": 5, "messages": [{"role": "user", "content": "hello"}]});
    for _ in 0..40 {
        assert_eq!(bench.chat(ask.clone(), &[("x-stub-completion-tokens", "5")]).await.status, StatusCode::OK);
    }
    let counts = bought.counts();
    assert_eq!(counts.refused, 0);
    assert!((450.0..=600.0).contains(&counts.used), "{counts:?}");
    assert_eq!(bench.sent().await as u64 + counts.asked, 40);
    let status =
        TestResponse::of(bench.admin.clone().oneshot(request("GET", "/status", &[], "")).await.unwrap()).await.json();
    assert_eq!(status["limits"][0]["learned"][0]["unit"], "tokens", "{status}");
    assert!(bench.metrics().await.contains("quotum_upstream_used_by_others{deployment=\"bought\",unit=\"tokens\"} "));
}
