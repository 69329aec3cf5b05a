//! With `auth: passthrough`, each provider account is independent, and its credential reaches no other provider.

use super::sidecar::recording;
use super::*;

fn passing(model: &str, url: &str, more: &str) -> String {
    let limits = "limits: [{ unit: tokens, amount: 1000000, window: 60s, kind: fixed }]";
    format!("- {{ id: {model}, model: {model}, upstream: '{url}', auth: passthrough, {limits}, {more} }}\n")
}

#[tokio::test]
async fn a_failing_account_does_not_affect_another() {
    let spent = [("x-ratelimit-limit-tokens", "1000"), ("x-ratelimit-remaining-tokens", "0")];
    let (delay, plain) = ([("retry-after", "30"); 2], [("x-other", ""); 2]);
    for (status, headers) in [(429, delay), (429, spent), (200, spent), (429, plain), (401, plain), (400, plain)] {
        let respond = async move |sent: HeaderMap| match sent["authorization"] == "good" {
            true => (StatusCode::OK, plain, "{}"),
            false => (StatusCode::from_u16(status).unwrap(), headers, r#"{"error":{"message":"Billing hard limit"}}"#),
        };
        let first = passing("m", &upstream(Router::new().fallback(respond)).await, "provider: openai, order: 1");
        let second = "- { id: spare, model: m, upstream: STUB/v1, unlimited: true, order: 2 }";
        let bench = Bench::of(&format!("deployments:\n{first}{second}")).await;
        let served =
            async |key| bench.chat(hello(), &[("authorization", key)]).await.headers["x-quotum-deployment"].clone();
        for key in ["bad", "worse"].repeat(5) {
            served(key).await;
        }
        assert_eq!([served("bad").await, served("good").await], ["spare", "m"], "{status} {headers:?}");
    }
}

#[tokio::test]
async fn one_callers_credentials_do_not_open_the_shared_breaker() {
    let (failing, _) = recording(StatusCode::INTERNAL_SERVER_ERROR).await;
    let second = "- { id: spare, model: m, upstream: STUB/v1, unlimited: true, order: 2 }";
    let text = format!("deployments:\n{}{second}", passing("m", &failing, "order: 1"));
    let bench = Bench::with_stub(stub().await, &text, Extra { credentials: &["one", "two"], ..Extra::default() });
    for key in ["a", "b", "c"].repeat(3) {
        bench.chat(hello(), &[("x-quotum-key", "one"), ("authorization", key)]).await;
    }
    let other = bench.chat(hello(), &[("x-quotum-key", "two"), ("authorization", "a")]).await;
    assert_eq!(other.header("x-quotum-deployment"), Some("m"));
}

#[tokio::test]
async fn a_stored_object_needs_a_model_if_two_providers_have_its_api() {
    let (mut text, mut seen) = ("deployments:\n".to_owned(), Vec::new());
    for provider in ["openai", "groq", "anthropic"] {
        let (url, headers) = recording(StatusCode::UNAUTHORIZED).await;
        text += &passing(provider, &format!("{url}/v1"), &format!("provider: {provider}"));
        seen.push(headers);
    }
    let bench = Bench::of(&text).await;
    let (bearer, anthropic) = (("authorization", "Bearer secret"), ("anthropic-version", "1"));
    for (method, path) in [("POST", "/files"), ("GET", "/files"), ("GET", "/files/f"), ("DELETE", "/responses/r")] {
        for (base, headers, recipient) in [
            ("/v1", &[bearer][..], None),
            ("/v1/deployments/groq", &[bearer], Some(1)),
            ("/v1", &[bearer, anthropic], Some(2)),
        ] {
            let response =
                TestResponse::of(bench.send(request(method, &format!("{base}{path}"), headers, "")).await).await;
            let got: Vec<_> =
                (0..3).filter(|at| std::mem::take(&mut *seen[*at].lock().unwrap()).contains("secret")).collect();
            assert_eq!(got, Vec::from_iter(recipient), "{method} {base}{path}");
            assert_eq!(response.status, if recipient.is_some() { 401 } else { 400 });
            assert_eq!(response.text.contains("several_accounts"), recipient.is_none());
        }
    }
}

#[tokio::test]
async fn a_credential_for_an_unlisted_model_or_another_api_goes_nowhere() {
    let [(openai, at_openai), (azure, at_azure)] = [recording(StatusCode::OK).await, recording(StatusCode::OK).await];
    let all = [passing("gpt-*", &format!("{openai}/v1"), ""), passing("chat", &azure, "provider: azure")];
    let bench = Bench::of(&format!("deployments:\n{}", all.concat())).await;
    for (method, path, credential) in [
        ("POST", "/openai/deployments/gpt-5/chat/completions", ("api-key", "k")),
        ("GET", "/v1/deployments/gpt-5/openai/files", ("api-key", "k")),
        ("GET", "/v1/deployments/mistyped/files/f", ("authorization", "Bearer k")),
        ("GET", "/v1/responses/r", ("authorization", "Bearer eyJhbGci")),
        ("GET", "/v1/files/f", ("x-goog-api-key", "k")),
    ] {
        let status = bench.send(request(method, path, &[credential], hello().to_string())).await.status();
        assert!(
            status.is_client_error() && [&at_openai, &at_azure].iter().all(|it| it.lock().unwrap().is_empty()),
            "{path}"
        );
    }
}
