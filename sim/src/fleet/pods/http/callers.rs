//! The simulated host of the HTTP clients. It sends requests on command and reports their outcomes.
//!
//! Invariant: exactly one outcome is reported for each request, and there is no timeout that could hide a missing
//! response.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, header};
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use tokio::sync::mpsc;

use super::net::Dial;

/// A request to be sent.
#[derive(Debug)]
pub(super) struct Ask {
    pub(super) number: u64,
    pub(super) to: SocketAddr,
    pub(super) body: String,
    pub(super) headers: Vec<(&'static str, String)>,
    /// Whether to use a new connection instead of a pooled one.
    pub(super) fresh: bool,
    /// The time after which the client hangs up.
    pub(super) hangs_up: Option<Duration>,
}

/// The outcome of a request, as its client sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Heard {
    /// A complete response with this status.
    Whole(u16),
    /// A response with this status whose body was cut off.
    Broken(u16),
    /// The connection failed or closed without a response.
    Nothing,
    /// The client hung up before the response ended.
    HungUp,
}

/// Outcomes that the simulator has not collected yet, with their request numbers.
pub(super) type Told = Rc<RefCell<Vec<(u64, Heard)>>>;

/// Sends every request received on the channel and records its outcome.
pub(super) async fn run(mut asks: mpsc::UnboundedReceiver<Ask>, told: Told) -> turmoil::Result {
    let dial = Dial { within: Duration::from_secs(1), delay: Duration::ZERO, canary: None };
    let client = |idle: usize| {
        let mut builder = Client::builder(TokioExecutor::new());
        builder.pool_timer(TokioTimer::new()).pool_max_idle_per_host(idle);
        // The client never retries, so a request that arrives twice was retried by the pod.
        builder.retry_canceled_requests(false).build::<_, Full<Bytes>>(dial)
    };
    let (keeps, fresh) = (client(64), client(0));
    while let Some(ask) = asks.recv().await {
        let client = if ask.fresh { fresh.clone() } else { keeps.clone() };
        let told = Rc::clone(&told);
        tokio::task::spawn_local(async move {
            let (number, hangs_up) = (ask.number, ask.hangs_up);
            let asking = asked(client, ask);
            let heard = match hangs_up {
                Some(after) => tokio::time::timeout(after, asking).await.unwrap_or(Heard::HungUp),
                None => asking.await,
            };
            told.borrow_mut().push((number, heard));
        });
    }
    Ok(())
}

async fn asked(client: Client<Dial, Full<Bytes>>, ask: Ask) -> Heard {
    let uri = format!("http://{}/v1/chat/completions", ask.to);
    let mut request = Request::builder().method(Method::POST).uri(uri).header(header::CONTENT_TYPE, "application/json");
    for (name, value) in &ask.headers {
        request = request.header(*name, value);
    }
    let request = request.body(Full::new(ask.body.into())).expect("the generated request is valid");
    let Ok(answer) = client.request(request).await else { return Heard::Nothing };
    let status = answer.status().as_u16();
    let mut body = answer.into_body();
    while let Some(frame) = body.frame().await {
        if frame.is_err() {
            return Heard::Broken(status);
        }
    }
    Heard::Whole(status)
}
