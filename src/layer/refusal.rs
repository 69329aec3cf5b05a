//! Error responses in each API's format, and quotum's response headers.
//!
//! Invariant: every rejection states its source (quotum or the upstream), what to do, and when to retry if a retry can
//! help.

mod formats;

use std::time::Duration;

use super::response::settlement::Outcome;
use crate::quota::WindowKind;
use crate::{Claim, Denied, Quota, SlotDenied, SlotReason, Standing, Timestamp, Unit};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use serde_json::json;

pub use self::formats::{ErrorFormat, anthropic_error, aws_exception, gemini_error, openai_error};
use super::date;
use super::rejected::Rejected;
use super::shortfall::{self, Scope};

/// The header from which AWS SDKs read the type of an error.
pub const AWS_ERROR_TYPE: HeaderName = HeaderName::from_static("x-amzn-errortype");

/// The provider whose error format, credentials and headers an API uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    OpenAi,
    Anthropic,
}

impl Family {
    /// Detects the caller's API for a path that both providers have. Anthropic's SDKs send `anthropic-version`.
    pub fn of_caller(headers: &HeaderMap) -> Self {
        if headers.contains_key("anthropic-version") { Self::Anthropic } else { Self::OpenAi }
    }
}

impl From<Family> for ErrorFormat {
    fn from(family: Family) -> Self {
        if family == Family::Anthropic { Self::Anthropic } else { Self::OpenAi }
    }
}

/// An error response that has not yet been rendered in an API's format.
#[derive(Debug)]
pub struct Refusal {
    status: StatusCode,
    message: String,
    /// The error's `type` in OpenAI's format. Anthropic's is derived from the status.
    kind: &'static str,
    param: Option<&'static str>,
    code: Option<&'static str>,
    /// The outcome of the usage record that a known caller gets. It becomes an extension of the response.
    outcome: Option<Outcome>,
    /// Boxed to keep every `Result` that can hold a `Refusal` small. Rejections are rare.
    pub headers: Box<HeaderMap>,
}

impl Refusal {
    /// Returns whether one of quotum's own limits caused the rejection.
    pub(crate) fn is_by_limit(&self) -> bool {
        self.headers.get(REFUSED_BY).is_some_and(|by| by == "quotum")
    }

    /// Returns the error's message.
    pub fn message(&self) -> &str {
        &self.message
    }

    pub(crate) fn append(&mut self, sentence: &str) {
        self.message.extend([" ", sentence]);
    }

    pub(crate) fn recorded(self, outcome: Outcome) -> Self {
        Self { outcome: Some(outcome), ..self }
    }

    /// Returns a client error, which the caller has to correct.
    pub fn invalid(
        status: StatusCode,
        message: impl Into<String>,
        param: Option<&'static str>,
        code: Option<&'static str>,
    ) -> Self {
        let kind = "invalid_request_error";
        Self { status, message: message.into(), kind, param, code, outcome: None, headers: Box::default() }
    }

    /// Returns an error caused by the upstream.
    pub fn upstream(status: StatusCode, message: &str, code: &'static str) -> Self {
        Self {
            status,
            message: message.to_owned(),
            kind: "server_error",
            param: None,
            code: Some(code),
            outcome: None,
            headers: Box::default(),
        }
    }

    /// Renders the error in the format that the API's SDKs expect.
    pub fn response<B: From<String>>(mut self, format: impl Into<ErrorFormat>) -> Response<B> {
        let format = format.into();
        // `x-should-retry` is only ever set to false. Beside a retry time, it merely prevents a long sleep.
        let is_final = self.headers.contains_key(SHOULD_RETRY) && !self.headers.contains_key(RETRY_AFTER_MS);
        // These SDKs retry every 429, whatever its headers say.
        if is_final && matches!(format, ErrorFormat::Gemini | ErrorFormat::Bedrock) {
            self.status = StatusCode::BAD_REQUEST;
        }

        let body = match format {
            ErrorFormat::OpenAi => openai_error(&self.message, self.kind, self.param, self.code),
            ErrorFormat::Anthropic => anthropic_error(&self.message, formats::anthropic_kind(self.status)),
            ErrorFormat::Gemini => {
                let retry_seconds = self.headers.get(header::RETRY_AFTER).and_then(|value| value.to_str().ok());
                gemini_error(self.status, &self.message, retry_seconds)
            }
            ErrorFormat::Bedrock => {
                let exception = match self.code {
                    _ if is_final => "ServiceQuotaExceededException",
                    Some("unknown_url") => "UnknownOperationException",
                    _ => aws_exception(self.status),
                };
                self.headers.insert(AWS_ERROR_TYPE, HeaderValue::from_static(exception));
                if let Some(ms) = self.headers.get(RETRY_AFTER_MS).cloned() {
                    self.headers.insert(HeaderName::from_static("x-amz-retry-after"), ms);
                }

                let error = json!({"message": self.message, "type": self.kind, "param": self.param, "code": self.code});
                json!({"error": error, "message": self.message}).to_string()
            }
        };

        hide_long_delay(&mut self.headers, format);
        let mut response = Response::new(B::from(body));
        *response.status_mut() = self.status;
        self.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        *response.headers_mut() = *self.headers;
        if let Some(outcome) = self.outcome {
            response.extensions_mut().insert(outcome);
        }
        response
    }

    /// Returns the 429 of a budget. Without `retry_after`, the budget is spent.
    pub(super) fn over_budget(message: String, limit: &str, retry_after: Option<Duration>) -> Self {
        let mut headers = Box::<HeaderMap>::default();
        headers.insert(REFUSED_BY, HeaderValue::from_static("quotum"));
        if let Ok(limit) = HeaderValue::from_str(limit) {
            headers.insert(LIMIT, limit);
        }

        let status = StatusCode::TOO_MANY_REQUESTS;
        if let Some(after) = retry_after {
            let code = Some("rate_limit_exceeded");
            return Self { status, message, kind: "usd", param: None, code, outcome: None, headers }.retry_after(after);
        }

        headers.insert(SHOULD_RETRY, HeaderValue::from_static("false"));
        Self {
            status,
            message,
            kind: "insufficient_quota",
            param: None,
            code: Some("insufficient_quota"),
            outcome: None,
            headers,
        }
    }

    fn retry_after(mut self, after: Duration) -> Self {
        // Round up, because a caller that retries slightly too early is rejected again.
        let ms = u64::try_from(after.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX).max(1);
        self.headers.insert(header::RETRY_AFTER, HeaderValue::from(ms.div_ceil(1_000)));
        self.headers.insert(RETRY_AFTER_MS, HeaderValue::from(ms));
        forbid_long_sleep(&mut self.headers, after);
        self
    }
}

/// Returns a client error response in OpenAI's format.
pub fn invalid<B: From<String>>(
    status: StatusCode,
    message: &str,
    param: Option<&'static str>,
    code: Option<&'static str>,
) -> Response<B> {
    Refusal::invalid(status, message, param, code).response(Family::OpenAi)
}

/// Returns the 415 for a request body with an unsupported content encoding.
pub fn unsupported_encoding(encoding: &[u8]) -> Refusal {
    let message = format!(
        "The request body is encoded as {}, which is not supported. Send it uncompressed, without \
         content-encoding.",
        String::from_utf8_lossy(encoding)
    );

    let status = StatusCode::UNSUPPORTED_MEDIA_TYPE;
    let mut refusal = Refusal::invalid(status, message, None, Some("unsupported_content_encoding"));
    refusal.headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    refusal
}

/// Returns the 429 for a request that a deployment's limit rejected.
pub fn denied(denied: &Denied, model: &str, deployment: &str, claim: Claim) -> Refusal {
    denied_in_flight(denied, model, deployment, claim, Claim::NOTHING)
}

/// Like [`denied`], where the deployment's requests in flight on this pod may still refund up to `refundable`.
pub(crate) fn denied_in_flight(
    denied: &Denied,
    model: &str,
    deployment: &str,
    claim: Claim,
    refundable: Claim,
) -> Refusal {
    let refundable = refundable.amount(denied.by().unit());
    rate_limit_error(denied, model, Scope::Deployment { refundable }, deployment, claim)
}

/// Returns the 429 for a request that a per-caller limit rejected.
pub fn denied_caller(
    Rejected { denied, explanation }: &Rejected,
    model: &str,
    claim: Claim,
    family: Family,
) -> Refusal {
    let mut refusal = rate_limit_error(&denied.denied, model, Scope::Caller, &denied.template, claim);
    if let Some(explanation) = explanation {
        refusal.append(explanation);
    }

    // Unreachable quota does not count as remaining.
    let standing = denied.denied.standing();
    let used = standing.used.saturating_add(standing.margin_unreachable);
    set_standings(&mut refusal.headers, &[Standing { used, margin_unreachable: 0, ..*standing }], family);
    refusal
}

/// Returns the message of [`denied_caller`], for a host that sets `retry-after` from the rejection itself.
pub fn caller_message(Rejected { denied, explanation }: &Rejected, model: &str, claim: Claim) -> String {
    let retry_after = denied.denied.retry_after();
    let mut message = rate_limit_message(&denied.denied, model, Scope::Caller, &denied.template, claim, retry_after);
    message.extend(explanation.iter().flat_map(|explanation| [" ", *explanation]));
    message
}

/// The words for a kind of limit.
#[derive(Clone, Copy)]
struct Wording {
    /// Precedes the limit's name in a message.
    label: &'static str,
    /// The key of the limit's name in the [`LIMIT`] header.
    header_key: &'static str,
}

impl Wording {
    const CALLER: Self = Self { label: "limit for each", header_key: "each" };
    const DEPLOYMENT: Self = Self { label: "deployment", header_key: "deployment" };

    fn of(scope: Scope) -> Self {
        if scope == Scope::Caller { Self::CALLER } else { Self::DEPLOYMENT }
    }
}

/// Returns the message of a 429 for a deployment's limit or a per-caller limit.
pub(super) fn rate_limit_message(
    denied: &Denied,
    model: &str,
    scope: Scope,
    name: &str,
    claim: Claim,
    retry_after: Option<Duration>,
) -> String {
    let label = Wording::of(scope).label;
    let quota = denied.by();
    let standing = denied.standing();
    let on = describe_quota(&quota, standing.limit);
    let limit = standing.limit;
    let used = standing.used;
    let requested = claim.amount(quota.unit());

    match denied {
        Denied::TooLarge { .. } => format!(
            "Request too large for {model} ({label} {name}) on {on}: Limit {limit}, Requested {requested}. \
             The input or output tokens must be reduced in order to run successfully."
        ),
        // A deployment without rate limits has a placeholder quota, whose figures would only confuse.
        _ if quota.amount() == Quota::MAX_AMOUNT => format!(
            "Rate limit reached for {model} ({label} {name}): this pod has no share of the current window, because \
             it is starting, stopping or cut off from its peers. Please try again in {}.",
            go_duration(retry_after.unwrap_or_default())
        ),
        _ => format!(
            "Rate limit reached for {model} ({label} {name}) on {on}: Limit {limit}, Used {used}, Requested \
             {requested}{}.{} Please try again in {}.",
            shortfall::explain(denied, requested, scope),
            describe_level(standing),
            go_duration(retry_after.unwrap_or_default())
        ),
    }
}

/// Builds the 429 for a deployment's limit or a per-caller limit.
fn rate_limit_error(denied: &Denied, model: &str, scope: Scope, name: &str, claim: Claim) -> Refusal {
    let header_key = Wording::of(scope).header_key;
    let quota = denied.by();
    let kind = if quota.unit() == Unit::Requests { "requests" } else { "tokens" };
    let limit = denied.standing().limit;
    let retry_after = shortfall::retry_after(denied, claim.amount(quota.unit()), scope);
    let message = rate_limit_message(denied, model, scope, name, claim, retry_after);

    let mut headers = Box::<HeaderMap>::default();
    headers.insert(REFUSED_BY, HeaderValue::from_static("quotum"));
    let amount = quota.amount();
    let window = quota.window();
    let slice = if limit == amount { String::new() } else { format!(";at_once={limit}") };
    let limit_header = format!("{}={amount};window={window:?}{slice};{header_key}={name}", quota.unit());
    if let Ok(limit_header) = HeaderValue::from_str(&limit_header) {
        headers.insert(LIMIT, limit_header);
    }

    let code = Some("rate_limit_exceeded");
    // Use 429 even if the request can never fit. After a 413, Claude Code tells its user to remove images.
    let status = StatusCode::TOO_MANY_REQUESTS;
    let mut refusal = Refusal { status, message, kind, param: None, code, outcome: None, headers };
    if let Some(after) = retry_after {
        return refusal.retry_after(after);
    }
    // Without this header, OpenAI's SDKs retry after every 429.
    refusal.headers.insert(SHOULD_RETRY, HeaderValue::from_static("false"));
    refusal
}

/// Returns the 429 for a request that found no free slot at a deployment.
pub fn no_slot(denied: &SlotDenied, model: &str, deployment: &str, after: Duration) -> Refusal {
    slot_error(denied, model, Wording::DEPLOYMENT, deployment, after)
}

/// Returns the 429 for a caller that has its maximum number of requests in flight. `each` names the per-caller limit.
pub fn no_caller_slot(denied: &SlotDenied, model: &str, each: &str) -> Refusal {
    slot_error(denied, model, Wording::CALLER, each, denied.retry_after())
}

fn slot_error(denied: &SlotDenied, model: &str, wording: Wording, name: &str, after: Duration) -> Refusal {
    let Wording { label, header_key } = wording;
    let limit = denied.limit;
    let cause = match denied.reason {
        SlotReason::Full => "",
        SlotReason::QueueFull => "; too many requests are already queued",
        SlotReason::Unreachable => "; the free slots are kept for pods that are not responding",
        _ => "; this pod is starting or stopping, or its peers did not reply",
    };
    let message = format!(
        "Rate limit reached for {model} ({label} {name}) on parallel requests: Limit {limit}{cause}. Please try again \
         in {}.",
        go_duration(after)
    );

    let limit = format!("parallel_requests={limit};{header_key}={name}");
    Refusal { kind: "requests", ..Refusal::over_budget(message, &limit, Some(after)) }
}

/// Returns the 504 for a request that was never sent, because each of its reservations had ended by then.
pub(crate) fn never_in_time() -> Refusal {
    let message = "The request could not be sent within the window that it had reserved in. Send it again.";
    Refusal::upstream(StatusCode::GATEWAY_TIMEOUT, message, "upstream_timeout")
}

/// Returns the 429 for a request that is larger than the upstream's own limit.
pub fn over_upstreams_limit(model: &str) -> Refusal {
    let message = format!(
        "Request too large for {model}: it needs more tokens than the upstream's rate limit allows. Shorten \
             the prompt or lower max_tokens."
    );

    let status = StatusCode::TOO_MANY_REQUESTS;
    let mut refusal = Refusal { kind: "tokens", ..Refusal::upstream(status, &message, "rate_limit_exceeded") };
    refusal.headers.insert(REFUSED_BY, HeaderValue::from_static("upstream"));
    refusal.headers.insert(SHOULD_RETRY, HeaderValue::from_static("false"));
    refusal
}

/// Returns the sentence of a 429 that gives a bucket's level, or nothing for other quotas.
fn describe_level(standing: &Standing) -> String {
    let available = standing.available();
    if !standing.is_bucket() {
        String::new()
    } else if standing.used == 0 || standing.margin_unreachable > 0 {
        format!(" The bucket has {available} available now.")
    } else {
        format!(" The bucket has {available} available now, and is full in {}.", go_duration(standing.resets_in))
    }
}

/// Describes a quota for the 429 message: its window and, if lower than the quota, the most that can be used at once.
fn describe_quota(quota: &Quota, at_once: u64) -> String {
    if at_once == quota.amount() {
        let window = quota.kind().zone().map_or_else(|| quota.window().readable(), |_| quota.kind().name().into());
        return format!("{} per {window}", quota.unit());
    }
    if matches!(quota.kind(), WindowKind::Bucket { .. }) {
        return format!("{} ({} {}, at most {at_once} at once)", quota.unit(), quota.amount(), describe_period(quota));
    }
    format!("{} ({}, of which at most {at_once} at once)", quota.unit(), quota.readable())
}

/// Returns the period in which a bucket refills its amount, such as `a minute`.
fn describe_period(quota: &Quota) -> String {
    match quota.window().duration().as_millis() {
        60_000 => "a minute".to_owned(),
        _ => format!("per {}", quota.window().readable()),
    }
}

/// Returns the 429 for a request that is not sent because the upstream requested a backoff.
pub fn upstream_backoff(model: &str, deployment: &str, after: Duration) -> Refusal {
    let message = format!(
        "The upstream of {model} (deployment {deployment}) is rejecting requests and has asked clients to back \
         off, so nothing was sent to it. Please try again in {}.",
        go_duration(after)
    );

    let status = StatusCode::TOO_MANY_REQUESTS;
    let code = Some("rate_limit_exceeded");
    let mut headers = Box::<HeaderMap>::default();
    headers.insert(REFUSED_BY, HeaderValue::from_static("upstream"));
    Refusal { status, message, kind: "requests", param: None, code, outcome: None, headers }.retry_after(after)
}

/// Returns the 502 for a request that is not sent because the upstream was recently unreachable.
pub fn upstream_unreachable(model: &str, deployment: &str, after: Duration) -> Refusal {
    let message = format!(
        "The upstream of {model} (deployment {deployment}) cannot be reached, so nothing was sent to it. Please \
         try again in {}.",
        go_duration(after)
    );
    let mut refusal = Refusal::upstream(StatusCode::BAD_GATEWAY, &message, "upstream_unreachable");
    refusal.headers.insert(REFUSED_BY, HeaderValue::from_static("upstream"));
    refusal.retry_after(after)
}

/// The source of a rejection: `quotum` or `upstream`.
pub const REFUSED_BY: HeaderName = HeaderName::from_static("x-quotum-refused-by");
/// The limit that rejected the request.
pub const LIMIT: HeaderName = HeaderName::from_static("x-quotum-limit");
/// How long the request was queued.
pub const WAIT_MS: HeaderName = HeaderName::from_static("x-quotum-wait-ms");
/// The id of the request, as in its usage records.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("x-quotum-request-id");
/// The deployment that served or rejected the request.
pub const DEPLOYMENT: HeaderName = HeaderName::from_static("x-quotum-deployment");
const RETRY_AFTER_MS: HeaderName = HeaderName::from_static("retry-after-ms");
const SHOULD_RETRY: HeaderName = HeaderName::from_static("x-should-retry");

/// Forbids an automatic retry after a `delay` of over ten minutes, because some SDKs sleep for any `retry-after`.
pub fn forbid_long_sleep(headers: &mut HeaderMap, delay: Duration) {
    if delay > Duration::from_secs(600) {
        headers.insert(SHOULD_RETRY, HeaderValue::from_static("false"));
    }
}

/// Removes the delay after [`forbid_long_sleep`] for Google's SDK, which would sleep for it anyway.
pub(crate) fn hide_long_delay(headers: &mut HeaderMap, format: ErrorFormat) {
    if format == ErrorFormat::Gemini && headers.get(SHOULD_RETRY).is_some_and(|value| value == "false") {
        headers.remove(header::RETRY_AFTER);
        headers.remove(RETRY_AFTER_MS);
    }
}

/// Sets the header that names a deployment, replacing that of an upstream quotum.
pub fn set_deployment(headers: &mut HeaderMap, id: &str) {
    match HeaderValue::from_str(id) {
        Ok(id) => headers.insert(DEPLOYMENT, id),
        Err(_) => headers.remove(DEPLOYMENT),
    };
}

/// Adds a header with the time that the request was queued, unless that is zero.
pub fn set_wait(headers: &mut HeaderMap, waited: Duration) {
    if waited > Duration::ZERO {
        let ms = u64::try_from(waited.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX);
        headers.insert(WAIT_MS, HeaderValue::from(ms));
    }
}

/// Returns whether a header reports the upstream's own limits, which are replaced by ours.
pub fn is_rate_limit(name: &HeaderName) -> bool {
    name.as_str().starts_with("x-ratelimit-") || name.as_str().starts_with("anthropic-ratelimit-")
}

/// Adds rate-limit headers, in the API's format, that show the remaining quota.
///
/// If a unit has several quotas, the one with the least remaining is shown. The largest amount stands for no limit.
pub fn set_standings(headers: &mut HeaderMap, standings: &[Standing], family: Family) {
    for (unit, openai_names, anthropic_names) in &HEADERS {
        let of_unit = standings.iter().filter(|standing| standing.quota.unit() == *unit);
        let limited = of_unit.filter(|standing| standing.quota.amount() != Quota::MAX_AMOUNT);
        let Some(standing) = limited.min_by_key(|standing| standing.available()) else { continue };

        if family == Family::Anthropic {
            set(headers, anthropic_names, standing, |text| {
                text.push_str(&date::rfc3339(resets_at(standing).unix_ms()))
            });
        }
        set(headers, openai_names, standing, |text| write_duration(text, standing.resets_in));
        set_period(headers, standing);
    }
}

/// Returns when a window ends, or when a bucket is full, which is always at the start of a slice.
fn resets_at(standing: &Standing) -> Timestamp {
    if !standing.is_bucket() {
        return standing.window_end;
    }
    let slice = standing.window_end.since(standing.window_start);
    let slices = standing.resets_in.as_millis().div_ceil(slice.as_millis().max(1));
    standing.window_start.plus(slice.saturating_mul(slices as u32))
}

/// Adds the period that a limit header refers to, in seconds, unless it is the minute that clients assume.
fn set_period(headers: &mut HeaderMap, standing: &Standing) {
    let quota = standing.quota;
    // For a token bucket the limit header shows its capacity, which refills over the lifetime of its slices.
    // A caller's bucket is counted in longer windows instead, each of which refills all of it.
    let window = standing.window_end.since(standing.window_start);
    let is_sliced = standing.is_bucket() && window == quota.slices().length();
    let period = if is_sliced { window.saturating_mul(quota.lifetime() as u32) } else { window };

    let name = match quota.unit() {
        Unit::Tokens => "x-ratelimit-renewalperiod-tokens",
        Unit::Requests => "x-ratelimit-renewalperiod-requests",
        Unit::InputTokens => "x-ratelimit-renewalperiod-input-tokens",
        Unit::OutputTokens => "x-ratelimit-renewalperiod-output-tokens",
    };

    if period == Duration::from_secs(60) {
        // The upstream's period does not describe our limit.
        headers.remove(name);
        return;
    }
    let seconds = u64::try_from(period.as_millis().div_ceil(1_000)).unwrap_or(u64::MAX);
    headers.insert(HeaderName::from_static(name), HeaderValue::from(seconds));
}

/// Sets a unit's limit, remaining and reset headers. The values share one allocation, because this runs for every
/// response.
fn set(headers: &mut HeaderMap, names: &[HeaderName; 3], standing: &Standing, resets: impl FnOnce(&mut String)) {
    let mut text = String::with_capacity(48);
    write_number(&mut text, standing.limit, "");
    let limit_end = text.len();
    write_number(&mut text, standing.available(), "");
    let remaining_end = text.len();
    resets(&mut text);

    let mut rest = Bytes::from(text);
    let limit = rest.split_to(limit_end);
    let remaining = rest.split_to(remaining_end - limit_end);
    for (name, value) in names.iter().zip([limit, remaining, rest]) {
        if let Ok(value) = HeaderValue::from_maybe_shared(value) {
            headers.insert(name, value);
        }
    }
}

const fn names(names: [&'static str; 3]) -> [HeaderName; 3] {
    let [limit, remaining, reset] = names;
    [HeaderName::from_static(limit), HeaderName::from_static(remaining), HeaderName::from_static(reset)]
}

/// The headers for limit, remaining and reset of each unit: OpenAI's, then Anthropic's.
static HEADERS: [(Unit, [HeaderName; 3], [HeaderName; 3]); 4] = [
    (
        Unit::Tokens,
        names(["x-ratelimit-limit-tokens", "x-ratelimit-remaining-tokens", "x-ratelimit-reset-tokens"]),
        names([
            "anthropic-ratelimit-tokens-limit",
            "anthropic-ratelimit-tokens-remaining",
            "anthropic-ratelimit-tokens-reset",
        ]),
    ),
    (
        Unit::Requests,
        names(["x-ratelimit-limit-requests", "x-ratelimit-remaining-requests", "x-ratelimit-reset-requests"]),
        names([
            "anthropic-ratelimit-requests-limit",
            "anthropic-ratelimit-requests-remaining",
            "anthropic-ratelimit-requests-reset",
        ]),
    ),
    (
        Unit::InputTokens,
        names([
            "x-ratelimit-limit-input-tokens",
            "x-ratelimit-remaining-input-tokens",
            "x-ratelimit-reset-input-tokens",
        ]),
        names([
            "anthropic-ratelimit-input-tokens-limit",
            "anthropic-ratelimit-input-tokens-remaining",
            "anthropic-ratelimit-input-tokens-reset",
        ]),
    ),
    (
        Unit::OutputTokens,
        names([
            "x-ratelimit-limit-output-tokens",
            "x-ratelimit-remaining-output-tokens",
            "x-ratelimit-reset-output-tokens",
        ]),
        names([
            "anthropic-ratelimit-output-tokens-limit",
            "anthropic-ratelimit-output-tokens-remaining",
            "anthropic-ratelimit-output-tokens-reset",
        ]),
    ),
];

/// Formats a duration as in OpenAI's headers: `84ms`, `1.146s`, `6m0s`.
fn go_duration(duration: Duration) -> String {
    let mut text = String::new();
    write_duration(&mut text, duration);
    text
}

fn write_duration(text: &mut String, duration: Duration) {
    let seconds = duration.as_secs();
    let ms = duration.subsec_millis();
    if seconds == 0 {
        return write_number(text, ms.into(), "ms");
    }

    if seconds >= 3_600 {
        write_number(text, seconds / 3_600, "h");
    }
    if seconds >= 60 {
        write_number(text, seconds / 60 % 60, "m");
    }

    write_number(text, seconds % 60, "");
    if ms > 0 {
        text.push('.');
        // Adding 1,000 preserves the leading zeros of the milliseconds.
        text.push_str(itoa::Buffer::new().format(1_000 + ms)[1..].trim_end_matches('0'));
    }
    text.push('s');
}

fn write_number(text: &mut String, number: u64, unit: &str) {
    text.push_str(itoa::Buffer::new().format(number));
    text.push_str(unit);
}

#[cfg(test)]
mod tests;
