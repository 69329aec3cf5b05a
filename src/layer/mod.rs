//! Rate-limiting middleware for tower HTTP services, such as those of axum and hyper.
//!
//! The middleware reads the request, reserves quota, calls the inner service, and settles while the response body is
//! read. Invariant: a rejected request is not charged and does not reach the service.
//!
//! A [`LimitLayer`] wraps a service that handles one API for one deployment. The response body holds the permit, and
//! settles it with the reported usage when the body ends, fails or is dropped. If no usage is reported, the reservation
//! stays charged ([`Unreported`]). `quotum serve` is built from the same components.
//!
//! If the deployment has [`max_parallel_requests`](crate::Builder::max_parallel_requests), a request first waits for a
//! slot, and holds it until the service's response ends.
//!
//! ```
//! use quotum::layer::{LimitLayer, Metering, OpenAiChat};
//! use quotum::{Limiter, Quota};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let limiter = Limiter::builder().deployment("gpt-4o", [Quota::tokens(100_000).per_minute()]).build()?;
//! let limit = LimitLayer::new(OpenAiChat, limiter.handle("gpt-4o")?).metering(Metering::default());
//! // axum: Router::new().route("/v1/chat/completions", post(chat).layer(limit))
//! # let _ = limit;
//! # Ok(())
//! # }
//! ```
//!
//! Two small traits, [`Estimate`] and [`ReadUsage`], estimate a request and read a response's usage. Each built-in API
//! dialect implements both, and you can implement them for your own.

#[doc(hidden)]
pub mod admission;
mod date;
mod dialect;
mod estimate;
mod json_elide;
mod observer;
mod offload;
mod price;
mod provider;
#[doc(hidden)]
pub mod refusal;
mod rejected;
mod response;
mod shortfall;
mod tokenizer;
mod tuning;

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body::Body;
use http_body_util::{BodyExt, Either, Full, LengthLimitError, Limited};
use tower_layer::Layer;
use tower_service::Service;

use self::estimate::meter::Meter;
pub use self::estimate::meter::{Metering, Reserve, Unreported};
use self::estimate::prompt_bound::Prompts;
pub use self::response::body::{BoxError, Metered};
use self::response::charge::Charge;
use self::response::format;
use self::response::settle::Settle;
use crate::{Handle, Slot};
pub use dialect::{
    AnthropicMessages, BadRequest, Call, Dialect, Estimate, Event, Family, OpenAiChat, OpenAiCompletions,
    OpenAiEmbeddings, OpenAiResponses, Other, ReadUsage, Report, Tally, Usage,
};
pub use observer::Observer;
use refusal::Refusal;
pub use tokenizer::Tokenizer;

/// Internal components of `quotum serve`. They are not part of the public API.
#[doc(hidden)]
pub mod parts {
    pub use super::date::parse_go_duration;
    pub use super::dialect::{
        Bulk, MAX_INLINE, Prompt, boundary, field, outline, read, repair_json_in_place, with_model, with_unset, without,
    };
    pub use super::estimate::demand::Demand;
    pub use super::estimate::meter::Meter;
    pub use super::estimate::prompt_bound::Prompts;
    pub use super::estimate::slots::Slots;
    pub use super::json_elide::JsonElider;
    pub use super::offload::{LARGE, OffloadSlots, offload};
    pub use super::price::blocked::{Blocked, Owner};
    pub use super::price::details::{Details, Tier};
    pub use super::price::file::{Listing, Prices, price_field};
    pub use super::price::rates::{Part, Price, Rate};
    pub use super::price::spend::{BudgetPayer, Spend};
    pub use super::provider::accounting::{Counted, Counting};
    pub use super::provider::limit_headers::LimitFormat;
    pub use super::provider::profile::{Profile, Shortage, is_paired_bucket, paired_bucket};
    pub use super::refusal;
    pub use super::rejected::Rejected;
    pub use super::response::body::{Form, Metered};
    pub use super::response::caller_charge::{CallerLabels, CallerReservation, Payer, observe, reserve};
    pub use super::response::charge::Charge;
    pub use super::response::format::{encoding, form, media_type};
    pub use super::response::observation::{Ending, Observation};
    pub use super::response::reader::{Reader, Receipt};
    pub use super::response::settle::Settle;
    pub use super::response::settlement::{AttemptObserver, Cost, Outcome, Settlement, TokenCounts};
}

/// Default maximum size of a request body, the same as in the proxy.
const MAX_BODY: usize = 32 << 20;

/// Default idle timeout of a response, the same as in the proxy.
const IDLE: Duration = Duration::from_secs(600);

/// A response body: either the inner service's metered body, or the body of a rejection.
pub type Answer<B> = Either<Metered<B>, Full<Bytes>>;

/// A tower layer that rate-limits a service for one API and one deployment.
///
/// Cheap to clone. Clones share the deployment's usage history.
#[derive(Clone)]
pub struct LimitLayer {
    shared: Arc<Shared>,
}

#[derive(Clone)]
struct Shared {
    dialect: Arc<dyn Dialect>,
    handle: Handle,
    meter: Arc<Meter>,
    observer: Arc<dyn Observer>,
    max_body: usize,
    idle: Duration,
}

impl LimitLayer {
    /// Creates a layer for an API and a deployment, with default metering.
    pub fn new(dialect: impl Dialect, handle: Handle) -> Self {
        let meter = Arc::new(Meter::of(&handle, Metering::default()));
        let dialect = Arc::new(dialect);
        let shared = Shared { dialect, handle, meter, observer: Arc::new(()), max_body: MAX_BODY, idle: IDLE };
        Self { shared: Arc::new(shared) }
    }

    /// Sets how requests are metered, and resets the usage history.
    #[must_use]
    pub fn metering(self, metering: Metering) -> Self {
        self.with(|shared| shared.meter = Arc::new(Meter::of(&shared.handle, metering)))
    }

    /// Sets the observer that receives reports on estimate accuracy. There is none by default.
    #[must_use]
    pub fn observer(self, observer: impl Observer + 'static) -> Self {
        self.with(|shared| shared.observer = Arc::new(observer))
    }

    /// Sets the maximum size of a request body. Larger ones are rejected with 413. The default is 32 MiB.
    #[must_use]
    pub fn max_body(self, bytes: usize) -> Self {
        self.with(|shared| shared.max_body = bytes)
    }

    /// Sets the idle timeout, after which a stalled response is aborted. The default is ten minutes.
    #[must_use]
    pub fn idle(self, idle: Duration) -> Self {
        self.with(|shared| shared.idle = idle)
    }

    fn with(self, change: impl FnOnce(&mut Shared)) -> Self {
        let mut shared = Arc::unwrap_or_clone(self.shared);
        change(&mut shared);
        Self { shared: Arc::new(shared) }
    }
}

impl fmt::Debug for LimitLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LimitLayer").field("handle", &self.shared.handle).finish_non_exhaustive()
    }
}

impl<S> Layer<S> for LimitLayer {
    type Service = Limit<S>;

    fn layer(&self, service: S) -> Limit<S> {
        Limit { shared: self.shared.clone(), service }
    }
}

/// A rate-limited service. See [`LimitLayer`].
///
/// Requires a tokio runtime with timers, and a request body type that implements `From<Bytes>`. axum's body and
/// `http_body_util::Full` do, but hyper's `Incoming` must be collected first. A future that is dropped before the inner
/// service is called charges nothing. After that, any tokens that may have been used stay charged.
#[derive(Clone)]
pub struct Limit<S> {
    shared: Arc<Shared>,
    service: S,
}

impl<S: fmt::Debug> fmt::Debug for Limit<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Limit").field("handle", &self.shared.handle).field("service", &self.service).finish()
    }
}

impl<S, B, A> Service<Request<B>> for Limit<S>
where
    S: Service<Request<B>, Response = Response<A>> + Clone + Send + 'static,
    S::Future: Send,
    B: Body<Data = Bytes> + From<Bytes> + Send + 'static,
    B::Error: Into<BoxError> + Send,
    A: Body<Data = Bytes> + Unpin + Send + 'static,
{
    type Response = Response<Answer<A>>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        // `poll_ready` was called on `self.service`, so that one is called, and the clone is kept for the next request.
        let clone = self.service.clone();
        let service = std::mem::replace(&mut self.service, clone);
        let shared = self.shared.clone();
        Box::pin(async move { shared.serve(service, request).await })
    }
}

impl Shared {
    async fn serve<S, B, A>(
        self: Arc<Self>,
        mut service: S,
        request: Request<B>,
    ) -> Result<Response<Answer<A>>, S::Error>
    where
        S: Service<Request<B>, Response = Response<A>>,
        B: Body<Data = Bytes> + From<Bytes>,
        B::Error: Into<BoxError>,
        A: Body<Data = Bytes> + Unpin,
    {
        let (mut parts, body) = request.into_parts();
        let (slot, call, mut charge) = match self.reserve(&parts.headers, body).await {
            Ok(reserved) => reserved,
            Err(refusal) => {
                let mut response = refusal.response::<Full<Bytes>>(self.dialect.family()).map(Either::Right);
                self.set_standings(response.headers_mut());
                return Ok(response);
            }
        };
        parts.headers.remove(header::TRANSFER_ENCODING);
        parts.headers.insert(header::CONTENT_LENGTH, HeaderValue::from(call.body.len()));
        // From here on tokens may be used.
        charge.start();
        let answer = match service.call(Request::from_parts(parts, B::from(call.body.clone()))).await {
            Ok(answer) => answer,
            Err(error) => {
                charge.finish(parts::Ending::Failed);
                return Err(error);
            }
        };
        let (mut parts, body) = answer.into_parts();
        let form = format::form(parts.status, &mut parts.headers, &mut charge, &call);
        self.set_standings(&mut parts.headers);
        let metered =
            Metered::new(body, charge, self.dialect.clone(), form, self.idle).holding(slot.into_iter().collect());
        Ok(Response::from_parts(parts, Either::Left(metered)))
    }

    /// Parses a request, and acquires a slot and quota for it.
    async fn reserve<B>(&self, headers: &HeaderMap, body: B) -> Result<(Option<Slot>, Call, Charge), Refusal>
    where
        B: Body<Data = Bytes>,
        B::Error: Into<BoxError>,
    {
        let (call, prompt) = dialect::read(&*self.dialect, self.read(headers, body).await?)
            .map_err(|bad| Refusal::invalid(StatusCode::BAD_REQUEST, bad.message, bad.param, None))?;
        let prompts = Prompts::count(&self.dialect, (&call, prompt), [self.meter.tokenizer_for(&call)]).await;
        let mut slot = None;
        if let Some(slots) = self.handle.slots().filter(|_| !prompts.are_only_counted()) {
            let acquired = Box::pin(slots.acquire()).await;
            slot = Some(acquired.map_err(|denied| refusal::no_slot(&denied, &call.model, self.handle.deployment()))?);
        }
        let claim = self.meter.claim(&call, &prompts);
        match self.handle.acquire(claim).await {
            Ok(permit) => {
                let charge =
                    Charge::new(permit.into_owned(), self.meter.clone(), self.observer.clone(), (&call, &prompts));
                Ok((slot, call, charge))
            }
            Err(denied) => Err(refusal::denied(&denied, &call.model, self.handle.deployment(), claim)),
        }
    }

    async fn read<B>(&self, headers: &HeaderMap, body: B) -> Result<Bytes, Refusal>
    where
        B: Body<Data = Bytes>,
        B::Error: Into<BoxError>,
    {
        if let Some(encoding) = format::encoding(headers) {
            return Err(refusal::unsupported_encoding(encoding));
        }
        match Limited::new(body, self.max_body).collect().await {
            Ok(body) => Ok(body.to_bytes()),
            Err(error) if error.is::<LengthLimitError>() => {
                let message = format!(
                    "The request body is larger than the maximum of {} bytes. Send a smaller request.",
                    self.max_body
                );
                Err(Refusal::invalid(StatusCode::PAYLOAD_TOO_LARGE, message, None, Some("request_too_large")))
            }
            Err(_) => Err(Refusal::invalid(
                StatusCode::BAD_REQUEST,
                "The request body was not received completely. Send the request again.",
                None,
                None,
            )),
        }
    }

    fn set_standings(&self, headers: &mut HeaderMap) {
        refusal::set_standings(headers, &self.handle.standings(), self.dialect.family());
    }
}
