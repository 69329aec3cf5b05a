//! The demo's workload: open-loop Poisson arrivals over HTTP.
//!
//! Invariant: each request is sent on schedule regardless of earlier responses, and both runs get the same requests.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use axum::body::Bytes;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::options::{Options, Stream};
use crate::client::Client;

/// Mean of the exponential part of a prompt's length. A prompt has 20 tokens plus this part capped at 380, which gives
/// 20 to 400 tokens with a mean of 100.
const PROMPT_MEAN: f64 = 80.7;

/// How long a request may take before it counts as failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// One request of the workload.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival {
    /// When to send it, relative to the start of the load.
    at: Duration,
    prompt: usize,
    output: u64,
    /// A random number that selects the pod and whether the request uses streaming.
    random_bits: u64,
}

/// All requests of a run.
#[derive(Debug)]
pub(super) struct Trace {
    arrivals: Vec<Arrival>,
}

impl Trace {
    /// Generates the random requests for one run.
    pub(super) fn new(options: &Options) -> Result<Self, getrandom::Error> {
        let mut random = Random(getrandom::u64()?);
        let per_second = options.requests_in(1.0) / options.window.as_secs_f64();
        let length = options.lead_in() + options.window * options.windows;
        let mut arrivals = Vec::new();
        let mut at = 0.0;
        loop {
            at += random.exponential() / per_second;
            if at >= length.as_secs_f64() {
                return Ok(Self { arrivals });
            }
            arrivals.push(Arrival {
                at: Duration::from_secs_f64(at),
                prompt: 20 + (random.exponential() * PROMPT_MEAN).min(380.0) as usize,
                output: 50 + random.next() % 201,
                random_bits: random.next(),
            });
        }
    }
}

/// The result of one request.
#[derive(Clone, Debug)]
pub(super) struct Outcome {
    pub(super) id: String,
    pub(super) sent_unix_ms: u64,
    /// The tokens that it uses if it is admitted.
    pub(super) tokens: u64,
    pub(super) kind: Kind,
    /// Time from sending the request to the last byte of the response.
    pub(super) took: Duration,
    /// How long the pod queued the request, from the `x-quotum-wait-ms` header.
    pub(super) queued: Duration,
}

/// How a request ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Admitted,
    Rejected,
    Failed(String),
}

/// The schedule of a run: the measured interval and the warm-up before it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    pub(super) start_unix_ms: u64,
    pub(super) end_unix_ms: u64,
    pub(super) lead_in: Duration,
    pub(super) stream: Stream,
}

impl Load {
    /// Sends every request on schedule and returns their results.
    pub(super) async fn drive(&self, client: &Client, trace: &Trace, pods: &[String]) -> Result<Vec<Outcome>> {
        for pod in pods {
            // Opens a connection to each pod, so that the first request's time does not include it.
            client.get(&format!("{pod}/v1/models")).await?;
        }
        let (tx, mut rx) = mpsc::unbounded_channel();
        let lead_in = u64::try_from(self.lead_in.as_millis())?;
        let begin = Instant::now()
            + Duration::from_millis(self.start_unix_ms.saturating_sub(lead_in).saturating_sub(unix_now()?));
        for (number, arrival) in trace.arrivals.iter().enumerate() {
            tokio::time::sleep_until(begin + arrival.at).await;
            if unix_now()? >= self.end_unix_ms {
                break;
            }
            let pod = &pods[usize::try_from(arrival.random_bits % pods.len() as u64)?];
            let url = format!("{pod}/v1/chat/completions");
            let stream = match self.stream {
                Stream::Mix => (arrival.random_bits >> 32) & 1 == 1,
                Stream::All => true,
                Stream::None => false,
            };
            let client = client.clone();
            let tx = tx.clone();
            let arrival = *arrival;
            tokio::spawn(async move {
                let outcome = request(&client, &url, arrival, format!("r{number}"), stream).await;
                // An error means that the demo was interrupted.
                let _ = tx.send(outcome);
            });
        }
        drop(tx);
        let mut outcomes = Vec::new();
        while let Some(outcome) = rx.recv().await {
            outcomes.push(outcome.context("a request could not be built")?);
        }
        Ok(outcomes)
    }
}

async fn request(client: &Client, url: &str, arrival: Arrival, id: String, stream: bool) -> Result<Outcome> {
    let body = json!({
        "model": "demo",
        "messages": [{"role": "user", "content": "x".repeat(arrival.prompt)}],
        "max_tokens": 300,
        "stream": stream,
    });
    let mut headers = HeaderMap::new();
    headers.insert("x-stub-id", HeaderValue::from_str(&id)?);
    headers.insert("x-stub-completion-tokens", HeaderValue::from(arrival.output));
    let tokens = arrival.prompt as u64 + arrival.output;
    let sent_unix_ms = unix_now()?;
    let sent = Instant::now();
    let exchange = exchange(client, url, headers, body.to_string().into(), stream);
    let (kind, queued) = tokio::time::timeout(REQUEST_TIMEOUT, exchange)
        .await
        .unwrap_or_else(|_| (Kind::Failed("timed out".into()), Duration::ZERO));
    Ok(Outcome { id, sent_unix_ms, tokens, kind, took: sent.elapsed(), queued })
}

async fn exchange(client: &Client, url: &str, headers: HeaderMap, body: Bytes, stream: bool) -> (Kind, Duration) {
    let response = match client.send(Method::POST, url, headers, body).await {
        Ok(response) => response,
        Err(error) => return (Kind::Failed(format!("{error:#}")), Duration::ZERO),
    };
    let (parts, body) = response.into_parts();
    let waited = parts.headers.get("x-quotum-wait-ms").and_then(|ms| ms.to_str().ok()?.parse().ok());
    let queued = Duration::from_millis(waited.unwrap_or(0));
    let by_us = parts.headers.get("x-quotum-refused-by").is_some_and(|by| by == "quotum");
    let body = match body.collect().await {
        Ok(body) => body.to_bytes(),
        Err(_) => return (Kind::Failed("the response body was cut off".into()), queued),
    };
    let kind = match parts.status {
        StatusCode::OK if is_complete(&body, stream) => Kind::Admitted,
        StatusCode::OK => Kind::Failed("the response is incomplete or malformed".into()),
        StatusCode::TOO_MANY_REQUESTS if by_us => Kind::Rejected,
        status => Kind::Failed(format!("{status}: {}", String::from_utf8_lossy(&body))),
    };
    (kind, queued)
}

/// Returns whether a response is complete and contains nothing that the client did not request.
fn is_complete(body: &[u8], stream: bool) -> bool {
    if stream {
        // The client did not request usage, so the proxy must have removed the usage event.
        let text = String::from_utf8_lossy(body);
        return text.ends_with("data: [DONE]\n\n") && !text.contains("\"choices\":[]");
    }
    serde_json::from_slice::<Value>(body).is_ok_and(|response| response["usage"]["total_tokens"].is_u64())
}

/// SplitMix64 (Steele, Lea, Flood 2014): small, and good enough for a workload.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut value = self.0;
        value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        value ^ (value >> 31)
    }

    /// Returns an exponential variate of mean one.
    fn exponential(&mut self) -> f64 {
        // A 53-bit uniform value in (0, 1]. Zero is excluded because it has no logarithm.
        let uniform = ((self.next() >> 11) + 1) as f64 / (1u64 << 53) as f64;
        -uniform.ln()
    }
}

pub(super) fn unix_now() -> Result<u64> {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).context("the system clock is set before 1970")?;
    Ok(u64::try_from(since.as_millis())?)
}

#[cfg(test)]
mod tests {
    use super::super::options::MEAN_TOKENS;
    use super::*;

    #[test]
    fn workload_has_expected_distribution() {
        let options = Options {
            replicas: 3,
            limit: 6_000_000,
            window: Duration::from_secs(5),
            windows: 3,
            overload: 5.0,
            stream: Stream::Mix,
            json: true,
        };
        let trace = Trace::new(&options).unwrap();
        let count = trace.arrivals.len() as f64;
        let prompts: usize = trace.arrivals.iter().map(|arrival| arrival.prompt).sum();
        let outputs: u64 = trace.arrivals.iter().map(|arrival| arrival.output).sum();
        assert!(trace.arrivals.iter().all(|arrival| (20..=400).contains(&arrival.prompt)));
        assert!(trace.arrivals.iter().all(|arrival| (50..=250).contains(&arrival.output)));
        // With this many requests (over 300,000), a mean is almost never off by more than 1%.
        assert!((prompts as f64 / count - 100.0).abs() < 1.0);
        assert!((outputs as f64 / count - 150.0).abs() < 1.5);
        assert!((count * MEAN_TOKENS / (5.0 * 6_000_000.0 * 17.5 / 5.0) - 1.0).abs() < 0.01);
    }
}
