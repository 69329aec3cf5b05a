//! The format of a usage record (docs/usage-records.md).
//!
//! Invariants: a record has no prompt, response, query string or credential, and all text from outside is shortened.
//! Later releases only add fields.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::http::HeaderMap;
use jiff::Timestamp;
use serde::Serialize;

use crate::Usd;
use crate::config::model::callers::KEY;
use crate::layer::parts::{Outcome, Settlement};
use crate::pod::terminal;
use crate::server::auth::identity::Identity;

const VERSION: u32 = 1;

/// Maximum length of a value from a client or an upstream, in bytes. Claims of a JWT have the same limit.
const MAX_TEXT: usize = 256;

/// The headers in which upstreams send their request id: quotum, OpenAI, Anthropic, Azure and AWS.
const UPSTREAM_IDS: [&str; 5] =
    ["x-quotum-request-id", "x-request-id", "request-id", "apim-request-id", "x-amzn-requestid"];

/// The fields that all records of a request share.
#[derive(Clone, Debug, Default)]
pub(super) struct RequestFields {
    pub(super) id: String,
    pub(super) trace_id: Option<String>,
    pub(super) caller: BTreeMap<String, String>,
    pub(super) path: String,
    pub(super) model: String,
    pub(super) is_stream: bool,
    pub(super) max_tokens: Option<u64>,
    pub(super) prompt_bytes: Option<u64>,
    pub(super) would_refuse: Vec<String>,
}

/// The fields of one attempt. Times count from the arrival of the request.
#[derive(Debug, Default)]
pub(super) struct AttemptFields {
    /// Counts from 1. A rejection has 0.
    pub(super) number: u32,
    pub(super) deployment: Option<String>,
    pub(super) fallback: Option<String>,
    pub(super) upstream_request_id: Option<String>,
    pub(super) status: u16,
    pub(super) refused_by: Option<String>,
    pub(super) wait: Duration,
    pub(super) sent: Option<Duration>,
    pub(super) first_byte: Option<Duration>,
    pub(super) first_token: Option<Duration>,
}

/// A record that waits for the writer.
#[derive(Debug)]
pub(super) struct Record {
    pub(super) request: Arc<RequestFields>,
    pub(super) attempt: AttemptFields,
    pub(super) settlement: Settlement,
    pub(super) time: SystemTime,
    pub(super) duration: Duration,
}

#[derive(Serialize)]
struct Line<'a> {
    version: u32,
    id: String,
    request_id: &'a str,
    attempt: u32,
    time: String,
    node: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    trace_id: Option<&'a str>,
    caller: &'a BTreeMap<String, String>,
    path: &'a str,
    model: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    fallback: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deployment: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    upstream_request_id: Option<&'a str>,
    stream: bool,
    status: u16,
    outcome: Outcome,
    #[serde(skip_serializing_if = "Option::is_none")]
    refused_by: Option<&'a str>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    would_refuse: &'a [String],
    input_tokens: u64,
    cached_input_tokens: u64,
    cache_write_tokens: u64,
    output_tokens: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_tokens: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    prompt_bytes: Option<u64>,
    reserved_tokens: u64,
    charged_tokens: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    caller_charged_tokens: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cost_usd: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    caller_charged_usd: Option<String>,
    wait_ms: u128,
    #[serde(skip_serializing_if = "Option::is_none")]
    sent_ms: Option<u128>,
    #[serde(skip_serializing_if = "Option::is_none")]
    first_byte_ms: Option<u128>,
    #[serde(skip_serializing_if = "Option::is_none")]
    first_token_ms: Option<u128>,
    duration_ms: u128,
}

impl Record {
    /// Returns the record as a line of JSON, with its line break.
    pub(super) fn line(&self, node: &str) -> String {
        let Self { request, attempt, settlement, .. } = self;
        let line = Line {
            version: VERSION,
            id: format!("{}-{}", request.id, attempt.number),
            request_id: &request.id,
            attempt: attempt.number,
            time: format!("{:.3}", Timestamp::try_from(self.time).unwrap_or_default()),
            node,
            trace_id: request.trace_id.as_deref(),
            caller: &request.caller,
            path: &request.path,
            model: &request.model,
            fallback: attempt.fallback.as_deref(),
            deployment: attempt.deployment.as_deref(),
            upstream_request_id: attempt.upstream_request_id.as_deref(),
            stream: request.is_stream,
            status: attempt.status,
            outcome: settlement.outcome,
            refused_by: attempt.refused_by.as_deref(),
            would_refuse: &request.would_refuse,
            input_tokens: settlement.tokens.input,
            cached_input_tokens: settlement.tokens.cached_input,
            cache_write_tokens: settlement.tokens.cache_write,
            output_tokens: settlement.tokens.output,
            max_tokens: request.max_tokens,
            prompt_bytes: request.prompt_bytes,
            reserved_tokens: settlement.reserved,
            charged_tokens: settlement.charged,
            caller_charged_tokens: settlement.charged_to_caller,
            cost_usd: settlement.cost.map(|cost| decimal(cost.total)),
            caller_charged_usd: settlement.cost.and_then(|cost| cost.caller).map(decimal),
            // Rounded up, as in `x-quotum-wait-ms`.
            wait_ms: attempt.wait.as_micros().div_ceil(1_000),
            sent_ms: attempt.sent.map(|time| time.as_millis()),
            first_byte_ms: attempt.first_byte.map(|time| time.as_millis()),
            first_token_ms: attempt.first_token.map(|time| time.as_millis()),
            duration_ms: self.duration.as_millis(),
        };

        // Serializing cannot fail, because every key is a string. `kubectl logs` prints records to a terminal.
        terminal::json(&(serde_json::to_string(&line).unwrap_or_default() + "\n"))
    }
}

fn decimal(amount: Usd) -> String {
    format!("{}.{:06}", amount.micros() / 1_000_000, amount.micros() % 1_000_000)
}

/// Returns the first [`MAX_TEXT`] bytes as text. Invalid UTF-8, and a character that is cut, become U+FFFD.
pub(super) fn shortened(bytes: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_TEXT)])
}

/// Returns the `caller` field: all labels, and the start of the key's hash and its name.
pub(super) fn caller(identity: &Identity, headers: &HeaderMap) -> BTreeMap<String, String> {
    let names = identity.entry.labels.names().chain(identity.entry.headers.keys().map(String::as_str));
    let labels = names.filter_map(|name| Some((name, shortened(identity.label(name, headers)?))));
    let key_name = identity.key_name().map(|name| ("key_name", name.into()));

    let fields = labels.chain([(KEY, identity.key_prefix())]).chain(key_name);
    fields.map(|(name, value)| (name.into(), value.into())).collect()
}

/// Returns the trace id in a W3C `traceparent` header, if it is valid.
pub(super) fn trace_id(headers: &HeaderMap) -> Option<String> {
    let id = headers.get("traceparent")?.to_str().ok()?.split('-').nth(1)?;
    let is_hex = id.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_valid = id.len() == 32 && is_hex && id.bytes().any(|byte| byte != b'0');
    is_valid.then(|| id.to_ascii_lowercase())
}

/// Returns the id that an upstream gave to its response.
pub(super) fn upstream_request_id(headers: &HeaderMap) -> Option<String> {
    UPSTREAM_IDS.iter().find_map(|name| headers.get(*name)).map(|id| shortened(id.as_bytes()).into())
}
