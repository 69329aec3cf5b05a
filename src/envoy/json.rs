//! The protobuf JSON mapping of the rate limit messages, for the `/json` endpoint.
//!
//! As in gRPC, unknown fields are ignored, so that a newer client's calls are still counted.

use prost_types::value::Kind;
use prost_types::{ListValue, Struct};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::message::{Code, Descriptor, Entry, Override, RateLimitResponse, Request, Status};
use crate::config::model::rules::Period;

/// The names of the values of `quota_mode`, indexed by number.
const QUOTA_MODES: [&str; 4] = ["DEFAULT", "CHECK_AND_CONSUME", "CHECK", "CONSUME"];

#[derive(Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[derive(Default)]
struct JsonRequest {
    domain: String,
    descriptors: Vec<JsonDescriptor>,
    #[serde(alias = "hits_addend")]
    hits_addend: Number,
    #[serde(alias = "quota_mode")]
    quota_mode: Option<Name>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct JsonDescriptor {
    entries: Vec<JsonEntry>,
    limit: Option<JsonLimit>,
    #[serde(alias = "hits_addend")]
    hits_addend: Option<Number>,
    #[serde(alias = "is_negative_hits")]
    is_negative_hits: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct JsonEntry {
    key: String,
    value: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct JsonLimit {
    #[serde(alias = "requests_per_unit")]
    requests_per_unit: Number,
    unit: Name,
    #[serde(alias = "unit_multiplier")]
    unit_multiplier: Option<Number>,
}

/// An integer, which protobuf JSON also allows as a string.
#[derive(Deserialize)]
#[serde(untagged)]
enum Number {
    Digits(u64),
    Text(String),
}

impl Default for Number {
    fn default() -> Self {
        Self::Digits(0)
    }
}

impl Number {
    fn read(&self) -> Option<u64> {
        match self {
            Self::Digits(number) => Some(*number),
            Self::Text(text) => text.parse().ok(),
        }
    }
}

/// An enum value, given by name or by number.
#[derive(Deserialize)]
#[serde(untagged)]
enum Name {
    Number(i32),
    Text(String),
}

impl Default for Name {
    fn default() -> Self {
        Self::Number(0)
    }
}

/// Parses a JSON rate limit request. Returns `None` if it is invalid.
pub(super) fn read(text: &[u8]) -> Option<Request> {
    let request: JsonRequest = serde_json::from_slice(text).ok()?;

    let descriptors = request.descriptors.into_iter().map(|descriptor| {
        let limit = match descriptor.limit {
            None => None,
            Some(limit) => Some(Override {
                requests_per_unit: u32::try_from(limit.requests_per_unit.read()?).ok()?,
                unit: match limit.unit {
                    Name::Number(number) => number,
                    Name::Text(name) => Period::number_of(&name)?,
                },
                unit_multiplier: match limit.unit_multiplier {
                    None => None,
                    Some(multiplier) => Some(u32::try_from(multiplier.read()?).ok()?),
                },
            }),
        };

        let hits_addend = match &descriptor.hits_addend {
            None => None,
            Some(hits) => Some(hits.read()?),
        };

        let entries = descriptor.entries.into_iter().map(|entry| Entry { key: entry.key, value: entry.value });
        let is_negative_hits = descriptor.is_negative_hits;
        Some(Descriptor { entries: entries.collect(), limit, hits_addend, is_negative_hits })
    });

    let quota_mode = match request.quota_mode.unwrap_or_default() {
        Name::Number(number) => number,
        Name::Text(name) => QUOTA_MODES.iter().position(|known| *known == name)? as i32,
    };

    let hits_addend = u32::try_from(request.hits_addend.read()?).ok()?;
    Some(Request { domain: request.domain, descriptors: descriptors.collect::<Option<_>>()?, hits_addend, quota_mode })
}

/// Converts a response to JSON. Fields with default values are omitted.
pub(super) fn write(response: &RateLimitResponse) -> Value {
    let mut all = Map::from_iter([("overallCode".to_owned(), json!(code(response.overall_code)))]);

    if !response.statuses.is_empty() {
        all.insert("statuses".into(), response.statuses.iter().map(status).collect());
    }
    if !response.response_headers_to_add.is_empty() {
        let headers = response.response_headers_to_add.iter();
        let headers = headers.map(|header| json!({ "key": header.key, "value": header.value }));
        all.insert("responseHeadersToAdd".into(), headers.collect());
    }
    if let Some(metadata) = &response.dynamic_metadata {
        all.insert("dynamicMetadata".into(), Value::Object(from_struct(metadata)));
    }
    if let Some(name) = QUOTA_MODES.get(response.quota_mode as usize).filter(|_| response.quota_mode != 0) {
        all.insert("quotaMode".into(), json!(name));
    }

    Value::Object(all)
}

fn status(status: &Status) -> Value {
    let mut all = Map::from_iter([("code".to_owned(), json!(code(status.code)))]);

    if let Some(limit) = &status.current_limit {
        let unit = Period::numbered(limit.unit).map(Period::name).unwrap_or_default();
        let mut shown = Map::from_iter([("unit".to_owned(), json!(unit))]);
        if limit.requests_per_unit > 0 {
            shown.insert("requestsPerUnit".into(), json!(limit.requests_per_unit));
        }
        if !limit.name.is_empty() {
            shown.insert("name".into(), json!(limit.name));
        }
        all.insert("currentLimit".into(), Value::Object(shown));
    }

    if status.limit_remaining > 0 {
        all.insert("limitRemaining".into(), json!(status.limit_remaining));
    }
    if let Some(duration) = &status.duration_until_reset {
        all.insert("durationUntilReset".into(), json!(format!("{}s", duration.seconds)));
    }

    Value::Object(all)
}

fn code(code: i32) -> &'static str {
    match Code::try_from(code) {
        Ok(Code::Ok) => "OK",
        Ok(Code::OverLimit) => "OVER_LIMIT",
        _ => "UNKNOWN",
    }
}

/// Converts a JSON object to a `google.protobuf.Struct`.
pub(super) fn to_struct(map: Map<String, Value>) -> Struct {
    Struct { fields: map.into_iter().map(|(name, value)| (name, to_value(value))).collect() }
}

fn to_value(value: Value) -> prost_types::Value {
    let kind = match value {
        Value::Null => Kind::NullValue(0),
        Value::Bool(is_so) => Kind::BoolValue(is_so),
        Value::Number(number) => Kind::NumberValue(number.as_f64().unwrap_or_default()),
        Value::String(text) => Kind::StringValue(text),
        Value::Array(list) => Kind::ListValue(ListValue { values: list.into_iter().map(to_value).collect() }),
        Value::Object(map) => Kind::StructValue(to_struct(map)),
    };
    prost_types::Value { kind: Some(kind) }
}

pub(super) fn from_struct(fields: &Struct) -> Map<String, Value> {
    fields.fields.iter().map(|(name, value)| (name.clone(), from_value(value))).collect()
}

fn from_value(value: &prost_types::Value) -> Value {
    match &value.kind {
        None | Some(Kind::NullValue(_)) => Value::Null,
        Some(Kind::BoolValue(is_so)) => json!(is_so),
        Some(Kind::NumberValue(number)) => json!(number),
        Some(Kind::StringValue(text)) => json!(text),
        Some(Kind::ListValue(list)) => list.values.iter().map(from_value).collect(),
        Some(Kind::StructValue(fields)) => Value::Object(from_struct(fields)),
    }
}
