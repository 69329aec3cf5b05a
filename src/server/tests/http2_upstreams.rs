//! The client on HTTP/2: stream limits, flow control, and which connections are reused or closed.

use std::future::poll_fn;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::http1_upstreams::soon;
use super::*;
use crate::server::upstream::client::{MAX_AGE, ResponseBody};
use crate::server::upstream::error::Failure;

/// How long it takes to open a connection.
const CONNECT: Duration = Duration::from_millis(100);

type Sent = JoinHandle<Result<Response<ResponseBody>, Failure>>;

/// A request that has reached the upstream.
struct Arrival {
    /// The index of the connection that it arrived on.
    connection: usize,
    request: Request<RecvStream>,
    respond: SendResponse<Bytes>,
}

impl Arrival {
    fn start_response(&mut self) -> SendStream<Bytes> {
        self.respond.send_response(Response::new(()), false).unwrap()
    }
}

/// A client and its upstream.
struct Upstream {
    client: Client,
    arrivals: UnboundedReceiver<Arrival>,
    opened: Arc<AtomicUsize>,
    closed: Arc<AtomicUsize>,
}

impl Upstream {
    /// `streams` is the upstream's limit for each connection, if it has one.
    fn new(streams: Option<u32>) -> Self {
        Self::at(Duration::ZERO, streams)
    }

    fn at(round_trip: Duration, streams: Option<u32>) -> Self {
        let (arrived, arrivals) = unbounded_channel();
        let (opened, closed) = (Arc::<AtomicUsize>::default(), Arc::<AtomicUsize>::default());
        let counters = (opened.clone(), closed.clone());
        let client = Client::over_http2(move || {
            let (ours, theirs) = tokio::io::duplex(1 << 16);
            let theirs = if round_trip.is_zero() { theirs } else { delayed(theirs, round_trip / 2) };
            let serving = serve(theirs, streams, counters.0.fetch_add(1, Ordering::Relaxed), arrived.clone());
            let closed = counters.1.clone();
            tokio::spawn(async move {
                serving.await;
                closed.fetch_add(1, Ordering::Relaxed);
            });
            async {
                sleep(CONNECT).await;
                ours
            }
        });
        Self { client, arrivals, opened, closed }
    }

    async fn arrival(&mut self) -> Arrival {
        soon(self.arrivals.recv()).await.unwrap()
    }

    /// Starts a request and its response.
    async fn stream(&mut self) -> (Arrival, SendStream<Bytes>, ResponseBody) {
        let sent = post(&self.client, "{}");
        let mut arrival = self.arrival().await;
        let response = arrival.start_response();
        (arrival, response, soon(sent).await.unwrap().unwrap().into_body())
    }
}

async fn serve(io: DuplexStream, streams: Option<u32>, connection: usize, arrived: UnboundedSender<Arrival>) {
    let mut builder = h2::server::Builder::new();
    if let Some(streams) = streams {
        builder.max_concurrent_streams(streams);
    }
    let Ok(mut server) = builder.handshake(io).await else { return };
    while let Some(Ok((request, respond))) = server.accept().await {
        let _ = arrived.send(Arrival { connection, request, respond });
    }
}

/// Lets all other tasks run until they wait. The clock is paused, so that takes no time.
async fn settle() {
    sleep(Duration::from_millis(1)).await;
}

fn post(client: &Client, body: impl Into<Bytes>) -> Sent {
    let request = Request::post("https://a/v1").header("connection", "keep-alive").body(body.into()).unwrap();
    let client = client.clone();
    tokio::spawn(async move { client.send(request).await })
}

#[tokio::test(start_paused = true)]
async fn a_burst_opens_the_connections_that_it_needs_in_parallel() {
    // A stream limit below the assumed 100 needs a second round of connections.
    for (streams, connections, rounds) in [(Some(100), 20, 1), (Some(10), 200, 2), (Some(128), 20, 1), (None, 20, 1)] {
        let (mut upstream, begun) = (Upstream::new(streams), Instant::now());
        let _sent: Vec<Sent> = (0..2_000).map(|_| post(&upstream.client, "{}")).collect();
        let mut open = Vec::new();
        for _ in 0..2_000 {
            open.push(upstream.arrival().await);
        }
        assert_eq!(begun.elapsed(), CONNECT * rounds, "{streams:?}");
        assert_eq!(upstream.opened.load(Ordering::Relaxed), connections, "{streams:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_ends_in_any_way_frees_its_slot() {
    let mut upstream = Upstream::new(Some(1));
    let (_arrival, mut response, body) = upstream.stream().await;
    response.send_data("hi".into(), true).unwrap();
    assert_eq!(soon(body.collect()).await.unwrap().to_bytes(), "hi");

    let (_arrival, mut response, body) = upstream.stream().await;
    drop(body);
    assert_eq!(soon(poll_fn(|cx| response.poll_reset(cx))).await.unwrap(), Reason::CANCEL);

    // The upstream does not read, so most of this body is still unsent when the caller disconnects.
    let sent = post(&upstream.client, vec![b' '; 1 << 20]);
    let mut arrival = upstream.arrival().await;
    sent.abort();
    assert_eq!(soon(poll_fn(|cx| arrival.respond.poll_reset(cx))).await.unwrap(), Reason::CANCEL);
    drop(arrival);

    let (arrival, ..) = upstream.stream().await;
    assert_eq!((arrival.connection, upstream.opened.load(Ordering::Relaxed)), (0, 1));
}

#[tokio::test(start_paused = true)]
async fn large_bodies_pass_whole_in_both_directions() {
    let mut upstream = Upstream::new(None);
    let large = Bytes::from_iter((0..3_000_000u32).map(|number| (number % 251) as u8));
    let sent = post(&upstream.client, large.clone());
    let mut arrival = upstream.arrival().await;
    assert_eq!(arrival.request.headers()["content-length"], "3000000");
    let (upload, mut received) = (arrival.request.body_mut(), Vec::new());
    while let Some(chunk) = soon(upload.data()).await.map(Result::unwrap) {
        upload.flow_control().release_capacity(chunk.len()).unwrap();
        received.extend(chunk);
    }
    arrival.start_response().send_data(received.into(), true).unwrap();
    let body = soon(sent).await.unwrap().unwrap().into_body();
    assert!(soon(body.collect()).await.unwrap().to_bytes() == large);
}

#[tokio::test(start_paused = true)]
async fn callers_that_do_not_read_stall_no_other_response() {
    let (mut upstream, mut unread) = (Upstream::new(None), Vec::new());
    let large = Bytes::from(vec![b'x'; 200_000]);
    for _ in 0..300 {
        let (arrival, mut response, body) = upstream.stream().await;
        response.send_data(large.clone(), true).unwrap();
        unread.push((arrival, body));
    }
    settle().await;
    let (_arrival, mut response, body) = upstream.stream().await;
    response.send_data(large, true).unwrap();
    assert_eq!(soon(body.collect()).await.unwrap().to_bytes().len(), 200_000);
}

#[tokio::test(start_paused = true)]
async fn a_reset_is_an_error_only_before_the_end_of_the_response() {
    for has_ended in [false, true] {
        let mut upstream = Upstream::new(None);
        let sent = post(&upstream.client, vec![b' '; 1 << 20]);
        let mut arrival = upstream.arrival().await;
        let mut response = arrival.start_response();
        response.send_data("too large".into(), has_ended).unwrap();
        settle().await;
        response.send_reset(Reason::NO_ERROR);
        settle().await;
        let body = soon(sent).await.unwrap().unwrap().into_body();
        let text = soon(body.collect()).await.map(|body| body.to_bytes()).ok();
        assert_eq!(text, has_ended.then(|| bytes("too large")));
    }
}

#[tokio::test(start_paused = true)]
async fn an_old_connection_finishes_its_streams_takes_no_more_and_closes() {
    let mut upstream = Upstream::new(None);
    let (first, mut response, body) = upstream.stream().await;
    sleep(MAX_AGE * 5).await;
    let (second, _response, _body) = upstream.stream().await;
    assert_eq!((first.connection, second.connection, upstream.closed.load(Ordering::Relaxed)), (0, 1, 0));
    response.send_data("hi".into(), true).unwrap();
    assert_eq!(soon(body.collect()).await.unwrap().to_bytes(), "hi");
    settle().await;
    assert_eq!(upstream.closed.load(Ordering::Relaxed), 1);
}

/// Returns a client whose upstream writes these bytes on every connection, and then only reads.
fn scripted(script: &'static [u8]) -> Client {
    Client::over_http2(move || {
        let (ours, mut theirs) = tokio::io::duplex(1 << 16);
        tokio::spawn(async move {
            theirs.write_all(script).await?;
            theirs.read_to_end(&mut Vec::new()).await
        });
        std::future::ready(ours)
    })
}

#[tokio::test(start_paused = true)]
async fn an_upstream_that_allows_no_stream_is_unreachable() {
    const NO_STREAMS: &[u8] = &[0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0];
    for script in [NO_STREAMS, b""] {
        let begun = Instant::now();
        let failure = soon(post(&scripted(script), "{}")).await.unwrap().err();
        assert_eq!(failure, Some(Failure::Unreachable("timeout: could not connect in time".into())));
        assert_eq!(begun.elapsed(), crate::config::Timeouts::default().connect * 2);
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_dies_silently_fails_its_requests() {
    const SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];
    let begun = Instant::now();
    assert!(matches!(post(&scripted(SETTINGS), "{}").await.unwrap(), Err(Failure::Broken(_))));
    assert_eq!(begun.elapsed().as_secs(), 100);
}

const ROUND_TRIP: Duration = Duration::from_millis(100);

/// Returns the far end of a link with this latency.
fn delayed(near: DuplexStream, latency: Duration) -> DuplexStream {
    let (far, end) = tokio::io::duplex(1 << 16);
    let (near, far) = (tokio::io::split(near), tokio::io::split(far));
    for (mut from, mut to) in [(near.0, far.1), (far.0, near.1)] {
        let (sent, mut in_transit) = unbounded_channel();
        tokio::spawn(async move {
            let mut buffer = vec![0; 1 << 16];
            while let Ok(length @ 1..) = from.read(&mut buffer).await {
                _ = sent.send((Instant::now() + latency, buffer[..length].to_vec()));
            }
        });
        tokio::spawn(async move {
            while let Some((at, bytes)) = in_transit.recv().await {
                tokio::time::sleep_until(at).await;
                _ = to.write_all(&bytes).await;
            }
        });
    }
    end
}

#[tokio::test(start_paused = true)]
async fn cancelled_streams_with_frames_in_transit_break_no_other() {
    let mut upstream = Upstream::at(ROUND_TRIP, None);
    let (_arrival, mut response, body) = upstream.stream().await;
    for _ in 0..8 {
        let mut job = Vec::new();
        for _ in 0..240 {
            job.push(upstream.stream().await);
        }
        let mut job = Vec::from_iter(job.into_iter().map(|(arrival, response, _)| (arrival, response)));
        for _ in 0..10 {
            job.iter_mut().for_each(|(_, response)| _ = response.send_data(bytes("word"), false));
            sleep(ROUND_TRIP / 20).await;
        }
        sleep(2 * ROUND_TRIP).await;
    }
    response.send_data(bytes("end"), true).unwrap();
    assert_eq!(soon(body.collect()).await.unwrap().to_bytes(), "end");
}

#[tokio::test(start_paused = true)]
async fn eight_mebibytes_take_few_round_trips() {
    let mut upstream = Upstream::at(ROUND_TRIP, None);
    let ((_arrival, mut response, body), begun) = (upstream.stream().await, Instant::now());
    response.send_data(vec![0; 8 << 20].into(), true).unwrap();
    assert_eq!(soon(body.collect()).await.unwrap().to_bytes().len(), 8 << 20);
    assert!(begun.elapsed() < 8 * ROUND_TRIP, "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_demand_for_http1_resends_on_a_new_connection() {
    let mut upstream = Upstream::new(None);
    let _sent = post(&upstream.client, "{}");
    upstream.arrival().await.respond.send_reset(Reason::HTTP_1_1_REQUIRED);
    assert_eq!(upstream.arrival().await.connection, 1);
}
