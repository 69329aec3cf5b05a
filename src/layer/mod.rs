//! Rate-limiting middleware for tower HTTP services, such as those of axum and hyper.
//!
//! The middleware reads the request, reserves quota, calls the inner service, and settles while the response body is
//! read. Invariant: a rejected request is not charged and does not reach the service.
//!
//! A [`LimitLayer`] wraps a service that handles one API. A [`Route`] chooses each request's [`Deployment`] and
//! per-caller limits. The response body holds the reservations, and settles them with the reported usage when it ends,
//! fails or is dropped. `quotum serve` admits and settles with the same code.
//!
//! The inner service is asked for an uncompressed response. Put timeouts, retries, concurrency limits and compression
//! outside the layer (docs/embedding.md). A request without a body passes unmetered, unless it is a POST or a protocol
//! upgrade.
//!
//! If the deployment has [`max_parallel_requests`](crate::Builder::max_parallel_requests), a request first waits for a
//! slot, and holds it until the service's response ends.
//!
//! ```
//! use quotum::layer::{LimitLayer, OpenAiChat};
//! use quotum::{Limiter, Quota};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let quotas = [Quota::tokens(100_000).per_minute()];
//! let limiter = Limiter::builder().deployment("gpt-4o", quotas).build()?;
//! let limit = LimitLayer::new(OpenAiChat, limiter.handle("gpt-4o")?); // In a fleet, use `Pod::layer`.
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
mod backlog;
mod date;
mod dialect;
mod estimate;
mod json_elide;
mod json_searches;
mod middleware;
mod observer;
mod offload;
mod poll_queue;
mod precedence;
mod price;
mod provider;
mod queued_usage;
#[doc(hidden)]
pub mod refusal;
mod rejected;
mod response;
mod shortfall;
mod tokenizer;
mod tuning;

pub use self::estimate::meter::{Metering, Reserve, Unreported};
pub use self::middleware::boxed::{BoxedLimit, BoxedLimitLayer};
pub use self::middleware::deployment::Deployment;
pub use self::middleware::exchange::Answer;
pub use self::middleware::price::{ModelPrice, PriceError};
pub use self::middleware::provider::Provider;
pub use self::middleware::route::{NotSent, RequestUsage, Route};
pub use self::middleware::service::{Limit, LimitLayer};
pub use self::response::body::{BoxError, Metered};
pub use dialect::{
    AnthropicMessages, BadRequest, Call, Dialect, Estimate, Event, Family, OpenAiChat, OpenAiCompletions,
    OpenAiEmbeddings, OpenAiResponses, Other, ReadUsage, Report, Tally, Usage,
};
pub use observer::Observer;
pub use tokenizer::Tokenizer;

/// Internal components of `quotum serve`. They are not part of the public API.
#[doc(hidden)]
pub mod parts {
    pub use super::date::parse_go_duration;
    pub use super::dialect::name_for_rules;
    #[cfg(feature = "server")]
    pub(crate) use super::dialect::native::embeddings::with_model_in_batch;
    #[cfg(feature = "server")]
    pub use super::dialect::native::{NativeApi, Operation};
    #[cfg(feature = "server")]
    pub(crate) use super::dialect::tools::{MAX_OTHER_MODELS, OtherModels, forbidden_tool_model};
    pub use super::dialect::{
        Bulk, MAX_INLINE, Prompt, boundary, field, outline, read, repair_json_in_place, with_model, with_unset, without,
    };
    pub use super::estimate::caller_history::Overruns;
    pub use super::estimate::callers::CallerEstimates;
    pub use super::estimate::demand::Demand;
    pub use super::estimate::meter::Meter;
    pub use super::estimate::prompt_bound::Prompts;
    pub use super::json_elide::JsonElider;
    pub use super::offload::{LARGE, OffloadPermits, offload};
    pub use super::price::blocked::{Blocked, Owner};
    pub use super::price::details::Details;
    pub use super::price::file::{Listing, Prices, price_field};
    pub use super::price::list::PriceList;
    pub use super::price::quote::Quote;
    pub use super::price::rates::{Part, Price, Rate};
    pub use super::price::spend::{BudgetPayer, Spend};
    pub use super::price::tier::Tier;
    pub use super::provider::accounting::{Counted, Counting};
    pub use super::provider::inferred::{Inferred, WrittenCounting};
    pub use super::provider::limit_headers::LimitFormat;
    #[cfg(feature = "server")]
    pub(crate) use super::provider::model_ids;
    pub use super::provider::profile::{Profile, Shortage, is_paired_bucket, paired_bucket};
    #[cfg(feature = "pod")]
    pub use super::provider::retry_after;
    pub use super::refusal;
    pub use super::rejected::Rejected;
    pub use super::response::attempt::AttemptObserver;
    pub use super::response::background::Background;
    pub use super::response::body::{Form, Metered, has_output};
    pub use super::response::caller_charge::{observe, reserve};
    pub use super::response::caller_reservation::CallerReservation;
    pub use super::response::charge::Charge;
    pub use super::response::error_body::{MAX_ERROR_BODY, is_only_error};
    pub use super::response::format::{encoding, form, media_type};
    pub use super::response::framing::Framing;
    pub use super::response::generated::{OUTPUT_FIELDS, has_generated_text};
    pub use super::response::observation::{Ending, Observation};
    pub use super::response::payer::{CallerLabels, Payer};
    pub use super::response::reader::{Reader, Receipt};
    pub use super::response::settle::Settle;
    pub use super::response::settlement::{Cost, Outcome, Settlement, TokenCounts};
    pub use super::response::sse::Events;
    pub use super::response::tap::Tap;
    #[cfg(feature = "server")]
    pub(crate) use super::response::{late_usage::LateUsage, stored::StoredBackground};
}
