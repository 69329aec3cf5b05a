//! The client on HTTP/1: request framing, and which connections are reused or closed.

use std::time::Duration;

use http_body::Body as HttpBody;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::*;
use crate::server::upstream::client::{MAX_AGE, ResponseBody};
use crate::server::upstream::error::Failure;

const WHOLE: &str = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi";
const BEGUN: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nhi\r\n";

/// A client, and the upstream's end of each connection that it makes.
struct Ends {
    client: Client,
    accepted: UnboundedReceiver<DuplexStream>,
}

impl Ends {
    fn new() -> Self {
        let (accept, accepted) = unbounded_channel();
        let client = Client::over(tower::service_fn(move |_| {
            let (ours, theirs) = tokio::io::duplex(1 << 16);
            std::future::ready(accept.send(theirs).map(|()| TokioIo::new(ours)))
        }));
        Self { client, accepted }
    }

    fn send(&self, address: &str) -> JoinHandle<Result<Response<ResponseBody>, Failure>> {
        self.ask(Request::post(address).body("{}".into()).unwrap())
    }

    fn ask(&self, request: Request<Bytes>) -> JoinHandle<Result<Response<ResponseBody>, Failure>> {
        let client = self.client.clone();
        tokio::spawn(async move { client.send(request).await })
    }

    /// Sends a request that must open a new connection, and writes this response on it.
    async fn send_on_new_connection(&mut self, answer: &str) -> (DuplexStream, ResponseBody) {
        let sent = self.send("http://a/v1");
        let mut upstream = soon(self.accepted.recv()).await.unwrap();
        reply(&mut upstream, answer).await;
        (upstream, soon(sent).await.unwrap().unwrap().into_body())
    }
}

/// Awaits a future, and panics instead of hanging forever. The clock is paused, so the timeout takes no real time.
pub(super) async fn soon<F: Future>(future: F) -> F::Output {
    tokio::time::timeout(Duration::from_secs(3_600), future).await.unwrap()
}

/// Reads a request, writes the response, and returns the request's text.
async fn reply(upstream: &mut DuplexStream, answer: &str) -> String {
    let mut request = String::new();
    while !request.ends_with("{}") {
        request.push(soon(upstream.read_u8()).await.unwrap().into());
    }
    upstream.write_all(answer.as_bytes()).await.unwrap();
    request
}

async fn text(body: ResponseBody) -> Bytes {
    soon(body.collect()).await.unwrap().to_bytes()
}

#[tokio::test(start_paused = true)]
async fn connection_is_reused_after_a_complete_response() {
    let many = format!("{BEGUN}{}0\r\n\r\n", "1\r\nx\r\n".repeat(1_000));
    let empty = "HTTP/1.1 204 No Content\r\n\r\n";
    for (answer, read) in [(WHOLE, Some(2)), (WHOLE, None), (&many, Some(1_002)), (empty, None)] {
        let mut ends = Ends::new();
        let (mut upstream, body) = ends.send_on_new_connection(answer).await;
        match read {
            Some(length) => assert_eq!(text(body).await.len(), length),
            None => drop(body),
        }
        let sent = ends.send("http://a/v1");
        reply(&mut upstream, WHOLE).await;
        assert_eq!(text(sent.await.unwrap().unwrap().into_body()).await, "hi");
    }
}

#[tokio::test(start_paused = true)]
async fn caller_disconnect_closes_the_connection_immediately() {
    let mut ends = Ends::new();
    let begun = Instant::now();
    let (mut upstream, mut body) = ends.send_on_new_connection(BEGUN).await;
    body.frame().await.unwrap().unwrap();
    drop(body);
    assert!(soon(upstream.read_u8()).await.is_err());

    let sent = ends.send("http://a/v1");
    let mut upstream = soon(ends.accepted.recv()).await.unwrap();
    reply(&mut upstream, "").await;
    sent.abort();
    assert!(soon(upstream.read_u8()).await.is_err());
    assert_eq!(begun.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn idle_connection_closed_or_written_to_by_the_upstream_is_not_reused() {
    for words in [None, Some("HTTP/1.1 408 Request Timeout\r\ncontent-length: 0\r\n\r\n")] {
        let mut ends = Ends::new();
        let (mut upstream, body) = ends.send_on_new_connection(WHOLE).await;
        text(body).await;
        match words {
            Some(words) => upstream.write_all(words.as_bytes()).await.unwrap(),
            None => upstream.shutdown().await.unwrap(),
        }
        assert_eq!(text(ends.send_on_new_connection(WHOLE).await.1).await, "hi");
        assert!(soon(upstream.read_u8()).await.is_err(), "no request was written to the old connection");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_was_written_is_not_sent_again() {
    let mut ends = Ends::new();
    let (mut upstream, body) = ends.send_on_new_connection(WHOLE).await;
    text(body).await;
    let sent = ends.send("http://a/v1");
    reply(&mut upstream, "").await;
    drop(upstream);
    assert!(matches!(soon(sent).await.unwrap(), Err(Failure::Broken(_))));
    assert!(ends.accepted.is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_idle_connection_is_closed_before_the_server_would_close_it() {
    for (header, seconds) in [
        ("", 4),
        ("keep-alive: timeout=3\r\n", 2),
        ("Keep-Alive: max=100, Timeout = 30\r\n", 29),
        ("keep-alive: timeout=4294967295\r\n", MAX_AGE.as_secs()),
        ("keep-alive: timeout=soon\r\n", 4),
    ] {
        let mut ends = Ends::new();
        let (mut upstream, body) =
            ends.send_on_new_connection(&WHOLE.replacen("content", &format!("{header}content"), 1)).await;
        text(body).await;
        let idle = Instant::now();
        assert!(soon(upstream.read_u8()).await.is_err());
        assert_eq!(idle.elapsed().as_secs(), seconds, "{header}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_avoids_a_connection_that_the_server_is_about_to_close() {
    let mut ends = Ends::new();
    let (_open, body) =
        ends.send_on_new_connection("HTTP/1.1 200 OK\r\nkeep-alive: timeout=1\r\ncontent-length: 0\r\n\r\n").await;
    text(body).await;
    tokio::time::sleep(Duration::from_millis(900)).await;
    assert_eq!(text(ends.send_on_new_connection(WHOLE).await.1).await, "hi");
}

#[tokio::test(start_paused = true)]
async fn a_busy_connection_is_replaced_at_its_maximum_age() {
    let mut ends = Ends::new();
    let (mut upstream, body) = ends.send_on_new_connection(WHOLE).await;
    text(body).await;
    for _ in 1..MAX_AGE.as_secs() {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let sent = ends.send("http://a/v1");
        reply(&mut upstream, WHOLE).await;
        text(sent.await.unwrap().unwrap().into_body()).await;
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(text(ends.send_on_new_connection(WHOLE).await.1).await, "hi");
}

#[tokio::test(start_paused = true)]
async fn an_unused_slot_serves_the_next_request() {
    let mut ends = Ends::new();
    drop(ends.client.connect(&"http://a/v1".parse().unwrap()).await.unwrap());
    let mut upstream = ends.accepted.recv().await.unwrap();
    let sent = ends.send("http://a/v1");
    reply(&mut upstream, WHOLE).await;
    assert_eq!(text(sent.await.unwrap().unwrap().into_body()).await, "hi");
}

#[tokio::test(start_paused = true)]
async fn a_request_whose_connection_closed_before_the_write_is_reported_as_unwritten() {
    let mut ends = Ends::new();
    let slot = ends.client.connect(&"http://a/v1".parse().unwrap()).await.unwrap();
    drop(ends.accepted.recv().await);
    let written = std::sync::atomic::AtomicBool::default();
    let sent = soon(slot.send(Request::post("http://a/v1").body(vec![bytes("{}")].into()).unwrap(), &written)).await;
    assert_eq!((sent.err(), written.into_inner()), (Some(Failure::Unprocessed), false));
}

#[tokio::test(start_paused = true)]
async fn whitespace_after_a_header_name_is_accepted() {
    let (_open, body) = Ends::new().send_on_new_connection("HTTP/1.1 200 OK\r\ncontent-length : 2\r\n\r\nhi").await;
    assert_eq!(text(body).await, "hi");
}

#[tokio::test(start_paused = true)]
async fn each_host_has_its_own_connections_and_is_named_in_the_request() {
    let mut ends = Ends::new();
    let mut open = Vec::new();
    for (authority, host) in [("a:80", "a"), ("a:81", "a:81"), ("[::1]:81", "[::1]:81")] {
        let sent = ends.send(&format!("http://{authority}/v1?x=1"));
        let mut upstream = soon(ends.accepted.recv()).await.unwrap();
        let request = reply(&mut upstream, WHOLE).await;
        assert!(request.starts_with("POST /v1?x=1 HTTP/1.1\r\n"), "{request}");
        assert!(request.contains(&format!("\r\nhost: {host}\r\n")), "{request}");
        text(sent.await.unwrap().unwrap().into_body()).await;
        open.push(upstream);
    }
}

/// A response as the client parsed it: the status, the body, and whether the body was complete.
type ParsedResponse = Option<(u16, String, bool)>;

async fn parse_response<B: HttpBody<Data = Bytes> + Unpin>(answer: Option<Response<B>>) -> ParsedResponse {
    let (head, mut body) = answer?.into_parts();
    let mut text = String::new();
    loop {
        match soon(body.frame()).await {
            Some(Ok(frame)) => text.push_str(&String::from_utf8_lossy(&frame.into_data().unwrap_or_default())),
            end => return Some((head.status.as_u16(), text, end.is_none())),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn connection_is_closed_if_response_framing_is_ambiguous() {
    for answer in [
        "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhiHTTP/1.1 200 OK\r\n",
        "HTTP/1.1 200 OK\r\nconnection: x, Close\r\ncontent-length: 2\r\n\r\nhi",
        "HTTP/1.0 200 OK\r\ncontent-length: 2\r\n\r\nhi",
        "HTTP/1.1 200 OK\r\ncontent-length: 99\r\ntransfer-encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\nmore",
        "HTTP/1.1 101 Switching Protocols\r\n\r\n",
    ] {
        let (mut ends, begun) = (Ends::new(), Instant::now());
        let (mut upstream, body) = ends.send_on_new_connection(answer).await;
        text(body).await;
        assert!(soon(upstream.read_u8()).await.is_err() && begun.elapsed().is_zero(), "{answer}");
    }
}

#[tokio::test(start_paused = true)]
async fn surplus_bytes_close_an_idle_connection_and_reach_no_other_request() {
    let both = "HTTP/1.1 200 OK\r\ncontent-length: 99\r\ntransfer-encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n";
    for (answer, pause_ms) in [(WHOLE, None), (WHOLE, Some(1)), (both, None), (both, Some(1))] {
        let mut ends = Ends::new();
        let (mut upstream, body) = ends.send_on_new_connection(answer).await;
        text(body).await;
        let reused = ends.send("http://a/v1");
        reply(&mut upstream, answer).await;
        text(soon(reused).await.unwrap().unwrap().into_body()).await;

        upstream.write_all(WHOLE.replace("hi", "no").as_bytes()).await.unwrap();
        if let Some(ms) = pause_ms {
            tokio::time::sleep(Duration::from_millis(ms)).await;
        }
        let (_open, body) = ends.send_on_new_connection(WHOLE).await;
        assert_eq!(text(body).await, "hi");
        assert!(soon(upstream.read_u8()).await.is_err(), "{answer}");
    }
}

#[tokio::test(start_paused = true)]
async fn upstream_may_respond_before_reading_a_large_request() {
    let large = || Request::post("http://a/v1").body(format!("{}{{}}", " ".repeat(200_000)).into()).unwrap();
    for closes in [false, true] {
        let (mut ends, begun) = (Ends::new(), Instant::now());
        let sent = ends.ask(large());
        let mut upstream = soon(ends.accepted.recv()).await.unwrap();
        upstream.write_all(b"HTTP/1.1 413 Too Large\r\ncontent-length: 2\r\n\r\nno").await.unwrap();
        let open = (!closes).then_some(upstream);
        assert_eq!(parse_response(soon(sent).await.unwrap().ok()).await, Some((413, "no".into(), true)));
        if let Some(mut upstream) = open {
            assert!(soon(upstream.read_to_end(&mut Vec::new())).await.unwrap() < 200_000 && begun.elapsed().is_zero());
        }
    }
    // While the response is unfinished, the upload continues.
    let mut ends = Ends::new();
    let sent = ends.ask(large());
    let mut upstream = soon(ends.accepted.recv()).await.unwrap();
    upstream.write_all(BEGUN.as_bytes()).await.unwrap();
    let response = tokio::spawn(parse_response(soon(sent).await.unwrap().ok()));
    assert!(reply(&mut upstream, "0\r\n\r\n").await.contains("content-length: 200002\r\n"));
    assert_eq!(response.await.unwrap(), Some((200, "hi".into(), true)));
}

#[tokio::test(start_paused = true)]
async fn endless_headers_or_chunk_lines_are_rejected() {
    let (line, chunked) = ("x".repeat(500_000), "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n");
    let broken = Some((200, String::new(), false));
    let many = format!("HTTP/1.1 200 OK\r\n{}", "a: b\r\n".repeat(101));
    for (begun, expected) in [
        (many, None),
        ("HTTP/1.1 200 OK\r\na: ".into(), None),
        (format!("{chunked}1;"), broken.clone()),
        (format!("{chunked}0\r\n"), broken),
    ] {
        let mut ends = Ends::new();
        let sent = ends.send("http://a/v1");
        let response = tokio::spawn(async { parse_response(sent.await.unwrap().ok()).await });
        let mut upstream = soon(ends.accepted.recv()).await.unwrap();
        reply(&mut upstream, &begun).await;
        assert!(upstream.write_all(line.as_bytes()).await.is_err());
        assert_eq!(response.await.unwrap(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn request_has_only_the_correct_content_length() {
    for (method, body, end) in
        [("GET", "", "\r\n"), ("POST", "", "content-length: 0\r\n\r\n"), ("DELETE", "x", "content-length: 1\r\n\r\nx")]
    {
        let mut ends = Ends::new();
        let request = Request::builder().method(method).uri("http://a/v1").header("host", "b");
        let request = request.header("content-length", "9").header("transfer-encoding", "chunked");
        let sent = ends.ask(request.body(body.into()).unwrap());
        let (mut upstream, mut text) = (soon(ends.accepted.recv()).await.unwrap(), String::new());
        upstream.shutdown().await.unwrap();
        soon(upstream.read_to_string(&mut text)).await.unwrap();
        assert_eq!(text, format!("{method} /v1 HTTP/1.1\r\nhost: b\r\n{end}"));
        assert!(matches!(sent.await.unwrap(), Err(Failure::Broken(_))));
    }
}

const STREAM: &str = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ncontent-length: 2\r\n\r\nhi";

#[tokio::test(start_paused = true)]
async fn connections_are_reused_after_streams_once_one_has_stayed_open() {
    let mut ends = Ends::new();
    let (_first, body) = ends.send_on_new_connection(STREAM).await;
    text(body).await;
    let (mut second, body) = ends.send_on_new_connection(STREAM).await;
    text(body).await;
    tokio::time::advance(Duration::from_millis(100)).await;
    for _ in 0..3 {
        let sent = ends.send("http://a/v1");
        reply(&mut second, STREAM).await;
        assert_eq!(text(sent.await.unwrap().unwrap().into_body()).await, "hi");
    }
}

#[tokio::test(start_paused = true)]
async fn connection_to_llama_cpp_ends_with_its_stream() {
    let mut ends = Ends::new();
    let (mut upstream, body) =
        ends.send_on_new_connection(&STREAM.replacen("content", "server: llama.cpp\r\ncontent", 1)).await;
    text(body).await;
    let idle = Instant::now();
    assert!(soon(upstream.read_u8()).await.is_err());
    assert_eq!(idle.elapsed(), Duration::ZERO);
}
