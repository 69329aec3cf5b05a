//! Tests of `auth: passthrough` and session affinity.

use std::sync::Mutex;

use super::*;

/// Starts an upstream that responds with `status`. Returns its URL, and the headers of its requests as text.
async fn recording(status: StatusCode) -> (String, Arc<Mutex<String>>) {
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
