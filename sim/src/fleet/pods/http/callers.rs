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

use super::net::Connector;

/// A request to be sent.
#[derive(Debug)]
pub(super) struct ClientRequest {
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
pub(super) enum ClientOutcome {
    /// A complete response with this status.
    Complete(u16),
    /// A response with this status whose body was cut off.
    Broken(u16),
    /// The connection failed or closed without a response.
    NoResponse,
    /// The client hung up before the response ended.
    HungUp,
}

/// A pod closes a connection that has sent nothing for 10 s, and a request that is on its way then is lost. Like the
/// providers' SDKs, the client stops using a connection before that.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(9);

/// Outcomes that the simulator has not collected yet, with their request numbers.
pub(super) type Outcomes = Rc<RefCell<Vec<(u64, ClientOutcome)>>>;

/// Sends every request received on the channel and records its outcome.
pub(super) async fn run(mut requests: mpsc::UnboundedReceiver<ClientRequest>, outcomes: Outcomes) -> turmoil::Result {
    let dial = Connector { timeout: Duration::from_secs(1), delay: Duration::ZERO, canary: None };
    let client = |idle: usize| {
        let mut builder = Client::builder(TokioExecutor::new());
        builder.pool_timer(TokioTimer::new()).pool_max_idle_per_host(idle).pool_idle_timeout(POOL_IDLE_TIMEOUT);
        // The client never retries, so a request that arrives twice was retried by the pod.
        builder.retry_canceled_requests(false).build::<_, Full<Bytes>>(dial)
    };
    let (keeps, fresh) = (client(64), client(0));
    while let Some(ask) = requests.recv().await {
        let client = if ask.fresh { fresh.clone() } else { keeps.clone() };
        let outcomes = Rc::clone(&outcomes);
        tokio::task::spawn_local(async move {
            let (number, hangs_up) = (ask.number, ask.hangs_up);
            let response = exchange(client, ask);
            let outcome = match hangs_up {
                Some(after) => tokio::time::timeout(after, response).await.unwrap_or(ClientOutcome::HungUp),
                None => response.await,
            };
            outcomes.borrow_mut().push((number, outcome));
        });
    }
    Ok(())
}

async fn exchange(client: Client<Connector, Full<Bytes>>, ask: ClientRequest) -> ClientOutcome {
    let uri = format!("http://{}/v1/chat/completions", ask.to);
    let mut request = Request::builder().method(Method::POST).uri(uri).header(header::CONTENT_TYPE, "application/json");
    for (name, value) in &ask.headers {
        request = request.header(*name, value);
    }
    let request = request.body(Full::new(ask.body.into())).expect("the generated request is valid");
    let Ok(response) = client.request(request).await else { return ClientOutcome::NoResponse };
    let status = response.status().as_u16();
    let mut body = response.into_body();
    while let Some(frame) = body.frame().await {
        if frame.is_err() {
            return ClientOutcome::Broken(status);
        }
    }
    ClientOutcome::Complete(status)
}
