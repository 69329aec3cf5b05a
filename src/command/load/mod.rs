//! The load generator of `quotum demo` and `quotum verify`: chat requests in an open loop.
//!
//! Invariant: each request is sent on schedule regardless of earlier responses, and only to the given URLs.

pub(crate) mod arrivals;
pub(crate) mod figures;

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use axum::body::Bytes;
use axum::http::{HeaderMap, Method, Response, header};
use http_body_util::{BodyExt, Limited};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use self::arrivals::Arrival;
use crate::client::Client;

const MAX_RESPONSE: usize = 16 << 20;

/// How one command writes its requests and reads their responses.
pub(crate) trait Requests: Send + Sync + 'static {
    fn request(&self, id: &str, arrival: &Arrival) -> Result<(HeaderMap, Value)>;

    /// Classifies a response. An error stops the load.
    fn classify(&self, id: &str, arrival: &Arrival, response: &Response<Bytes>) -> Result<Kind>;
}

/// How a request ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    #[default]
    Admitted,
    Rejected,
    Failed(String),
}

/// The result of one request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) id: String,
    pub(crate) arrival: Arrival,
    pub(crate) sent_unix_ms: u64,
    pub(crate) kind: Kind,
    /// Time from sending the request to the last byte of the response.
    pub(crate) took: Duration,
    /// How long the pod queued the request, from the `x-quotum-wait-ms` header.
    pub(crate) queued: Duration,
    pub(crate) retry_after: Option<Duration>,
}

/// Where and how requests are sent; cheap to clone.
#[derive(Clone)]
pub(crate) struct Load {
    pub(crate) client: Client,
    /// The URL of each replica's chat endpoint.
    pub(crate) urls: Arc<[String]>,
    pub(crate) requests: Arc<dyn Requests>,
    pub(crate) timeout: Duration,
}

impl Load {
    /// Sends every request on schedule and returns their results. Their ids start with `name`.
    pub(crate) async fn drive(&self, name: &str, start_unix_ms: u64, arrivals: &[Arrival]) -> Result<Vec<Outcome>> {
        let start = instant_of(start_unix_ms)?;
        let mut running = JoinSet::new();
        let mut outcomes = Vec::new();
        let mut sent = 0;

        loop {
            // After the last arrival the default is never sent, because its branch is disabled.
            let next = arrivals.get(sent).copied().unwrap_or_default();
            tokio::select! {
                biased;
                Some(outcome) = running.join_next() => outcomes.push(outcome??),
                () = sleep_until(start + next.at), if sent < arrivals.len() => {
                    running.spawn(self.clone().send(format!("{name}{sent}"), next));
                    sent += 1;
                }
                else => return Ok(outcomes),
            }
        }
    }

    pub(crate) async fn send(self, id: String, arrival: Arrival) -> Result<Outcome> {
        let (headers, body) = self.requests.request(&id, &arrival)?;
        let url = arrival.url_among(&self.urls);

        let sent_unix_ms = unix_now()?;
        let sent = Instant::now();
        let exchange = async {
            let response = self.client.send(Method::POST, url, headers, body.to_string().into()).await?;
            let (head, body) = response.into_parts();
            let body =
                Limited::new(body, MAX_RESPONSE).collect().await.ok().context("the response body was cut off")?;
            anyhow::Ok(Response::from_parts(head, body.to_bytes()))
        };
        let response = tokio::time::timeout(self.timeout, exchange).await.context("timed out").flatten();

        let mut outcome = Outcome { id, arrival, sent_unix_ms, took: sent.elapsed(), ..Outcome::default() };
        match response {
            Err(error) => outcome.kind = Kind::Failed(format!("{error:#}")),
            Ok(response) => {
                let waited = response.headers().get("x-quotum-wait-ms").and_then(|ms| ms.to_str().ok()?.parse().ok());
                outcome.queued = Duration::from_millis(waited.unwrap_or(0));
                outcome.retry_after = retry_after(response.headers());
                outcome.kind = self.requests.classify(&outcome.id, &arrival, &response)?;
            }
        }

        Ok(outcome)
    }
}

fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(header::RETRY_AFTER)?.to_str().ok()?;
    match httpdate::parse_http_date(text) {
        Ok(date) => Some(date.duration_since(SystemTime::now()).unwrap_or_default()),
        Err(_) => Duration::try_from_secs_f64(text.parse().ok()?).ok(),
    }
}

pub(crate) fn unix_now() -> Result<u64> {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).context("the system clock is set before 1970")?;
    Ok(u64::try_from(since.as_millis())?)
}

/// Converts a Unix time. One in the past becomes the present.
pub(crate) fn instant_of(unix_ms: u64) -> Result<Instant> {
    let wait = Duration::from_millis(unix_ms.saturating_sub(unix_now()?));
    Ok(Instant::now() + wait)
}
