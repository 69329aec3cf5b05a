//! Both sides of the gateway under test: the requests that it gets, and the stub that it forwards them to.
//!
//! Gateways drop unknown headers, so a request's id travels in its prompt. Invariant: a successful response that the
//! stub did not produce stops the run, because a real provider may have.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Result, bail};
use axum::Router;
use axum::body::Bytes;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Response, StatusCode};
use axum::middleware::map_request_with_state;
use quotum::stub::{Behaviour, Stub};
use serde_json::{Value, json};

use super::options::Options;
use crate::load::arrivals::Arrival;
use crate::load::{Kind, Requests};

/// Roughly the tokens of the id and of the chat template.
const OVERHEAD: u64 = 15;

/// The start of the ids of the requests that come before any load.
pub(super) const PROBE: &str = "probe";

const MAX_BODY: usize = 16 << 20;

/// The run stops after this many responses with one unknown status, if nothing has been rejected in a known way.
const MAX_UNKNOWN: u32 = 10;

pub(super) struct Gateway {
    options: Options,
    headers: HeaderMap,
    /// The start of every prompt. It differs between runs, so that no cache can answer.
    marker: String,
    pub(super) stub: Arc<Stub>,
    /// Each request by its id, and whether it has reached the stub.
    sent: Mutex<BTreeMap<String, (Arrival, bool)>>,
    /// Whether the stub has had a request for a completion without a known id.
    has_lost_id: AtomicBool,
    /// How often the gateway itself has answered with each error status.
    statuses: Mutex<BTreeMap<u16, u32>>,
}

/// Replaces digits with capital letters, and the reverse. Gateways may mask numbers as personal data.
fn swap_digits(text: &str) -> String {
    let swap = |byte| match byte {
        b'0'..=b'9' => byte - b'0' + b'A',
        b'A'..=b'J' => byte - b'A' + b'0',
        _ => byte,
    };
    text.bytes().map(swap).map(char::from).collect()
}

impl Gateway {
    pub(super) fn new(options: &Options, nonce: u64) -> Result<Arc<Self>> {
        Ok(Arc::new(Self {
            options: options.clone(),
            headers: options.headers()?,
            marker: swap_digits(&format!("verify {:06} ", nonce % 1_000_000)),
            stub: Stub::new(Behaviour::default()),
            sent: Mutex::default(),
            has_lost_id: AtomicBool::default(),
            statuses: Mutex::default(),
        }))
    }

    /// Returns the stub's endpoints, which report each request's planned usage.
    pub(super) fn upstream(self: Arc<Self>) -> Router {
        self.stub.clone().router().layer(map_request_with_state(self, Self::instruct_stub))
    }

    /// Marks a request as arrived, and adds the headers that make the stub report its planned usage and take its time.
    async fn instruct_stub(State(this): State<Arc<Self>>, request: Request) -> Request {
        let (mut head, body) = request.into_parts();
        let body = axum::body::to_bytes(body, MAX_BODY).await.unwrap_or_default();

        if let Some(id) = this.id_in(&body)
            && let Some((arrival, has_arrived)) = this.sent().get_mut(&id)
            && let Ok(id) = id.parse()
        {
            *has_arrived = true;
            head.headers.insert("x-stub-id", id);
            head.headers.insert("x-stub-prompt-tokens", arrival.prompt.into());
            head.headers.insert("x-stub-completion-tokens", arrival.output.into());
            head.headers.insert("x-stub-body-ms", (arrival.service.as_millis() as u64).into());
        } else if !body.is_empty() && !head.uri.path().ends_with("/embeddings") {
            this.has_lost_id.store(true, Ordering::Relaxed);
        }

        Request::from_parts(head, body.into())
    }

    /// Returns the id that follows the marker in a request's prompt.
    fn id_in(&self, body: &[u8]) -> Option<String> {
        let (_, after_marker) = str::from_utf8(body).ok()?.split_once(&self.marker)?;
        after_marker.split('.').next().map(swap_digits)
    }

    /// Returns how many requests have been sent, and how many of them have reached the stub.
    pub(super) fn counts(&self) -> (usize, usize) {
        let sent = self.sent();
        (sent.len(), sent.values().filter(|(_, has_arrived)| *has_arrived).count())
    }

    fn sent(&self) -> MutexGuard<'_, BTreeMap<String, (Arrival, bool)>> {
        self.sent.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Requests for Gateway {
    fn request(&self, id: &str, arrival: &Arrival) -> Result<(HeaderMap, Value)> {
        self.sent().insert(id.to_owned(), (*arrival, false));

        // The word is one token for tokenizers, and for estimates of four bytes per token.
        let filler = " the".repeat(arrival.prompt.saturating_sub(OVERHEAD) as usize);
        let prompt = format!("{}{}.{filler}", self.marker, swap_digits(id));

        let messages = json!([{"role": "user", "content": prompt}]);
        let mut body = json!({"model": self.options.model, "messages": messages, "max_tokens": arrival.max_tokens});
        if arrival.is_stream {
            body["stream"] = true.into();
            // OpenAI's clients do not ask for a stream's usage by default, so only half of these do.
            if arrival.random_bits >> 63 == 0 && arrival.url_among(&self.options.url).contains("/chat/completions") {
                body["stream_options"] = json!({"include_usage": true});
            }
        }

        Ok((self.headers.clone(), body))
    }

    fn classify(&self, id: &str, arrival: &Arrival, response: &Response<Bytes>) -> Result<Kind> {
        let status = response.status();
        let text = String::from_utf8_lossy(response.body());
        let has_arrived = self.sent().get(id).is_some_and(|(_, has_arrived)| *has_arrived);
        let failure = || format!("{status}: {text:.300}");

        if !status.is_success() {
            // One small request is more likely to lack a key or an upstream than to exceed a limit.
            if (has_arrived || id.starts_with(PROBE)) && status != StatusCode::TOO_MANY_REQUESTS {
                return Ok(Kind::Failed(failure()));
            }

            let known = &self.options.reject_status;
            let code = status.as_u16();
            let mut statuses = self.statuses.lock().unwrap_or_else(PoisonError::into_inner);
            *statuses.entry(code).or_default() += 1;
            // If the gateway keeps sending one status and never a known one, that is probably how it rejects.
            if statuses[&code] >= MAX_UNKNOWN && !known.iter().any(|known| statuses.contains_key(known)) {
                bail!(
                    "the gateway keeps answering {}\nIf that is how it rejects requests at its limit, add \
                     --reject-status {code}.",
                    failure()
                );
            }

            return Ok(if known.contains(&code) { Kind::Rejected } else { Kind::Failed(failure()) });
        }

        if has_arrived {
            return Ok(Kind::Admitted);
        }
        // A gateway may start a stream with a successful status, and then reject the request in an event.
        if arrival.is_stream && text.contains("\"error\"") {
            return Ok(Kind::Rejected);
        }

        if self.has_lost_id.load(Ordering::Relaxed) {
            bail!(
                "the gateway changed a prompt, so the stub cannot tell which request it got. Turn masking and \
                 rewriting off for this model"
            );
        }
        if ["chatcmpl-stub", "msg_stub", "\"word "].iter().any(|part| text.contains(part)) {
            bail!(
                "a request got an earlier response of the stub, so the gateway has a cache. Turn it off for this model"
            );
        }
        bail!(
            "a request was answered without reaching the stub, perhaps by a real provider, so nothing more was \
             sent. Make the stub the model's only upstream, and remove its fallbacks"
        )
    }
}
