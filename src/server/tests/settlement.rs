//! The cases of `tests/settlement/`, run against the proxy and against the tower layer.

use std::io::Write;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::Extension;
use axum::response::IntoResponse;
use hyper_util::rt::TokioExecutor;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::oneshot;

use super::*;
use crate::Quota;
use crate::layer::{AnthropicMessages, LimitLayer, NotSent, OpenAiChat, OpenAiResponses};

struct SettableClock(Arc<AtomicU64>);

impl Clock for SettableClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(self.0.load(Ordering::Relaxed))
    }
}

/// Responds to one request as the case says.
async fn respond(listener: TcpListener, case: Value, mut body: Vec<u8>, arrived: oneshot::Sender<()>) {
    let (mut socket, mut request) = (listener.accept().await.unwrap().0, Vec::new());
    while !request.ends_with(b"}") {
        assert_ne!(socket.read_buf(&mut request).await.unwrap(), 0);
    }
    _ = arrived.send(());
    let accepts_gzip = String::from_utf8_lossy(&request).contains("gzip");
    let encoding = case["encoding"].as_str().filter(|name| *name != "gzip" || accepts_gzip).unwrap_or("identity");
    if encoding == "gzip" {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), Default::default());
        encoder.write_all(&body).unwrap();
        body = encoder.finish().unwrap();
    }
    if let Some(status) = case.get("status") {
        let kind = if case["stream"] == true { "text/event-stream" } else { "application/json" };
        let length = body.len() + usize::from(case.get("end").is_some());
        let head = format!(
            "HTTP/1.1 {status} X\r\ncontent-type: {kind}\r\ncontent-encoding: {encoding}\r\ncontent-length: {length}\r\n\r\n"
        );
        socket.write_all(&[head.as_bytes(), &body].concat()).await.unwrap();
    }
    if case["end"] != "broken" {
        _ = socket.read_buf(&mut request).await;
    }
}

/// Returns a proxy that is built on the layer, and uses the limiter and the metrics of `bench`.
fn layered(bench: &Bench, case: &Value) -> Router {
    let (client, upstream) = (hyper_util::client::legacy::Client::builder(TokioExecutor::new()), bench.stub.clone());
    let forward = move |mut request: Request<Body>| async move {
        *request.uri_mut() = upstream.parse().unwrap();
        match client.build_http().request(request).await {
            Ok(response) => response.into_response(),
            Err(error) if error.is_connect() => (StatusCode::BAD_GATEWAY, Extension(NotSent::new())).into_response(),
            Err(_) => StatusCode::BAD_GATEWAY.into_response(),
        }
    };
    let handle = bench.limiter.handle("a").unwrap();
    let limit = match case["api"].as_str() {
        Some("messages") => LimitLayer::new(AnthropicMessages, handle),
        Some("responses") => LimitLayer::new(OpenAiResponses, handle),
        _ => LimitLayer::new(OpenAiChat, handle),
    };
    Router::new().fallback(forward).layer(limit.in_pod(bench.telemetry.clone(), Arc::default(), Arc::default()))
}

async fn run(case: &Value, body: &str, host: fn(&Bench, &Value) -> Router) {
    let (socket, (arrival, arrived)) = (TcpSocket::new_v4().unwrap(), oneshot::channel());
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let upstream = format!("http://{}", socket.local_addr().unwrap());
    if case["end"] != "refused" {
        tokio::spawn(respond(socket.listen(1).unwrap(), case.clone(), body.into(), arrival));
    }
    let first_limit = case["limits"][0].as_u64().unwrap_or(100_000);
    let limits = json!([{"unit": "tokens", "amount": first_limit, "window": "60s"}, {"unit": "requests", "amount": 9, "window": "60s"}]);
    let config = json!({"deployments": [{"id": "a", "model": "m", "upstream": "STUB/v1", "limits": limits}]});
    let now = Arc::new(AtomicU64::new(FixedClock.now().unix_ms()));
    let bench = Bench::with_clock(upstream, &config.to_string(), Extra::default(), SettableClock(now.clone()));
    let router = host(&bench, case);
    if let Some(limit) = case["limits"][1].as_u64() {
        bench.limiter.reconfigure(Limiter::builder().deployment("a", [Quota::tokens(limit).per_minute()])).unwrap();
        now.fetch_add(if case["in_force"] == true { 120_000 } else { 0 }, Ordering::Relaxed);
    }

    let mut request = if case["stream"] == true { streaming() } else { hello() };
    request["max_tokens"] = case["max_tokens"].as_u64().unwrap_or(100).into();
    if case["api"] == "responses" {
        let max = &request["max_tokens"];
        request =
            json!({"model": "m", "input": "0123456789", "max_output_tokens": max, "stream": case["stream"] == true});
    }
    let mut request = chat(request, &[("accept-encoding", "gzip")]);
    if let Some(api) = case["api"].as_str() {
        *request.uri_mut() = format!("/v1/{api}").parse().unwrap();
    }

    let response = router.oneshot(request);
    match case["end"].as_str() {
        Some("abandoned") if case.get("status").is_none() => tokio::select! {
            _ = response => panic!("the upstream sends nothing"),
            _ = arrived => {}
        },
        Some("abandoned") => drop(response.await.unwrap().into_body().frame().await),
        end => {
            let response = response.await.unwrap();
            assert!(end.is_some() || case["status"] == response.status().as_u16(), "{case}: {response:?}");
            drop(response.into_body().collect().await);
        }
    }
    if let Some(tokens) = case["tokens"].as_u64() {
        assert_eq!((bench.tokens(), bench.requests()), (tokens, u64::from(case["end"] != "refused")), "{case}");
    }
    assert_eq!(bench.metrics().await.contains("quotum_unreported_total{"), case["unreported"] == true, "{case}");
}

async fn run_all(host: fn(&Bench, &Value) -> Router) {
    let table: Value = serde_json::from_str(include_str!("../../../tests/settlement/cases.json")).unwrap();
    for case in table["cases"].as_array().unwrap() {
        run(case, case["body"].as_str().map_or("", |name| table["bodies"][name].as_str().unwrap()), host).await;
    }
}

#[tokio::test]
async fn proxy_charges_as_the_table_says() {
    run_all(|bench, _| bench.router.clone()).await;
}

#[tokio::test]
async fn layer_charges_as_the_table_says() {
    run_all(layered).await;
}
