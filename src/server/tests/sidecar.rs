//! Tests of `auth: passthrough` and session affinity.

use std::sync::Mutex;

use super::*;

/// Starts an upstream that responds with `status`. Returns its URL, and the headers of its requests as text.
pub(super) async fn recording(status: StatusCode) -> (String, Arc<Mutex<String>>) {
    let seen = Arc::<Mutex<String>>::default();
    let log = seen.clone();
    let respond = move |headers: HeaderMap| async move {
        log.lock().unwrap().push_str(&format!("{headers:?}"));
        (status, "{}")
    };
    (upstream(Router::new().fallback(respond)).await, seen)
}

const GATEWAY: [(&str, &str); 4] = [
    ("x-quotum-key", "of-quotum"),
    ("x-api-key", "of-quotum"),
    ("authorization", "Bearer of-provider"),
    ("openai-project", "project-of-provider"),
];

fn with_key(text: &str) -> Bench {
    Bench::with_stub(String::new(), text, Extra { credentials: &["of-quotum"], ..Extra::default() })
}

#[tokio::test]
async fn a_passed_credential_reaches_only_its_own_origin() {
    let (full, at_full) = recording(StatusCode::TOO_MANY_REQUESTS).await;
    let (other, at_other) = recording(StatusCode::OK).await;
    let bench = with_key(&format!(
        "deployments:\n- {{ model: m, upstream: '{full}', unlimited: true, auth: passthrough, fallbacks: [own] }}\n\
         - {{ model: own, upstream: '{other}/a', unlimited: true, api_key: configured }}\n\
         - {{ model: third, upstream: '{other}/b', unlimited: true, auth: passthrough }}"
    ));
    assert_eq!(bench.chat(hello(), &GATEWAY).await.status, 200);
    // A search for a stored resource asks every account.
    for path in ["/v1/files/file-a", "/v1/deployments/m/files/file-b"] {
        bench.send(request("GET", path, &GATEWAY, "")).await;
    }
    let (at_full, at_other) = (at_full.lock().unwrap(), at_other.lock().unwrap());
    assert!(at_full.contains("Bearer of-provider") && at_full.contains("project-of-provider"), "{at_full}");
    assert!(at_other.contains("Bearer configured") && !at_other.contains("of-provider"), "{at_other}");
    assert!(!format!("{at_full}{at_other}").contains("of-quotum"));
}

#[tokio::test]
async fn a_quotum_key_is_never_taken_for_the_providers() {
    let (url, seen) = recording(StatusCode::OK).await;
    let text = format!("deployments: [{{ model: m, upstream: '{url}', unlimited: true, auth: passthrough }}]");
    let (bench, bearer) = (with_key(&text), ("authorization", "Bearer of-quotum"));
    let response = bench.chat(hello(), &[bearer]).await;
    assert!(response.status == 401 && response.text.contains("x-quotum-key"), "{}", response.text);
    assert_eq!(bench.chat(hello(), &[bearer, ("x-quotum-key", "wrong")]).await.status, 401);
    bench.send(request("GET", "/v1/files/file-a", &[bearer], "")).await;
    assert!(!seen.lock().unwrap().contains("of-quotum"));

    Bench::of(&text).await.chat(hello(), &GATEWAY[2..]).await;
    assert!(seen.lock().unwrap().contains("Bearer of-provider"), "a proxy without keys needs no header");
}

#[test]
fn passthrough_to_an_origin_that_cannot_get_the_credential_is_an_error() {
    for (first, second, is_valid) in [
        ("auth: passthrough", "model: m, upstream: 'https://A.invalid:443/other'", true),
        ("auth: passthrough", "model: m, upstream: 'http://a.invalid'", false),
        ("auth: passthrough, fallbacks: [n]", "model: n, upstream: 'https://b.invalid'", false),
        ("api_key: k, fallbacks: [n]", "model: n, upstream: 'https://a.invalid'", false),
    ] {
        let text = format!(
            "deployments:\n- {{ model: m, upstream: 'https://a.invalid', unlimited: true, {first} }}\n\
             - {{ id: second, {second}, unlimited: true, auth: passthrough }}"
        );
        let error = parse(&text, "test.yaml", &|_| None, &Flags::default()).err().map(|error| error.to_string());
        assert_eq!(error.map(|error| error.contains("another origin")), (!is_valid).then_some(true), "{text}");
    }
}

#[tokio::test]
async fn azure_gets_the_path_that_the_gateway_built() {
    let url = upstream(Router::new().fallback(async |uri: axum::http::Uri| uri.to_string())).await;
    let dated = "/openai/deployments/real/chat/completions?api-version=1";
    for (upstream, path, expected) in [
        ("", "/openai/deployments/openai/chat/completions?api-version=1", dated),
        ("/", "/v1/openai/deployments/openai/chat/completions?api-version=1", dated),
        ("", "/v1/deployments/openai/openai/deployments/other/chat/completions?api-version=1", dated),
        ("/openai/deployments/real", "/v1/openai/deployments/openai/chat/completions?api-version=1", dated),
        ("/openai/deployments/real?api-version=1", "/v1/openai/v1/chat/completions?api-version=2", dated),
        ("/gateway", "/v1/openai/v1/chat/completions", "/gateway/openai/v1/chat/completions"),
        ("", "/v1/deployments/openai/openai/files?api-version=1", "/openai/files?api-version=1"),
        ("", "/v1/deployments/openai/chat/completions", "/chat/completions"),
    ] {
        let fields = "model: openai, upstream_model: real, unlimited: true, auth: passthrough";
        let bench = Bench::of(&format!("deployments: [{{ {fields}, upstream: '{url}{upstream}' }}]")).await;
        let body = hello().to_string().replace("\"m\"", "\"openai\"");
        let response = bench.send(request("POST", path, &[("api-key", "k")], body)).await;
        assert_eq!(TestResponse::of(response).await.text, expected, "{upstream} {path}");
    }
}

#[tokio::test]
async fn a_wildcard_passes_names_unchanged_but_not_another_providers_credential() {
    let url = upstream(Router::new().fallback(async |body: String| body)).await;
    let line = |model| format!("- {{ model: '{model}', upstream: '{url}/v1', unlimited: true, auth: passthrough }}\n");
    let bench = Bench::of(&format!("deployments:\n{}", ["gpt-4o", "openai/*", "*"].map(line).concat())).await;
    for model in ["gpt-4o-mini", "openai/gpt-5", "new"] {
        let body = json!({"model": model, "messages": hello()["messages"]});
        assert_eq!(bench.chat(body, &[]).await.json()["model"], model);
    }
    let of_anthropic = request("POST", "/v1/messages", &[("x-api-key", "k")], hello().to_string());
    assert_eq!(bench.send(of_anthropic).await.status(), 404);
}

#[test]
fn ways_around_a_limit_are_reported() {
    let limited = |more| format!("{more}, limits: [{{ unit: requests, amount: 9, window: 60s }}]");
    let (first, any) = (limited("model: m, limit_id: m"), "model: '*', unlimited: true".to_owned());
    for (others, expected) in [
        (vec![limited("model: m, id: b")], Some("cannot tell their accounts apart")),
        (vec![limited("model: m-b, upstream_model: m")], None),
        (vec![any.clone()], Some("`m-20*`")),
        (vec![any, limited("model: 'm-20*', limit_id: m")], None),
    ] {
        let line = |fields| format!("- {{ {fields}, upstream: 'https://a.invalid/v1', auth: passthrough }}\n");
        let text = format!("deployments:\n{}", others.iter().chain([&first]).map(line).collect::<String>());
        let remarks = parse(&text, "test.yaml", &|_| None, &Flags::default()).unwrap().remarks.concat();
        assert!(expected.map_or(remarks.is_empty(), |part| remarks.contains(part)), "{text}{remarks}");
    }
}

async fn with_affinity(weights: &[(&str, u32)], requests: u32) -> Bench {
    let limits = format!("limits: [{{ unit: requests, amount: {requests}, window: 60s }}], session_affinity: true");
    let line =
        |(id, weight): &_| format!("- {{ id: {id}, model: m, upstream: 'STUB/v1', weight: {weight}, {limits} }}\n");
    Bench::of(&format!("deployments:\n{}", weights.iter().map(line).collect::<String>())).await
}

async fn deployment_of(bench: &Bench, session: &str) -> String {
    bench.chat(hello(), &[("x-session-id", session)]).await.header("x-quotum-deployment").unwrap().to_owned()
}

#[tokio::test]
async fn pods_agree_on_a_sessions_deployment_and_follow_the_weights() {
    let one = with_affinity(&[("a", 2), ("b", 1), ("c", 1), ("spare", 0)], 1_000).await;
    let without_c = with_affinity(&[("b", 1), ("a", 2)], 1_000).await;
    let mut at_a = 0;
    for session in (0..200).map(|number| format!("session-{number}")) {
        let chosen = deployment_of(&one, &session).await;
        let mut body = hello();
        body["prompt_cache_key"] = json!(session);
        assert!(chosen == "c" || without_c.chat(body, &[]).await.header("x-quotum-deployment") == Some(&chosen));
        at_a += u32::from(chosen == "a");
    }
    assert!((80..=120).contains(&at_a), "{at_a}");
}

#[tokio::test]
async fn a_session_moves_on_only_when_its_deployment_is_full() {
    let (bench, mut served) = (with_affinity(&[("a", 1), ("b", 1), ("c", 1)], 3).await, Vec::new());
    for _ in 0..9 {
        served.push(deployment_of(&bench, "one").await);
    }
    assert_eq!(served.chunk_by(String::eq).map(<[_]>::len).collect::<Vec<_>>(), [3, 3, 3]);
}
