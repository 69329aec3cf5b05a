//! The demo's requests. Both runs get the same ones.

use anyhow::Result;
use axum::body::Bytes;
use axum::http::{HeaderMap, Response, StatusCode};
use serde_json::{Value, json};

use super::options::{Options, Stream};
use crate::load::arrivals::{Arrival, Random};
use crate::load::{Kind, Requests};

/// Mean of the exponential part of a prompt's length. A prompt has 20 tokens plus this part capped at 380, which gives
/// 20 to 400 tokens with a mean of 100.
const PROMPT_MEAN: f64 = 80.7;

pub(super) fn arrivals(options: &Options, seed: u64) -> Vec<Arrival> {
    let length = options.lead_in() + options.window * options.windows;
    let count = options.requests_in(length.div_duration_f64(options.window));

    Random(seed).arrivals(count, length, |random| Arrival {
        prompt: 20 + (-random.fraction().ln() * PROMPT_MEAN).min(380.0) as u64,
        output: 50 + random.next() % 201,
        max_tokens: 300,
        ..Arrival::default()
    })
}

impl Stream {
    fn applies_to(self, arrival: &Arrival) -> bool {
        // Any one bit selects half of the requests. A high bit is independent of the choice of replica.
        self == Self::All || (self == Self::Mix && (arrival.random_bits >> 32) & 1 == 1)
    }
}

impl Requests for Options {
    fn request(&self, id: &str, arrival: &Arrival) -> Result<(HeaderMap, Value)> {
        let body = json!({
            "model": "demo",
            "messages": [{"role": "user", "content": "x".repeat(arrival.prompt as usize)}],
            "max_tokens": arrival.max_tokens,
            "stream": self.stream.applies_to(arrival),
        });

        let mut headers = HeaderMap::new();
        headers.insert("x-stub-id", id.parse()?);
        headers.insert("x-stub-completion-tokens", arrival.output.into());
        Ok((headers, body))
    }

    fn classify(&self, _: &str, arrival: &Arrival, response: &Response<Bytes>) -> Result<Kind> {
        let by_us = response.headers().get("x-quotum-refused-by").is_some_and(|by| by == "quotum");
        Ok(match response.status() {
            StatusCode::OK if is_complete(response.body(), self.stream.applies_to(arrival)) => Kind::Admitted,
            StatusCode::OK => Kind::Failed("the response is incomplete or malformed".into()),
            StatusCode::TOO_MANY_REQUESTS if by_us => Kind::Rejected,
            status => Kind::Failed(format!("{status}: {}", String::from_utf8_lossy(response.body()))),
        })
    }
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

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
        let arrivals = arrivals(&options, 1);
        let count = arrivals.len() as f64;
        let prompts: u64 = arrivals.iter().map(|arrival| arrival.prompt).sum();
        let outputs: u64 = arrivals.iter().map(|arrival| arrival.output).sum();
        assert!(arrivals.iter().all(|arrival| (20..=400).contains(&arrival.prompt)));
        assert!(arrivals.iter().all(|arrival| (50..=250).contains(&arrival.output)));
        // With this many requests (over 300,000), a mean is almost never off by more than 1%.
        assert!((prompts as f64 / count - 100.0).abs() < 1.0);
        assert!((outputs as f64 / count - 150.0).abs() < 1.5);
        assert!((count * MEAN_TOKENS / (5.0 * 6_000_000.0 * 17.5 / 5.0) - 1.0).abs() < 0.01);
    }
}
