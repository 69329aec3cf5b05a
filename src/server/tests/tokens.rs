//! Upstream authentication with expiring tokens and request signatures.

use super::*;
use crate::config::{AwsKeys, Secret};
use axum::routing::post;
use std::collections::BTreeMap;

/// Starts an upstream that echoes the authentication headers and the signed parts of each request.
async fn mirror() -> String {
    let credentials = |headers: HeaderMap, body: String| async move {
        let names = ["authorization", "api-key", "host", "x-amz-date"];
        let of = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
        let mut seen: BTreeMap<&str, Option<String>> = names.into_iter().map(|name| (name, of(name))).collect();
        seen.insert("body", Some(body));
        json!(seen).to_string()
    };
    upstream(Router::new().route("/{*path}", post(credentials))).await
}

fn azure(base: &str, source: &str) -> String {
    format!(
        "model_list: [{{ model_name: m, litellm_params: {{ model: azure/d, api_base: '{base}' }} }}]\nquotum: {{ tokens: {{ azure: {source} }} }}\n"
    )
}

#[tokio::test]
async fn token_command_output_is_sent_as_bearer() {
    let base = mirror().await;
    for command in ["{ command: [echo, t-1] }", r#"{ command: "printf '{\"accessToken\": \"t-1\"}'" }"#] {
        let bench = Bench::of(&azure(&base, command)).await;
        let seen = bench.chat(hello(), &[]).await.json();
        assert_eq!((&seen["authorization"], &seen["api-key"]), (&json!("Bearer t-1"), &Value::Null), "{command}");
    }
}

#[tokio::test]
async fn google_service_account_key_is_exchanged_for_a_token() {
    // A mock of Google's token endpoint for JWT bearer grants (RFC 7523).
    let grant = |form: String| async move {
        let is_signed = form.contains("grant-type%3Ajwt-bearer&assertion=ey");
        let token = if is_signed { "t-g" } else { "none" };
        json!({"access_token": token, "expires_in": 3600, "token_type": "Bearer"}).to_string()
    };
    let google = upstream(Router::new().route("/token", post(grant))).await;
    let base = mirror().await;
    let config = |key: &str| {
        let account =
            json!({"client_email": "pod@p.invalid", "private_key": key, "token_uri": format!("{google}/token")});
        let limits = json!([{"unit": "requests", "amount": 100, "window": "60s"}]);
        let auth = json!({"google": {"credentials": account.to_string()}});
        json!({"deployments": [{"model": "m", "upstream": base, "auth": auth, "limits": limits}]}).to_string()
    };
    // This key was generated for the test and belongs to no account.
    let bench = Bench::of(&config(include_str!("service_account.pem"))).await;
    assert_eq!(bench.chat(hello(), &[]).await.json()["authorization"], "Bearer t-g");
    let bench = Bench::of(&config("no key")).await;
    assert_eq!(bench.chat(hello(), &[]).await.status, StatusCode::BAD_GATEWAY);
    let why = bench.telemetry.failing().list().remove(0).why.unwrap();
    assert!(why.starts_with("token: Google: ") && !why.contains("no key"), "{why}");
}

#[tokio::test]
async fn bedrock_signature_matches_the_received_request() {
    let base = mirror().await;
    let keys = "aws_access_key_id: id, aws_secret_access_key: secret, aws_region_name: eu-west-1";
    let params = format!("model: bedrock/openai.gpt, aws_bedrock_runtime_endpoint: '{base}', {keys}");
    let bench = Bench::of(&format!("model_list: [{{ model_name: m, litellm_params: {{ {params} }} }}]\n")).await;
    let seen = bench.chat(hello(), &[]).await.json();
    let said = |name: &str| seen[name].as_str().unwrap().to_owned();
    assert_eq!(format!("http://{}", said("host")), base);
    let keys = AwsKeys { id: "id".into(), secret: Secret::new("secret"), session: None, region: "eu-west-1".into() };
    let mut again = Request::post(format!("{base}/openai/v1/chat/completions")).body(()).unwrap();
    let date = said("x-amz-date").parse().unwrap();
    let digest = ring::digest::digest(&ring::digest::SHA256, said("body").as_bytes());
    crate::server::upstream::sigv4::sign(&mut again, digest.as_ref(), &keys, date).unwrap();
    assert_eq!(again.headers()["authorization"], said("authorization"));
}

#[tokio::test]
async fn token_failure_returns_502_and_is_reported() {
    let bench = Bench::of(&azure(&mirror().await, "{ command: ['false'] }")).await;
    assert_eq!(bench.chat(hello(), &[]).await.status, StatusCode::BAD_GATEWAY);
    let failing = bench.telemetry.failing().list();
    assert!(failing[0].why.as_deref().is_some_and(|why| why.starts_with("token: `false` failed")), "{failing:?}");
}
