//! Body memory and upload slots are shared fairly between callers, and large bodies arrive intact.

use super::*;

use std::path::Path;
use std::time::Duration;

use axum::routing::post;
use ring::digest::{SHA256, digest};
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::sync::{mpsc, watch};

use super::callers::rest;

const ALICE: &[(&str, &str)] = &[("x-api-key", "alice")];
const BOB: &[(&str, &str)] = &[("x-api-key", "bob")];

/// Returns a request of about `bytes` bytes with a short prompt and a short output.
fn padded(bytes: usize) -> Value {
    let mut body = hello();
    (body["user"], body["max_tokens"]) = (json!("x".repeat(bytes)), json!(10));
    body
}

/// Sends request headers that declare a body of `bytes` bytes, but no body.
async fn announce(bench: &Bench, headers: &[(&str, &str)], bytes: usize) -> (DuplexStream, watch::Sender<bool>) {
    let (mut io, stop) = bench.connect(1 << 16);
    let headers: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let head = format!("POST /v1/chat/completions HTTP/1.1\r\nhost: x\r\n{headers}content-length: {bytes}\r\n\r\n");
    io.write_all(head.as_bytes()).await.unwrap();
    for _ in 0..20 {
        tokio::task::yield_now().await;
    }
    (io, stop)
}

/// Returns the response that arrives without sending more of the body, or an empty string if there is none.
async fn early(io: &mut DuplexStream) -> String {
    tokio::time::timeout(Duration::from_secs(5), rest(io)).await.unwrap_or_default()
}

#[tokio::test]
async fn unfinished_uploads_are_evicted_for_another_caller() {
    let hash = |key: &str| digest(&SHA256, key.as_bytes()).as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    let [carol, gateway]: [String; 2] = ["carol", "gateway"].map(hash);
    let keys = format!("keys: [{{ sha256: {carol} }}, {{ sha256: {gateway}, gateway: {{ user: x-user }} }}]");
    let [ann, ben] = ["ann", "ben"].map(|user| [("x-api-key", "gateway"), ("x-user", user)]);
    for (heavy, light) in [(ALICE, BOB), (&[("x-api-key", "carol")], ALICE), (&ann, &ben)] {
        let (proxy, credentials) = ("max_body: 8KiB, max_bodies: 25KiB", &["alice", "bob"]);
        let bench = Bench::with(Extra { proxy, credentials, has_callers_file: true, ..Extra::default() }).await;
        let callers = crate::config::read_callers(Path::new("callers.yaml"), keys.as_bytes()).unwrap();
        bench.proxy.callers.replace(&callers).unwrap();
        let mut uploads = Vec::new();
        for _ in 0..4 {
            uploads.push(announce(&bench, heavy, 8 << 10).await);
        }
        assert_eq!(bench.chat(padded(4_000), heavy).await.status, 503);
        assert_eq!(bench.chat(padded(4_000), light).await.status, 200);
        tokio::time::pause();
        let mut refused = Vec::new();
        for (io, _) in &mut uploads {
            refused.push(early(io).await.contains("too_many_bodies"));
        }
        assert_eq!(refused, [false, false, true, true], "the third is evicted, and the fourth never fits");
        tokio::time::resume();
    }
}

#[tokio::test]
async fn requests_at_a_slow_upstream_are_evicted_for_another_caller() {
    let (arrived, mut arrivals) = mpsc::unbounded_channel();
    let slow = move |headers: HeaderMap, _: Bytes| async move {
        if headers.contains_key("x-slow") {
            arrived.send(()).unwrap();
            std::future::pending::<()>().await;
        }
        "{}"
    };
    let base = upstream(Router::new().route("/chat/completions", post(slow))).await;
    let (proxy, credentials) = ("max_body: 1MiB, max_bodies: 1MiB", &["alice", "bob"]);
    let bench = Bench::with(Extra { proxy, credentials, upstream: Some(&base), ..Extra::default() }).await;
    let mut waiting = Vec::new();
    for _ in 0..2 {
        waiting.push(tokio::spawn(bench.router.clone().oneshot(chat(padded(350_000), &[ALICE[0], ("x-slow", "1")]))));
        arrivals.recv().await;
    }
    assert_eq!(bench.chat(padded(300_000), BOB).await.status, 200);
    assert_eq!(waiting.pop().unwrap().await.unwrap().unwrap().status(), 503);
    assert!(!waiting[0].is_finished());
}

#[tokio::test(start_paused = true)]
async fn slow_uploads_leave_connections_for_others() {
    let extra = Extra { proxy: "max_connections: 4", credentials: &["alice", "bob"], ..Extra::default() };
    let bench = Bench::with(extra).await;
    let mut uploads = Vec::new();
    for caller in [ALICE, ALICE, ALICE, ALICE, BOB] {
        uploads.push(announce(&bench, caller, 100).await);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let mut refused = Vec::new();
    for (io, _) in &mut uploads {
        refused.push(early(io).await.contains("too_many_connections"));
    }
    assert_eq!(refused, [false, false, true, true, false]);
}

#[tokio::test]
async fn large_body_is_repaired_edited_and_sent_intact() {
    let base = upstream(Router::new().route("/chat/completions", post(|body: Bytes| async { body }))).await;
    let bench = Bench::with(Extra { upstream: Some(&base), deployment: "upstream_model: x", ..Extra::default() }).await;
    for bytes in [20_000, 300_000] {
        let mut body = padded(bytes);
        (body["stream"], body["messages"][0]["content"]) = (json!(true), json!("HALF"));
        let text = format!("\u{feff}{}", body.to_string().replace("HALF", r"\ud83d"));
        let chunks: Vec<_> = text.as_bytes().chunks(7_000).map(|chunk| std::io::Result::Ok(chunk.to_vec())).collect();
        let chunked = request("POST", "/v1/chat/completions", &[], Body::from_stream(tokio_stream::iter(chunks)));
        let echoed = TestResponse::of(bench.send(chunked).await).await.json();
        (body["model"], body["messages"][0]["content"]) = (json!("x"), json!("\u{fffd}"));
        body["stream_options"] = json!({"include_usage": true});
        assert!(echoed == body, "{bytes}");
    }
}
