//! Parser for a limit's `kind` of window. Its options may be nested (`kind: { bucket: { burst: 5 } }`) or given as
//! sibling fields (`kind: bucket, burst: 5`).

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use serde_json::Value;

use super::value::{quoted, whole};
use crate::ledger::{WindowKind, Zone};
use crate::quota::{Quota, QuotaError, Usd};

const KINDS: &str = "use fixed, sliding, bucket, day, week, month or year";

/// A kind of window as it is written, before the limit's amount is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WrittenKind {
    /// A kind with all its options.
    Complete(WindowKind),
    /// A bucket without `burst`, whose size follows from the amount.
    DefaultBucket,
}

impl WrittenKind {
    /// Returns the kind, unless it depends on the amount.
    pub const fn complete(self) -> Option<WindowKind> {
        match self {
            Self::Complete(kind) => Some(kind),
            Self::DefaultBucket => None,
        }
    }

    /// Returns the quota with this kind. The default bucket is the one that `provider` gives a limit.
    ///
    /// # Errors
    /// If the amount or the window does not fit the kind.
    pub fn apply(self, quota: Quota) -> Result<Quota, QuotaError> {
        match self {
            Self::Complete(kind) => quota.of_kind(kind),
            Self::DefaultBucket => {
                let burst = NonZeroU64::new(quota.amount()).unwrap_or(NonZeroU64::MIN);
                quota.of_kind(WindowKind::Bucket { burst }).map(|whole| whole.default_bucket().unwrap_or(whole))
            }
        }
    }
}

/// Parses a kind of window. `zone` resolves a time zone name.
///
/// # Errors
/// If the kind or an option is invalid. The message shows the correct form.
pub fn kind<'a>(
    written: Option<&'a Value>,
    beside: impl IntoIterator<Item = (&'a str, &'a Value)>,
    zone: impl FnOnce(&str) -> Result<Zone, String>,
) -> Result<WrittenKind, String> {
    parse(written, beside, zone, whole, "a whole number of at least 1")
}

/// Like [`kind`], but for a budget. A burst is written in dollars and returned in millionths of a dollar.
///
/// # Errors
/// If the kind or an option is invalid. The message shows the correct form.
pub fn budget_kind<'a>(
    written: Option<&'a Value>,
    beside: impl IntoIterator<Item = (&'a str, &'a Value)>,
    zone: impl FnOnce(&str) -> Result<Zone, String>,
) -> Result<WrittenKind, String> {
    let micros = |burst: &Value| {
        let dollars = burst.as_f64().or_else(|| crate::pod::quantity::amount(burst.as_str()?))?;
        Usd::from_dollars(dollars).map(Usd::micros)
    };
    parse(written, beside, zone, micros, "a number of dollars above 0")
}

fn parse<'a>(
    written: Option<&'a Value>,
    beside: impl IntoIterator<Item = (&'a str, &'a Value)>,
    zone: impl FnOnce(&str) -> Result<Zone, String>,
    parse_burst: impl Fn(&Value) -> Option<u64>,
    valid_burst: &str,
) -> Result<WrittenKind, String> {
    let (name, inside) = match written {
        None => ("fixed", None),
        Some(Value::String(name)) => (name.as_str(), None),
        Some(Value::Object(kinds)) => match kinds.iter().next() {
            Some((name, Value::Object(settings))) if kinds.len() == 1 => (name.as_str(), Some(settings)),
            Some((name, other)) if kinds.len() == 1 => {
                return Err(format!("the settings of `{name}` must be a map, not {}; {KINDS}", quoted(other)));
            }
            _ => return Err(format!("must name exactly one kind of window; {KINDS}")),
        },
        Some(other) => return Err(format!("{} is not a kind of window; {KINDS}", quoted(other))),
    };

    let inside = inside.into_iter().flatten().map(|(setting, value)| (setting.as_str(), value));
    let mut settings: BTreeMap<&str, &Value> = inside.chain(beside).collect();

    let kind = match name {
        "fixed" => WrittenKind::Complete(WindowKind::Fixed),
        "sliding" => WrittenKind::Complete(match settings.remove("parts") {
            None => WindowKind::SLIDING,
            Some(parts) => {
                let wrong =
                    format!("{} is not a valid number of parts. Use 1 to {}", quoted(parts), WindowKind::MAX_PARTS);
                WindowKind::Sliding { parts: whole(parts).and_then(|parts| parts.try_into().ok()).ok_or(wrong)? }
            }
        }),
        "bucket" => match settings.remove("burst") {
            None | Some(Value::Null) => WrittenKind::DefaultBucket,
            Some(burst) => {
                let wrong = format!("{} is not a burst size. Write {valid_burst}", quoted(burst));
                let burst = parse_burst(burst).and_then(NonZeroU64::new).ok_or(wrong)?;
                WrittenKind::Complete(WindowKind::Bucket { burst })
            }
        },
        _ => {
            let in_utc = WindowKind::calendar(name, Zone::UTC);
            let in_utc = in_utc.ok_or_else(|| format!("`{name}` is not a kind of window; {KINDS}"))?;
            WrittenKind::Complete(match settings.remove("time_zone") {
                None => in_utc,
                Some(Value::String(text)) => WindowKind::calendar(name, zone(text)?).unwrap_or(in_utc),
                Some(other) => {
                    return Err(format!(
                        "{} is not a time zone; write one like Europe/Berlin or '+02:00'",
                        quoted(other)
                    ));
                }
            })
        }
    };

    // Each kind has removed the settings that it reads.
    match settings.keys().next() {
        Some(setting) => Err(format!("`{setting}` is not a setting of {name} windows")),
        None => Ok(kind),
    }
}
