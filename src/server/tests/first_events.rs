//! Failures that only a response's body shows: early error events, accounts without credit, and retry delays.

use axum::routing::post;

use super::*;

/// Serves `m` from an upstream with this response, and then from the stub.
async fn failing(status: u16, body: String, fields: &str) -> Bench {
    let content_type = if body.starts_with("data") { "text/event-stream" } else { "application/json" };
    let reply = move || async move { (StatusCode::from_u16(status).unwrap(), [("content-type", content_type)], body) };
    let base = upstream(Router::new().route("/v1/chat/completions", post(reply))).await;
    Bench::of(&format!(
        "deployments:\n- {{ id: a, model: m, upstream: '{base}/v1', unlimited: true, order: 1, {fields} }}\n\
         - {{ id: b, model: m, upstream: 'STUB/v1', unlimited: true, order: 2 }}"
    ))
    .await
}

#[tokio::test]
async fn an_error_event_before_any_output_counts_as_its_status() {
    let (role, text) = (json!({"role": "assistant"}), json!({"content": "a"}));
    for (first, error, fields, expected) in [
        (&role, json!({"code": "rate_limit_exceeded"}), "", (200, "b")),
        (&role, json!({"type": "insufficient_quota"}), "", (200, "b")),
        (&role, json!({"type": "overloaded_error"}), "", (529, "a")),
        (&role, json!({"code": 502}), "retries: 1", (200, "b")),
        (&role, json!({"type": "invalid_request_error", "message": "overloaded"}), "retries: 1", (200, "a")),
        (&text, json!({"type": "overloaded_error"}), "retries: 1", (200, "a")),
    ] {
        let events =
            format!("data: {}\n\ndata: {}\n\n", json!({"choices": [{"delta": first}]}), json!({"error": error}));
        let response = failing(200, events.clone(), fields).await.chat(streaming(), &[]).await;
        assert_eq!((response.status.as_u16(), response.header("x-quotum-deployment").unwrap()), expected, "{error}");
        assert_eq!(response.text == events, expected == (200, "a"));
    }
}

#[tokio::test]
async fn a_200_with_only_an_error_counts_as_its_status() {
    let busy = json!({"code": 429, "message": "Busy."});
    let choices = json!([{"message": {"content": "a"}}]);
    for (body, fields, expected) in [
        (json!({"error": busy}), "", (200, "b")),
        (json!({"error": busy, "trace": "a", "choices": [], "usage": {"total_tokens": 0}}), "", (200, "b")),
        (json!({"error": {"type": "overloaded_error"}}), "", (529, "a")),
        (json!({"error": {"code": 502}}), "retries: 1", (200, "b")),
        (json!({"error": {"code": 400}}), "retries: 1", (200, "a")),
        (json!({"error": null, "code": 429}), "", (200, "a")),
        (json!({"error": busy, "choices": choices}), "", (200, "a")),
        (json!({"error": busy, "usage": {"total_tokens": 9}}), "", (200, "a")),
        (json!({"error": busy, "padding": "x".repeat(20_000)}), "", (200, "a")),
    ] {
        let response = failing(200, body.to_string(), fields).await.chat(hello(), &[]).await;
        assert_eq!((response.status.as_u16(), response.header("x-quotum-deployment").unwrap()), expected, "{body}");
        assert_eq!(response.json() == body, expected == (200, "a"));
    }
}

#[tokio::test]
async fn an_account_without_credit_fails_over_but_a_quoted_prompt_does_not() {
    for (prefix, status) in [("", 200), ("Unexpected value: ", 400)] {
        let error = json!({"error": {"message": format!("{prefix}Your credit balance is too low to access the API.")}});
        assert_eq!(failing(400, error.to_string(), "").await.chat(hello(), &[]).await.status, status);
    }
}

#[tokio::test]
async fn a_delay_in_the_body_pauses_the_deployment() {
    for error in [
        json!([{"error": {"details": [{}, {"retryDelay": "34s"}]}}]),
        json!({"error": {"message": "Rate limit reached. Please try again in 34s."}}),
        json!({"error": {"message": "Please retry after 34 seconds."}}),
    ] {
        let bench = failing(429, error.to_string(), "").await;
        assert_eq!(bench.chat(hello(), &[]).await.status, 200);
        let handle = bench.limiter.handle("a").unwrap();
        assert_eq!(handle.paused_until().map(|until| until.since(handle.now()).as_secs()), Some(34), "{error}");
    }
}

#[tokio::test]
async fn a_deployments_headers_replace_the_callers() {
    let bench =
        Bench::of("deployments: [{ model: m, upstream: 'STUB/v1', unlimited: true, headers: { X-Stub-Fault: 400 } }]");
    assert_eq!(bench.await.chat(hello(), &[("x-stub-fault", "500")]).await.status, 400);
}

#[tokio::test]
async fn a_stream_that_asks_for_a_pause_and_fails_before_any_output_is_a_429() {
    let failed = json!({"type": "response.failed", "response": {"status": "failed", "error": null}});
    let [limited, filtered] =
        ["rate_limit_exceeded", "content_filter"].map(|it| json!({"type": "error", "error": {"code": it}}));
    let text = json!({"type": "response.output_text.delta", "delta": "a"});
    for (events, left, status) in [
        (vec![&limited, &failed], "-27000", 429),
        (vec![&failed, &limited], "-27000", 429),
        (vec![&failed], "-27000", 429),
        (vec![&failed, &filtered], "-1", 200),
        (vec![&text, &limited], "-1", 200),
    ] {
        let body: String = events.iter().map(|event| format!("data: {event}\n\n")).collect();
        let headers = [
            ("content-type", "text/event-stream"),
            ("retry-after", "20"),
            ("x-ratelimit-limit-tokens", "100000"),
            ("x-ratelimit-remaining-tokens", left),
        ];
        let base = upstream(Router::new().fallback(move || async move { (headers, body) })).await;
        let limits = "provider: azure, limits: [{ unit: tokens, amount: 100000, window: 60s }]";
        let bench = Bench::of(&format!("deployments: [{{ id: a, model: m, upstream: '{base}/v1', {limits} }}]")).await;
        let asked = json!({"model": "m", "input": "Hello", "stream": true}).to_string();
        assert_eq!(bench.send(request("POST", "/v1/responses", &[], asked)).await.status(), status, "{events:?}");
        let handle = bench.limiter.handle("a").unwrap();
        let pause = handle.paused_until().map(|until| until.since(handle.now()).as_secs());
        assert_eq!(pause, (status == 429).then_some(20), "{events:?}");
    }
}
