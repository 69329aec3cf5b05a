//! Connection timeouts and limits for callers that are slow, idle, too numerous, or not reading.
//!
//! Connections are in-memory pipes. The clock is paused, and jumps to the next timer whenever all tasks are idle.

use super::*;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::routing::post;
use http_body_util::Full;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::server::downstream::connection::ListenerConfig;
use crate::server::downstream::connection::serve_http;
use crate::server::downstream::listener;

/// Buffer size of a pipe in each direction.
const PIPE: usize = 64 << 10;

impl Bench {
    /// Opens a connection. Sending `true` on the returned channel shuts it down.
    pub(super) fn connect(&self, pipe: usize) -> (DuplexStream, watch::Sender<bool>) {
        let (ours, theirs) = tokio::io::duplex(pipe);
        let (stop, stopped) = watch::channel(false);
        let from = ([127, 0, 0, 1], 1).into();
        tokio::spawn(serve_http(theirs, from, self.router.clone().into(), Arc::new(self.listener_config()), stopped));
        (ours, stop)
    }

    /// Returns the listener settings of this proxy.
    fn listener_config(&self) -> ListenerConfig {
        ListenerConfig::new(None, self.bounds, self.telemetry.clone())
    }

    /// Sends raw bytes on a new connection and returns everything received until it closes.
    pub(super) async fn raw(&self, sent: impl AsRef<[u8]>) -> String {
        let (mut io, _stop) = self.connect(PIPE);
        // The write may fail if the request is rejected early.
        let _ = io.write_all(sent.as_ref()).await;
        rest(&mut io).await
    }
}

pub(super) async fn rest(io: &mut DuplexStream) -> String {
    let mut received = Vec::new();
    io.read_to_end(&mut received).await.unwrap();
    String::from_utf8(received).unwrap()
}

/// Reads one response: its headers, then as many bytes as its `content-length`.
async fn read_response(io: &mut DuplexStream) -> String {
    let mut received = Vec::new();
    loop {
        received.push(io.read_u8().await.unwrap());
        if received.ends_with(b"\r\n\r\n") {
            break;
        }
    }
    let head = String::from_utf8(received).unwrap();
    let length = head.split("content-length: ").nth(1).and_then(|rest| rest.split("\r\n").next());
    let mut body = vec![0; length.unwrap().parse().unwrap()];
    io.read_exact(&mut body).await.unwrap();
    head + std::str::from_utf8(&body).unwrap()
}

const MODELS: &str = "GET /v1/models HTTP/1.1\r\nhost: x\r\n\r\n";

fn seconds(from: Instant) -> u64 {
    from.elapsed().as_secs()
}

#[tokio::test(start_paused = true)]
async fn half_closed_connection_still_gets_a_ready_response() {
    let bench = Bench::new().await;
    let (mut io, _stop) = bench.connect(PIPE);
    io.write_all(MODELS.as_bytes()).await.unwrap();
    io.shutdown().await.unwrap();
    let received = rest(&mut io).await;
    assert!(received.starts_with("HTTP/1.1 200") && received.ends_with('}'), "{received}");
}

#[tokio::test(start_paused = true)]
async fn chunks_are_flushed_before_a_body_error() {
    let bench = Bench::new().await;
    let broken = async || Body::from_stream(tokio_stream::iter([Ok("piece"), Err("broken")]));
    let ((mut io, theirs), (_stop, stopped)) = (tokio::io::duplex(PIPE), watch::channel(false));
    let endpoints = axum::Router::new().fallback(broken).into();
    tokio::spawn(serve_http(theirs, ([127, 0, 0, 1], 1).into(), endpoints, Arc::new(bench.listener_config()), stopped));
    io.write_all(MODELS.as_bytes()).await.unwrap();
    let received = rest(&mut io).await;
    assert!(received.ends_with("\r\npiece\r\n"), "{received}");
}

#[tokio::test(start_paused = true)]
async fn connection_that_sends_nothing_times_out() {
    let bench = Bench::new().await;
    let (mut io, _stop) = bench.connect(PIPE);
    let begun = Instant::now();
    assert_eq!(rest(&mut io).await, "");
    assert_eq!(seconds(begun), 10);
}

#[tokio::test(start_paused = true)]
async fn incomplete_http2_preface_hits_the_header_timeout() {
    let whole = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let bench = Bench::new().await;
    for sent in [&whole[..3], &whole[..24], &whole[..32]] {
        let (mut io, _stop) = bench.connect(PIPE);
        let begun = Instant::now();
        io.write_all(sent).await.unwrap();
        io.read_to_end(&mut Vec::new()).await.unwrap();
        assert!((10..13).contains(&seconds(begun)), "{} bytes: {} s", sent.len(), seconds(begun));
    }
}

#[tokio::test(start_paused = true)]
async fn slow_headers_get_a_408() {
    let bench = Bench::with(Extra { proxy: "timeouts: { header: 3s }", ..Extra::default() }).await;
    for first in ["", MODELS] {
        let (mut io, _stop) = bench.connect(PIPE);
        io.write_all(first.as_bytes()).await.unwrap();
        if !first.is_empty() {
            read_response(&mut io).await;
            // The header timeout does not apply between requests.
            tokio::time::sleep(Duration::from_secs(60)).await;
        }
        let begun = Instant::now();
        for byte in MODELS.as_bytes() {
            // Sending one byte per second does not extend the timeout.
            if io.write_u8(*byte).await.is_err() {
                break;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        let response = rest(&mut io).await;
        assert!(
            response.starts_with("HTTP/1.1 408 ") && response.contains(r#""code":"request_timeout""#),
            "{response}"
        );
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        assert!(head.contains(&format!("content-length: {}", body.len())), "{response}");
        serde_json::from_str::<Value>(body).unwrap();
        assert!(seconds(begun) <= 7, "{}", seconds(begun));
    }
}

#[tokio::test(start_paused = true)]
async fn idle_connection_stays_open_until_the_idle_timeout() {
    let bench = Bench::new().await;
    let (mut io, _stop) = bench.connect(PIPE);
    for _ in 0..3 {
        io.write_all(MODELS.as_bytes()).await.unwrap();
        assert!(read_response(&mut io).await.starts_with("HTTP/1.1 200"));
        tokio::time::sleep(Duration::from_secs(74)).await;
    }
    let begun = Instant::now();
    assert_eq!(rest(&mut io).await, "");
    assert_eq!(seconds(begun), 1);
}

#[tokio::test(start_paused = true)]
async fn slow_body_gets_a_408_in_the_apis_format() {
    for (path, pause, within) in [
        ("/v1/chat/completions", 100_000, 30..=31),
        ("/v1/messages", 100_000, 30..=31),
        ("/v1/anything", 100_000, 30..=31),
        ("/v1/chat/completions", 20, 300..=320),
    ] {
        let bench = Bench::new().await;
        let (io, _stop) = bench.connect(PIPE);
        let (mut reading, mut writing) = tokio::io::split(io);
        let head = format!("POST {path} HTTP/1.1\r\nhost: x\r\ncontent-length: 1000\r\n\r\n{{");
        writing.write_all(head.as_bytes()).await.unwrap();
        let sending = tokio::spawn(async move {
            loop {
                tokio::time::sleep(Duration::from_secs(pause)).await;
                if writing.write_all(b" ").await.is_err() {
                    return;
                }
            }
        });
        let begun = Instant::now();
        let mut response = Vec::new();
        reading.read_to_end(&mut response).await.unwrap();
        let response = String::from_utf8(response).unwrap();
        sending.abort();
        assert!(within.contains(&seconds(begun)), "{path}: {}", seconds(begun));
        assert!(response.starts_with("HTTP/1.1 408 "), "{response}");
        let error: Value = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
        match path {
            "/v1/messages" => assert_eq!(error["error"]["type"], "invalid_request_error"),
            _ => assert_eq!(error["error"]["code"], "request_timeout"),
        }
        assert_eq!((bench.tokens(), bench.requests()), (0, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn caller_that_stops_reading_is_disconnected() {
    let bench = Bench::new().await;
    // The pipe is smaller than the response.
    let (mut io, _stop) = bench.connect(64);
    let begun = Instant::now();
    io.write_all(MODELS.as_bytes()).await.unwrap();
    while io.write_u8(b'x').await.is_ok() {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert!((120..=130).contains(&seconds(begun)), "{}", seconds(begun));
    assert_eq!(rest(&mut io).await.len(), 64);
}

#[tokio::test(start_paused = true)]
async fn caller_that_reads_slowly_stays_connected() {
    let bench = Bench::new().await;
    let (mut io, _stop) = bench.connect(64);
    io.write_all(MODELS.as_bytes()).await.unwrap();
    let mut received = Vec::new();
    while !received.ends_with(b"\"list\"}") {
        tokio::time::sleep(Duration::from_secs(100)).await;
        let mut some = [0; 32];
        let read = io.read(&mut some).await.unwrap();
        assert_ne!(read, 0, "closed after {}", String::from_utf8_lossy(&received));
        received.extend_from_slice(&some[..read]);
    }
}

#[tokio::test(start_paused = true)]
async fn idle_http2_connection_is_closed_gracefully() {
    let bench = Bench::new().await;
    let (io, _stop) = bench.connect(PIPE);
    let (mut send, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(io)).await.unwrap();
    let connection = tokio::spawn(connection);
    for _ in 0..2 {
        tokio::time::sleep(Duration::from_secs(70)).await;
        let asked = Request::get("http://x/v1/models").body(Full::<Bytes>::default()).unwrap();
        assert_eq!(send.send_request(asked).await.unwrap().status(), StatusCode::OK);
    }
    let begun = Instant::now();
    // The connection must end with a GOAWAY. An abrupt close would be an error here.
    connection.await.unwrap().unwrap();
    assert!((75..=85).contains(&seconds(begun)), "{}", seconds(begun));
}

#[tokio::test]
async fn connection_over_the_limit_is_rejected_until_another_closes() {
    let bench = Bench::with(Extra { proxy: "max_connections: 1", ..Extra::default() }).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap();
    let (stop, stopped) = watch::channel(false);
    let serving = tokio::spawn(listener::serve(listener, bench.router.clone(), bench.listener_config(), stopped));
    let mut first = TcpStream::connect(at).await.unwrap();
    first.write_all(MODELS.as_bytes()).await.unwrap();
    first.read_u8().await.unwrap();
    let mut response = String::new();
    TcpStream::connect(at).await.unwrap().read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 503 ") && response.contains("retry-after: 1"), "{response}");
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    assert!(head.contains(&format!("content-length: {}", body.len())), "{response}");
    assert_eq!(serde_json::from_str::<Value>(body).unwrap()["error"]["code"], "too_many_connections");
    let refused = r#"quotum_callers_turned_away_total{reason="connections"} 1"#;
    assert!(bench.metrics().await.contains(refused));
    first.shutdown().await.unwrap();
    first.read_to_end(&mut Vec::new()).await.unwrap();
    // The connection counts until its task has finished, so retry until then.
    loop {
        let mut next = TcpStream::connect(at).await.unwrap();
        let _ = next.write_all(MODELS.as_bytes()).await;
        let mut received = [0; 12];
        if next.read_exact(&mut received).await.is_ok() && received == *b"HTTP/1.1 200" {
            break;
        }
    }
    stop.send_replace(true);
    serving.await.unwrap().unwrap();
}

#[tokio::test]
async fn unread_response_applies_backpressure_to_the_upstream() {
    const PIECE: usize = 64 << 10;
    const PIECES: usize = 1_024;
    static MADE: AtomicUsize = AtomicUsize::new(0);
    let endless = || async {
        let piece = format!("data: {}\n\n", "x".repeat(PIECE - 8));
        let pieces = (0..PIECES).map(move |_| {
            MADE.fetch_add(1, Ordering::Relaxed);
            Ok::<_, std::io::Error>(piece.clone())
        });
        ([("content-type", "text/event-stream")], Body::from_stream(tokio_stream::iter(pieces)))
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let upstream = format!("http://{}/v1", listener.local_addr().unwrap());
    let router = Router::new().route("/v1/chat/completions", post(endless));
    tokio::spawn(async move { axum::serve(listener, router).await });
    let bench = Bench::with(Extra { upstream: Some(&upstream), ..Extra::default() }).await;
    let (mut io, _stop) = bench.connect(PIPE);
    let body = streaming().to_string();
    let length = body.len();
    let sent = format!(
        "POST /v1/chat/completions HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
    );
    io.write_all(sent.as_bytes()).await.unwrap();
    let mut received = 1;
    io.read_u8().await.unwrap();
    // From here on the clock advances only when all tasks are idle.
    tokio::time::pause();
    for _ in 0..1_000 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let made = MADE.load(Ordering::Relaxed) * PIECE;
    // Only enough to fill two sockets' buffers and the proxy's own is fetched, not all 64 MiB.
    assert!(made < 20 << 20, "{made} bytes were fetched although the caller read only one");
    let mut some = vec![0; 1 << 20];
    loop {
        match io.read(&mut some).await.unwrap() {
            0 => break,
            read => received += read,
        }
    }
    assert!(received > PIECE * PIECES, "{received}");
}

#[tokio::test]
async fn bodies_over_the_memory_budget_are_rejected_until_it_frees_up() {
    let bench = Bench::with(Extra { proxy: "max_body: 1KiB, max_bodies: 1500B", ..Extra::default() }).await;
    // This incomplete body occupies the budget while the proxy waits for the rest.
    let (mut first, _stop) = bench.connect(PIPE);
    let begun = "x".repeat(900);
    let head = format!("POST /v1/messages HTTP/1.1\r\nhost: x\r\ncontent-length: 1000\r\n\r\n{begun}");
    first.write_all(head.as_bytes()).await.unwrap();
    let mut body = hello();
    body["user"] = json!("y".repeat(700));
    // The pipe is in memory and the runtime has one thread, so yielding lets the proxy read everything sent.
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    let refused = bench.chat(body.clone(), &[]).await;
    assert_eq!((refused.status, refused.header("retry-after")), (StatusCode::SERVICE_UNAVAILABLE, Some("1")));
    assert_eq!(refused.error()["code"], "too_many_bodies");
    drop(first);
    while bench.chat(body.clone(), &[("x-stub-fault", "low-usage")]).await.status != StatusCode::OK {
        tokio::task::yield_now().await;
    }
    assert_eq!(bench.tokens(), 2);
}
