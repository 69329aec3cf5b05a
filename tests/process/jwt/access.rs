//! Who may use which route and model, and what is recorded or reported about it.

use std::io::{Read, Write};

use super::issuer::{Issuer, Key, with};
use super::*;
use crate::harness::{output, quotum, status_code};

fn key(secret: &str, fields: Value) -> Value {
    let hash = ring::digest::digest(&ring::digest::SHA256, secret.as_bytes());
    with(
        json!({"sha256": hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect::<String>(), "name": secret}),
        fields,
    )
}

fn ask(pod: &Pod, route: &str, credential: &str, fields: Value) -> u16 {
    let body = json!({"model": "m", "messages": [{"role": "user", "content": "a"}], "prompt": "a", "input": "a", "max_tokens": 1});
    let (method, path) = route.split_once(' ').unwrap();
    let body = if method == "POST" { with(body, fields).to_string() } else { String::new() };
    status_code(&http_request(pod.addr("proxy"), method, path, &bearer(credential), &body))
}

const CHAT: &str = "POST /v1/chat/completions";
const ADMIN_ROUTES: [&str; 3] = ["POST /forget", "POST /budgets", "GET /budgets?each=user&value=a"];

/// Returns whether the admin routes that need an operator accept these headers, which include `host`.
fn is_operator(pod: &Pod, headers: &str) -> bool {
    let accepted = ADMIN_ROUTES.map(|route| {
        let (mut stream, mut response) = (std::net::TcpStream::connect(pod.addr("admin")).unwrap(), String::new());
        stream.write_all(format!("{route} HTTP/1.1\r\nconnection: close\r\n{headers}\r\n").as_bytes()).unwrap();
        stream.read_to_string(&mut response).unwrap();
        status_code(&response) != 401
    });
    assert_eq!(accepted, [accepted[0]; 3], "{headers}");
    accepted[0]
}

#[test]
fn every_route_with_every_kind_of_credential() {
    let (issuer, folder) = (Issuer::start(), Folder::new());
    let callers = json!({
        "issuers": [issuer.entry(json!({}))],
        "callers": [{"each": "user", "only": "bad", "blocked": true}, {"each": "user", "only": "poor", "models": []}],
        "keys": [
            key("plain", json!({})), key("gateway", json!({"gateway": {"user": "x-user"}})),
            key("expired", json!({"expires": "2020-01-01"})), key("blocked", json!({"user": "bad"})),
            key("other", json!({"models": ["other"]})), key("poor", json!({"user": "poor", "models": ["m"]})),
        ],
    });
    let pod = start_with(&callers, json!({"credentials_file": folder.write("credentials", "client")}));
    let with_model = [
        "chat/completions",
        "completions",
        "embeddings",
        "responses",
        "messages",
        "messages/count_tokens",
        "images/generations",
        "files",
    ];
    let with_model = with_model.map(|path| format!("POST /v1/{path}"));
    let others = ["POST /openai/deployments/m/chat/completions", "GET /v1/models/m", "GET /v1/limits?model=m"];
    let jwt = |user| issuer.jwt(json!({"sub": user}));
    // The statuses of routes that name a model, of those that do not, and of stored resources.
    for (credential, expected) in [
        ("client", [200; 3]),
        ("plain", [200; 3]),
        ("gateway\r\nx-user: good", [200; 3]),
        (&jwt("good"), [200; 3]),
        ("other", [403, 200, 404]),
        ("poor", [403, 200, 404]),
        ("gateway\r\nx-user: poor", [403, 200, 404]),
        (&jwt("poor"), [403, 200, 404]),
        ("blocked", [403; 3]),
        ("gateway\r\nx-user: bad", [403; 3]),
        (&jwt("bad"), [403; 3]),
        ("", [401; 3]),
        ("unknown", [401; 3]),
        ("expired", [401; 3]),
        (&issuer.jwt(json!({"exp": 1})), [401; 3]),
        (&issuer.jwt(json!({"aud": "other"})), [401; 3]),
        (&Key(2).sign_text(json!({"kid": "1"}), &issuer.claims(json!({})).to_string()), [401; 3]),
    ] {
        let routes = with_model.iter().map(String::as_str).chain(others).map(|route| (route, 0));
        for (route, kind) in routes.chain([("GET /v1/models", 1), ("GET /v1/limits", 1), ("GET /v1/responses/r", 2)]) {
            assert_eq!(ask(&pod, route, credential, json!({})), expected[kind], "{route} with {credential}");
        }
        let relayed = format!("host: quotum.example.invalid\r\n{}", bearer(credential));
        assert!(!is_operator(&pod, &relayed), "{credential}");
    }
}

#[test]
fn only_a_direct_local_request_needs_no_credential() {
    let pod = start(&[]);
    for host in ["pod", "127.0.0.1:1", "[::1]:1", "localhost:1\r\norigin: http://localhost:1"] {
        assert!(is_operator(&pod, &format!("host: {host}\r\n")), "{host}");
    }
    for host in ["pod:9090", "pod.llm", "10.0.0.1:9090", "localhost.example.invalid"] {
        assert!(!is_operator(&pod, &format!("host: {host}\r\n")), "{host}");
    }
    for header in
        ["x-forwarded-for: ::1", "forwarded: for=a", "via: 1.1 a", "origin: null", "origin: http://localhost:2"]
    {
        assert!(!is_operator(&pod, &format!("host: localhost:1\r\n{header}\r\n")), "{header}");
    }
}

#[test]
fn with_an_admin_credentials_file_nothing_else_is_an_operator() {
    let folder = Folder::new();
    let file = folder.write("operators", "first\n");
    let config = json!({
        "admin": {"credentials_file": file},
        "proxy": {"credentials_file": folder.write("credentials", "caller")},
        "deployments": [{"model": "m", "upstream": "http://127.0.0.1:1/v1", "unlimited": true}],
    });
    let pod = Pod::start(&folder, &config.to_string(), &[]);
    let accepted =
        || ["", "caller", "first", "second"].map(|it| is_operator(&pod, &format!("host: pod\r\n{}", bearer(it))));
    assert_eq!(accepted(), [false, false, true, false]);
    folder.write("operators", "second\n");
    assert_eq!(accepted(), [false, false, false, true]);
    for (variable, value) in [("QUOTUM_ADMIN_CREDENTIALS_FILE", &*file), ("QUOTUM_ADMIN_KEY", "second"), ("OTHER", "")]
    {
        let (code, shown, _) = output(quotum(&["budget", "--admin", pod.addr("admin")]).env(variable, value));
        assert_eq!(code, 0);
        assert_eq!(shown.contains("Callers are not shown"), value.is_empty());
    }
}

#[test]
fn a_list_of_models_covers_the_url_and_hosted_tools() {
    let pod = start_with(&json!({"keys": [key("k", json!({"models": ["m"]}))]}), json!({}));
    for (model, expected) in [("m", 200), ("big", 403)] {
        for path in ["chat/completions?a=1&%6Dodel=X", "engines/X/chat/completions", "a/Models/X:generateContent"] {
            assert_eq!(
                ask(&pod, &format!("POST /v1/{}", path.replace('X', model)), "k", json!({})),
                expected,
                "{path}"
            );
        }
        for fields in [
            json!({"tools": [{"type": "advisor_20260301", "model": model, "name": "x".repeat(20_000)}]}),
            json!({"tools": [{"type": "panel", "parameters": {"steps": [{"analysis_models": ["m", model]}]}}]}),
            json!({"Plugins": [{"Model": model}]}),
            json!({"input": [{"tools": [{"type": "image_generation", "model": model}]}]}),
        ] {
            assert_eq!(ask(&pod, CHAT, "k", fields), expected);
        }
    }
    let schema = json!({"default": {"model": "big"}});
    let function = json!({"type": "function", "parameters": schema});
    let tools = json!([function, {"input_schema": schema}, {"type": "namespace", "tools": [function]}]);
    assert_eq!(ask(&pod, CHAT, "k", json!({"tools": tools})), 200);
}

#[test]
fn cognitos_access_tokens_are_checked_by_their_client() {
    let (issuer, cognito) = (Issuer::start(), "https://cognito-idp.eu-west-1.amazonaws.com/pool");
    let keys = format!("{}/keys", issuer.url);
    let pod = start(&[issuer.entry(json!({"issuer": cognito, "jwks_uri": keys})), issuer.entry(json!({}))]);
    for (name, audience, client, expected) in [
        (cognito, None, "quotum", 200),
        (cognito, None, "other", 401),
        (cognito, Some("other"), "quotum", 401),
        (&issuer.url, None, "quotum", 401),
    ] {
        let claims = json!({"iss": name, "aud": audience, "client_id": client, "token_use": "access"});
        responds(&pod, &issuer.jwt(claims), expected, "");
    }
}

#[test]
fn open_doors_are_reported_and_known_callers_failures_are_recorded() {
    let (folder, one) = (Folder::new(), json!([{"unit": "requests", "amount": 1, "kind": "year"}]));
    let callers = json!({
        "issuers": [pyjwt_issuer()],
        "callers": [{"each": "team", "max_parallel_requests": 9}, {"each": "team", "only": "a", "mode": "observe", "limits": one}],
        "keys": [key("free", json!({})), key("old", json!({"expires": "2020-01-01"})), key("a", json!({"team": "a", "models": "m"}))],
    });
    let pod = start_with(&callers, json!({"usage_log": folder.path("records")}));
    assert!(pod.log().contains("no limit reaches JWTs of"));
    for (credential, model) in
        [("unknown", "m"), ("free", "x"), ("old", "m"), ("a", "x"), ("a", "m"), ("a", "m"), ("free", "x")]
    {
        ask(&pod, CHAT, credential, json!({"model": model}));
    }
    assert_eq!(pod.metric("quotum_missing_labels_total{label=\"team\"}"), 2.0);
    pod.reload("callers.yaml", &with(callers, json!({"missing_label": "reject"})).to_string());
    until("a missing label is rejected", || ask(&pod, CHAT, "free", json!({"model": "x"})) == 403);
    until("the records are written", || folder.read("records").matches('\n').count() == 5);
    let records: Vec<Value> = folder.read("records").lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let summary = [0, 1, 4].map(|at| json!([records[at]["caller"]["key_name"], records[at]["outcome"]]));
    assert_eq!(json!(summary), json!([["old", "expired"], ["a", "forbidden"], ["free", "blocked"]]));
    assert_eq!(json!([2, 3].map(|at| &records[at]["would_refuse"])), json!([null, ["each team: requests per year"]]));
    assert_eq!(pod.log().matches("escapes the rules").count(), 1);
}
