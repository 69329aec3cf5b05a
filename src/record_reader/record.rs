//! The fields of a usage record that reports need. Unknown fields are ignored, because later releases may add some.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use crate::Usd;

/// The newest record format that this release reads.
const VERSION: u64 = 1;

/// One usage record. `docs/usage-records.md` describes the fields. An absent count is zero.
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
#[allow(missing_docs)]
pub struct Record {
    pub id: String,
    pub request_id: String,
    pub time: Timestamp,
    /// How long before `time` the attempt was sent.
    pub sent_ago: Duration,
    pub outcome: String,
    pub caller: BTreeMap<String, String>,
    pub node: Option<String>,
    pub path: Option<String>,
    pub model: Option<String>,
    pub fallback: Option<String>,
    pub deployment: Option<String>,
    pub refused_by: Option<String>,
    pub status: Option<u64>,
    pub input_tokens: u64,
    pub cached_input_tokens: u64,
    pub cache_write_tokens: u64,
    pub output_tokens: u64,
    pub charged_tokens: u64,
    pub caller_charged_tokens: Option<u64>,
    pub cost_usd: Option<Usd>,
    pub caller_charged_usd: Option<Usd>,
}

type Raw<'a> = Option<&'a RawValue>;

/// Any JSON object. The values are parsed later, so that an error can name its field.
#[derive(Deserialize)]
pub(super) struct Fields<'a> {
    /// Only log messages have a level.
    #[serde(borrow)]
    level: Raw<'a>,
    version: Raw<'a>,
    id: Raw<'a>,
    request_id: Raw<'a>,
    time: Raw<'a>,
    outcome: Raw<'a>,
    caller: Raw<'a>,
    node: Raw<'a>,
    path: Raw<'a>,
    model: Raw<'a>,
    fallback: Raw<'a>,
    deployment: Raw<'a>,
    refused_by: Raw<'a>,
    status: Raw<'a>,
    input_tokens: Raw<'a>,
    cached_input_tokens: Raw<'a>,
    cache_write_tokens: Raw<'a>,
    output_tokens: Raw<'a>,
    charged_tokens: Raw<'a>,
    caller_charged_tokens: Raw<'a>,
    cost_usd: Raw<'a>,
    caller_charged_usd: Raw<'a>,
    wait_ms: Raw<'a>,
    sent_ms: Raw<'a>,
    duration_ms: Raw<'a>,
}

impl Fields<'_> {
    /// Returns whether the object is meant to be a record, even if a required field is missing.
    pub(super) fn is_record(&self) -> bool {
        let typical = [self.id, self.request_id, self.outcome, self.charged_tokens];
        // A log shipper may add a level to a record.
        let needed = if self.is_log_message() { 3 } else { 2 };
        typical.iter().flatten().count() >= needed
    }

    pub(super) fn is_log_message(&self) -> bool {
        self.level.is_some()
    }

    pub(super) fn record(&self) -> Result<Record, String> {
        let text = |name, raw| optional::<String>(name, raw, "a string");
        let required = |name, raw| text(name, raw)?.ok_or_else(|| format!("the record has no `{name}`"));
        let number = |name: &str, raw: Raw<'_>| {
            raw.map(|raw| fixed_point(raw, 0).ok_or_else(|| format!("`{name}` is not a whole number"))).transpose()
        };
        let count = |name, raw| number(name, raw).map(Option::unwrap_or_default);

        let version = count("version", self.version)?;
        if version > VERSION {
            return Err(format!("the record has version {version}, which needs a later release of quotum"));
        }

        let dollars = |name: &str, raw: Raw<'_>| {
            let invalid = || format!("`{name}` is not an amount with at most six decimals");
            raw.map(|raw| fixed_point(raw, 6).map(Usd::from_micros).ok_or_else(invalid)).transpose()
        };

        let milliseconds = |raw: Raw<'_>| raw.and_then(|raw| fixed_point(raw, 0)).unwrap_or(0);
        let sent = milliseconds(self.sent_ms.or(self.wait_ms));
        let ended = milliseconds(self.duration_ms);

        Ok(Record {
            sent_ago: Duration::from_millis(ended.saturating_sub(sent)),
            id: required("id", self.id)?,
            request_id: required("request_id", self.request_id)?,
            time: required("time", self.time)?.parse().map_err(|_| "`time` is not an RFC 3339 timestamp")?,
            outcome: required("outcome", self.outcome)?,
            caller: optional("caller", self.caller, "an object of strings")?.unwrap_or_default(),
            node: text("node", self.node)?,
            path: text("path", self.path)?,
            model: text("model", self.model)?,
            fallback: text("fallback", self.fallback)?,
            deployment: text("deployment", self.deployment)?,
            refused_by: text("refused_by", self.refused_by)?,
            status: number("status", self.status)?,
            input_tokens: count("input_tokens", self.input_tokens)?,
            cached_input_tokens: count("cached_input_tokens", self.cached_input_tokens)?,
            cache_write_tokens: count("cache_write_tokens", self.cache_write_tokens)?,
            output_tokens: count("output_tokens", self.output_tokens)?,
            charged_tokens: count("charged_tokens", self.charged_tokens)?,
            caller_charged_tokens: self.caller_charged_tokens.and_then(|raw| fixed_point(raw, 0)),
            cost_usd: dollars("cost_usd", self.cost_usd)?,
            caller_charged_usd: dollars("caller_charged_usd", self.caller_charged_usd)?,
        })
    }
}

fn optional<T: DeserializeOwned>(name: &str, raw: Raw<'_>, expected: &str) -> Result<Option<T>, String> {
    raw.map(|raw| serde_json::from_str(raw.get()).map_err(|_| format!("`{name}` is not {expected}"))).transpose()
}

/// Parses a number as a count of its `decimals`-th decimal place, without rounding. It may be in a string or have
/// trailing zeros, because log stores export numbers in those forms.
fn fixed_point(raw: &RawValue, decimals: usize) -> Option<u64> {
    let text = raw.get().trim_matches('"');
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    if whole.is_empty() {
        return None;
    }

    let fraction = fraction.trim_end_matches('0');
    let padding = std::iter::repeat_n('0', decimals.checked_sub(fraction.len())?);

    let mut digits = whole.chars().chain(fraction.chars()).chain(padding);
    digits.try_fold(0u64, |number, digit| number.checked_mul(10)?.checked_add(digit.to_digit(10)?.into()))
}
