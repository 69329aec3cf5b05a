//! The native side of `Limiter.wrap`, which rate-limits an OpenAI or Anthropic client. It follows one HTTP request of
//! such a client from its estimate to its settlement.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::task::Poll;

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use bytes::Bytes;
use pyo3::exceptions::{PyKeyError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use quotum::layer::parts::{self, Prompt, Prompts, Reader, Receipt};
use quotum::layer::{
    AnthropicMessages, Call, Dialect, OpenAiChat, OpenAiCompletions, OpenAiEmbeddings, OpenAiResponses, Other, Reserve,
    Tokenizer,
};

use crate::background;
use crate::limiter::{Limiter, Metering};
use crate::permit::Reservation;
use crate::pod::feedback::{Feedback, Head};
use crate::pod::member::not_reserved;
use crate::pod::message::End;
use crate::pod::message::Estimate;
use crate::pod::message::Request;
use crate::pod::metered::Admitted;
use crate::process::{PerProcess, lock};
use crate::slot::AnySlot;

type Reserving = background::Pending<Exchange>;

/// The limiter and settings with which one client from `Limiter.wrap` reserves quota for its requests.
#[pyclass(name = "Gate", module = "quotum", frozen)]
#[derive(Debug)]
pub(crate) struct Gate {
    pub(crate) limiter: Py<Limiter>,
    /// The deployment to charge. If `None`, the request's model is used as the deployment id.
    pub(crate) deployment: Option<String>,
    pub(crate) class: Option<String>,
    pub(crate) reserve: Reserve,
}

#[pymethods]
impl Gate {
    /// Reserves for a request to an endpoint at this host. `model` is used if the body names none.
    fn reserve(
        &self,
        py: Python<'_>,
        host: String,
        endpoint: &str,
        content_type: &str,
        body: &[u8],
        model: Option<&str>,
    ) -> PyResult<Exchange> {
        let mut reserving = self.reserving(host, endpoint, content_type, body, model)?;
        match background::poll_once(py, &mut reserving)? {
            Poll::Ready(exchange) => exchange,
            Poll::Pending => background::wait(py, reserving)?,
        }
    }

    /// As `reserve`, awaited in asyncio.
    fn reserve_async<'py>(
        &self,
        py: Python<'py>,
        host: String,
        endpoint: &str,
        content_type: &str,
        body: &[u8],
        model: Option<&str>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let mut reserving = self.reserving(host, endpoint, content_type, body, model)?;
        match background::poll_once(py, &mut reserving)? {
            Poll::Ready(exchange) => background::ready(py, exchange),
            Poll::Pending => background::awaitable(py, reserving),
        }
    }
}

impl Gate {
    /// Parses a request, and returns a future that counts its prompt and reserves for it.
    fn reserving(
        &self,
        host: String,
        endpoint: &str,
        content_type: &str,
        body: &[u8],
        model: Option<&str>,
    ) -> PyResult<Reserving> {
        // If the body names no model, use the given one, or else the deployment's id.
        let model = model.or(self.deployment.as_deref()).map(|model| serde_json::Value::from(model).to_string());
        let body = parts::with_unset(&Bytes::copy_from_slice(body), model.iter().map(|model| ("model", &**model)));
        let ParsedRequest { dialect, call, prompt } = read(endpoint, content_type, body)?;

        let deployment = self.deployment.as_ref().unwrap_or(&call.model).clone();
        let limiter = self.limiter.get();
        if !limiter.has_deployment(&deployment) {
            return Err(PyKeyError::new_err(format!(
                "The limiter has no deployment {deployment:?}, so the request was not sent. Add limits for this model, \
                 or name one of {:?} in wrap(client, deployment).",
                limiter.deployments()
            )));
        }

        background::start_log();
        let metering = limiter.metering()?;
        // Without a configured `wait`, the request waits for refunds in a burst.
        let waits = limiter.wait.is_none();
        let class = self.class.clone();
        let reserve = self.reserve;
        let tokenizer = Tokenizer::of_model(&call.model);
        let provider = limiter.provider_of(&deployment);
        let has_provider = provider.is_some();

        Ok(Box::pin(async move {
            let prompts = Prompts::count(&dialect, (&call, prompt), [tokenizer]).await;
            let request = Request { prompts, cap: call.cap, choices: call.choices, class, waits, ..Request::default() };
            let estimate =
                Estimate { deployment, reserve, tokenizer, request, provider, model: call.model.clone(), host };

            let (until, reservation, slot, feedback) = match metering {
                Metering::Local(limiter, deployments) => {
                    let reserved = deployments.reserve(&limiter, estimate, Arc::new(())).await;
                    let Admitted { held, until, slot, feedback } = reserved.map_err(|reply| not_reserved(*reply))?;
                    (until, Reservation::Local(held), slot.map(AnySlot::Local), feedback.map(PerProcess::new))
                }
                Metering::Pod(member) => {
                    let (remote, slot) = member.meter(estimate).await?;
                    (remote.until, Reservation::Remote(Box::new(remote)), slot.map(AnySlot::Pod), None)
                }
            };

            let reservation = Some(PerProcess::new(reservation));
            let slot = slot.map(PerProcess::new);
            let state = State { reservation, slot, feedback, is_sent: false, reader: None };
            Ok(Exchange { dialect, call, until: until.unwrap_or(f64::MAX), has_provider, state: Mutex::new(state) })
        }))
    }
}

struct ParsedRequest {
    dialect: Arc<dyn Dialect>,
    call: Call,
    prompt: Prompt,
}

/// Parses a request body in the endpoint's API format. A body that does not parse gets a generic estimate instead of an
/// error, so that the provider decides whether it is valid.
fn read(endpoint: &str, content_type: &str, body: Bytes) -> PyResult<ParsedRequest> {
    let known: [Arc<dyn Dialect>; 5] = [
        Arc::new(OpenAiChat),
        Arc::new(OpenAiCompletions),
        Arc::new(OpenAiEmbeddings),
        Arc::new(OpenAiResponses),
        Arc::new(AnthropicMessages),
    ];
    if let Some(dialect) = known.into_iter().find(|dialect| dialect.path() == endpoint)
        && let Ok((call, prompt)) = parts::read(&*dialect, body.clone())
    {
        return Ok(ParsedRequest { dialect, call, prompt });
    }

    let other = Other::new(endpoint, content_type);
    let (call, prompt) = parts::read(&other, body).map_err(|bad| {
        PyValueError::new_err(format!("The request cannot be estimated, so it was not sent: {}", bad.message))
    })?;
    Ok(ParsedRequest { dialect: Arc::new(other), call, prompt })
}

/// An HTTP request for which quota has been reserved. The reservation is settled at the latest when this is dropped.
#[pyclass(name = "Exchange", module = "quotum", frozen)]
pub(crate) struct Exchange {
    dialect: Arc<dyn Dialect>,
    call: Call,
    /// The deadline (Unix seconds) for sending the request. Sent later, it could reach the provider in a window that it
    /// is not charged to.
    #[pyo3(get)]
    until: f64,
    /// Whether the response must be passed to `adapt`.
    #[pyo3(get)]
    has_provider: bool,
    /// Locked only with the GIL released.
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    reservation: Option<PerProcess<Reservation>>,
    /// Held until `close`, because the reservation may be settled while the response is still arriving.
    slot: Option<PerProcess<AnySlot>>,
    /// Set for a provider's deployment in a limiter that has not joined.
    feedback: Option<PerProcess<Feedback>>,
    is_sent: bool,
    reader: Option<Reader>,
}

impl State {
    fn end(&mut self, end: End) {
        if let Some(reservation) = self.reservation.take().and_then(PerProcess::into_inner) {
            reservation.end(end);
        }
    }

    /// Runs `step` on the response parser and returns the bytes for the client. Settles the reservation as soon as the
    /// rest of the response cannot change the charge.
    fn read(&mut self, step: impl FnOnce(&mut Reader) -> Bytes) -> Bytes {
        let passed = self.reader.as_mut().map(step).unwrap_or_default();
        if let Some(receipt) = self.reader.as_ref().and_then(Reader::settled) {
            self.end(End::Read(receipt));
        }
        passed
    }

    /// Settles with the usage read so far, or refunds a request that was never sent. Also releases the slot.
    fn close(&mut self) {
        let receipt = self.reader.take().map_or_else(Receipt::default, Reader::abandon);
        self.end(if self.is_sent { End::Read(receipt) } else { End::Refund });
        self.slot = None;
    }
}

impl Drop for State {
    fn drop(&mut self) {
        self.close();
    }
}

#[pymethods]
impl Exchange {
    /// Returns a replacement request body that asks the provider to report usage, if this is a streaming request that
    /// does not ask for it.
    fn body_with_usage<'py>(&self, py: Python<'py>) -> Option<Bound<'py, PyBytes>> {
        self.call.hide_usage.then(|| PyBytes::new(py, &self.call.body))
    }

    /// Records whether the request may have reached the provider. If not, `close` refunds its reservation.
    fn set_sent(&self, py: Python<'_>, is_sent: bool) {
        py.detach(|| lock(&self.state).is_sent = is_sent);
    }

    /// Moves the reservation to the current windows, for a request that is being sent after `until`.
    fn late(&self, py: Python<'_>) {
        py.detach(|| {
            if let Some(reservation) = lock(&self.state).reservation.as_mut().and_then(PerProcess::get_mut) {
                reservation.move_late();
            }
        });
    }

    /// Follows the provider's rate limit headers and delays. `refusal` is the body of a 429. Call it before `respond`.
    fn adapt(&self, py: Python<'_>, status: u16, headers: BTreeMap<String, String>, refusal: Option<String>) {
        let head = Head { status, headers, refusal };
        py.detach(|| {
            let state = lock(&self.state);
            if let Some(feedback) = state.feedback.as_ref().and_then(PerProcess::get) {
                feedback.adapt(&head);
            } else if let Some(Reservation::Remote(remote)) = state.reservation.as_ref().and_then(PerProcess::get) {
                remote.adapt(head);
            }
        });
    }

    /// Starts to parse the response for its usage. The HTTP client has already decompressed the body.
    fn respond(&self, py: Python<'_>, status: u16, content_type: &str) {
        let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
        let content_type = HeaderValue::from_str(content_type).ok().map(|value| (header::CONTENT_TYPE, value));
        let reader = Reader::new(self.dialect.clone(), &self.call, status, HeaderMap::from_iter(content_type));

        py.detach(|| {
            let mut state = lock(&self.state);
            state.reader = Some(reader);
            // The status code alone may determine the charge, so try to settle before any of the body arrives.
            state.read(|_| Bytes::new());
        });
    }

    /// Reads a chunk of the response body, and returns the bytes to pass to the client.
    fn read<'py>(&self, py: Python<'py>, piece: &[u8]) -> Bound<'py, PyBytes> {
        let piece = Bytes::copy_from_slice(piece);
        PyBytes::new(py, &py.detach(|| lock(&self.state).read(|reader| reader.read(piece))))
    }

    /// Signals that the response body is complete, and returns any buffered bytes still to be passed to the client.
    fn end<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        PyBytes::new(py, &py.detach(|| lock(&self.state).read(Reader::end)))
    }

    /// Settles a request whose connection failed, as opposed to one that its client gave up.
    fn broke(&self, py: Python<'_>) {
        py.detach(|| {
            let mut state = lock(&self.state);
            if let Some(reader) = &mut state.reader {
                reader.broke();
            }
            let receipt = state.reader.as_ref().and_then(Reader::settled).unwrap_or_else(Receipt::lost);
            state.end(End::Read(receipt));
        });
    }

    /// Settles with the usage seen so far, unless already settled, and releases the request's slot.
    fn close(&self, py: Python<'_>) {
        py.detach(|| lock(&self.state).close());
    }
}

impl std::fmt::Debug for Exchange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Exchange").field("model", &self.call.model).finish_non_exhaustive()
    }
}
