//! Which connections to an upstream are used again, and which are closed.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::super::pool::{Coming, KEEP_IDLE, Outgoing};
use super::super::reason::Failure;
use super::*;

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

    fn send(&self, address: &str) -> JoinHandle<Result<Response<Coming>, Failure>> {
        let request = Request::post(address).body(Outgoing::new("{}".into(), Arc::default())).unwrap();
        let client = self.client.clone();
        tokio::spawn(async move { client.send(Box::new(request)).await })
    }

    /// Sends a request that must open a connection, and answers it there.
    async fn anew(&mut self, answer: &str) -> (DuplexStream, Coming) {
        let sent = self.send("http://a/v1");
        let mut upstream = soon(self.accepted.recv()).await.unwrap();
        reply(&mut upstream, answer).await;
        (upstream, soon(sent).await.unwrap().unwrap().into_body())
    }
}

/// Fails where a test would wait for ever. The clock is paused, so that takes no time.
async fn soon<F: Future>(future: F) -> F::Output {
    tokio::time::timeout(Duration::from_secs(3_600), future).await.unwrap()
}

/// Reads a request, answers it, and returns its text.
async fn reply(upstream: &mut DuplexStream, answer: &str) -> String {
    let mut request = String::new();
    while !request.ends_with("{}") {
        request.push(soon(upstream.read_u8()).await.unwrap().into());
    }
    upstream.write_all(answer.as_bytes()).await.unwrap();
    request
}

async fn text(body: Coming) -> Bytes {
    soon(body.collect()).await.unwrap().to_bytes()
}

#[tokio::test(start_paused = true)]
async fn a_connection_whose_answer_has_come_whole_takes_the_next_request() {
    let many = format!("{BEGUN}{}0\r\n\r\n", "1\r\nx\r\n".repeat(1_000));
    let empty = "HTTP/1.1 204 No Content\r\n\r\n";
    for (answer, read) in [(WHOLE, Some(2)), (WHOLE, None), (&many, Some(1_002)), (empty, None)] {
        let mut ends = Ends::new();
        let (mut upstream, body) = ends.anew(answer).await;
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
async fn a_caller_that_hangs_up_closes_the_connection_at_once() {
    let mut ends = Ends::new();
    let begun = Instant::now();
    let (mut upstream, mut body) = ends.anew(BEGUN).await;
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
async fn what_an_upstream_does_to_an_idle_connection_reaches_no_request() {
    for words in [None, Some("HTTP/1.1 408 Request Timeout\r\ncontent-length: 0\r\n\r\n")] {
        let mut ends = Ends::new();
        let (mut upstream, body) = ends.anew(WHOLE).await;
        text(body).await;
        match words {
            Some(words) => upstream.write_all(words.as_bytes()).await.unwrap(),
            None => upstream.shutdown().await.unwrap(),
        }
        assert_eq!(text(ends.anew(WHOLE).await.1).await, "hi");
        assert!(soon(upstream.read_u8()).await.is_err(), "nothing was written there");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_was_written_is_not_sent_again() {
    let mut ends = Ends::new();
    let (mut upstream, body) = ends.anew(WHOLE).await;
    text(body).await;
    let sent = ends.send("http://a/v1");
    reply(&mut upstream, "").await;
    drop(upstream);
    assert!(matches!(soon(sent).await.unwrap(), Err(Failure::Broken(_))));
    assert!(ends.accepted.is_empty());
}

#[tokio::test(start_paused = true)]
async fn idle_connections_are_dropped_when_they_are_old_or_closed() {
    let mut ends = Ends::new();
    for (closes, after) in [(false, KEEP_IDLE), (true, Duration::from_secs(1))] {
        let (mut upstream, body) = ends.anew(WHOLE).await;
        text(body).await;
        let idle = Instant::now();
        if closes {
            upstream.shutdown().await.unwrap();
        }
        assert!(soon(upstream.read_u8()).await.is_err());
        assert_eq!(idle.elapsed().as_secs(), after.as_secs());
    }
}

#[tokio::test(start_paused = true)]
async fn each_host_has_its_own_connections_and_is_named_in_the_request() {
    let mut ends = Ends::new();
    let mut open = Vec::new();
    for (authority, host) in [("a:80", "a"), ("a:81", "a:81"), ("[::1]:81", "[::1]:81")] {
        let sent = ends.send(&format!("http://{authority}/v1?x=1"));
        let mut upstream = soon(ends.accepted.recv()).await.unwrap();
        let request = reply(&mut upstream, WHOLE).await;
        assert!(request.starts_with(&format!("POST /v1?x=1 HTTP/1.1\r\nhost: {host}\r\n")), "{request}");
        text(sent.await.unwrap().unwrap().into_body()).await;
        open.push(upstream);
    }
}
