//! Both sides of the gateway under test: the requests that it gets, and the stub that it forwards them to.
//!
//! Gateways drop unknown headers, so a request's id travels in its prompt. Invariant: a successful response that the
//! stub did not produce stops the run, because a real provider may have.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Result, bail};
use axum::Router;
use axum::body::Bytes;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Response, StatusCode};
use axum::middleware::map_request_with_state;
use quotum::stub::{Behaviour, Stub};
use serde_json::{Value, json};

use crate::load::arrivals::Arrival;
use crate::load::{Kind, Requests};

/// Roughly the tokens of the id and of the chat template.
const OVERHEAD: u64 = 15;

const MAX_BODY: usize = 16 << 20;

pub(super) struct Gateway {
    model: String,
    headers: HeaderMap,
    /// The start of every prompt. It differs between runs, so that no cache can answer.
    marker: String,
    pub(super) stub: Arc<Stub>,
    /// Each request by its id, and whether it has reached the stub.
    sent: Mutex<BTreeMap<String, (Arrival, bool)>>,
}

impl Gateway {
    pub(super) fn new(model: &str, headers: HeaderMap, nonce: u64) -> Arc<Self> {
        let (marker, stub) = (format!("verify {:06} ", nonce % 1_000_000), Stub::new(Behaviour::default()));
        Arc::new(Self { model: model.to_owned(), headers, marker, stub, sent: Mutex::default() })
    }

    /// Returns the stub's endpoints, which report each request's planned usage.
    pub(super) fn upstream(self: Arc<Self>) -> Router {
        self.stub.clone().router().layer(map_request_with_state(self, Self::instruct_stub))
    }

    async fn instruct_stub(State(this): State<Arc<Self>>, request: Request) -> Request {
        let (mut head, body) = request.into_parts();
        let body = axum::body::to_bytes(body, MAX_BODY).await.unwrap_or_default();
        if let Some(id) = str::from_utf8(&body).ok().and_then(|text| text.split_once(&this.marker)?.1.split('.').next())
            && let Some((arrival, has_arrived)) = this.sent().get_mut(id)
            && let Ok(id) = id.parse()
        {
            *has_arrived = true;
            head.headers.insert("x-stub-id", id);
            head.headers.insert("x-stub-prompt-tokens", arrival.prompt.into());
            head.headers.insert("x-stub-completion-tokens", arrival.output.into());
            head.headers.insert("x-stub-body-ms", (arrival.service.as_millis() as u64).into());
        }
        Request::from_parts(head, body.into())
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
        let prompt = format!("{}{id}.{}", self.marker, " the".repeat(arrival.prompt.saturating_sub(OVERHEAD) as usize));
        let messages = json!([{"role": "user", "content": prompt}]);
        Ok((self.headers.clone(), json!({"model": self.model, "messages": messages, "max_tokens": arrival.max_tokens})))
    }

    fn classify(&self, id: &str, _: &Arrival, response: &Response<Bytes>) -> Result<Kind> {
        Ok(match response.status() {
            StatusCode::TOO_MANY_REQUESTS => Kind::Rejected,
            status if !status.is_success() => {
                Kind::Failed(format!("{status}: {:.300}", String::from_utf8_lossy(response.body())))
            }
            _ if self.sent().get(id).is_some_and(|(_, has_arrived)| *has_arrived) => Kind::Admitted,
            _ => bail!(
                "a request was answered without reaching the stub, perhaps by a real provider, so nothing more was \
                 sent. Make the stub the model's only upstream, and remove its fallbacks"
            ),
        })
    }
}
