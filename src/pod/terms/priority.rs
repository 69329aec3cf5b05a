//! Conversion of LiteLLM's `priority_reservation` into class weights.

use std::collections::BTreeMap;

use serde_json::Value;

use super::value::{Problem, number, quoted};
use crate::Unit;
use crate::ledger::{DEFAULT_CLASS, MAX_CLASSES};

/// LiteLLM's default for the fraction reserved for API keys without a priority.
const DEFAULT_FRACTION: f64 = 0.25;

/// The weight of a fraction of 1.0, which is 100% of a limit. Also the largest fraction accepted: larger ones are
/// clamped, so no weight exceeds 1,000,000.
const SCALE: f64 = 1_000.0;

/// Returns the classes of a deployment with these per-minute limits, or none if nothing is reserved.
///
/// `settings` is a map with LiteLLM's `priority_reservation` and `priority_reservation_settings`.
///
/// # Errors
/// If a value is not a number, or there are too many classes.
pub fn class_weights(settings: &Value, limits: &[(Unit, u64)]) -> Result<Vec<(String, u32)>, Problem> {
    const RESERVATION: &str = "priority_reservation";
    const SETTINGS: &str = "priority_reservation_settings";

    let mut fractions = BTreeMap::new();
    for (name, written) in settings[RESERVATION].as_object().into_iter().flatten() {
        if !written.is_null() {
            let fraction = fraction(written, limits).map_err(|problem| problem.under(name).under(RESERVATION))?;
            fractions.insert(name.as_str(), fraction);
        }
    }
    if fractions.is_empty() {
        return Ok(Vec::new());
    }

    // The default class gets its fraction from `default_priority` instead.
    fractions.remove(DEFAULT_CLASS);
    if fractions.len() > MAX_CLASSES {
        let message = format!(
            "has too many priorities. At most {MAX_CLASSES} are supported, so merge priorities that have equal shares"
        );
        return Err(Problem::new(message).under(RESERVATION));
    }

    let default = amount(&settings[SETTINGS]["default_priority"], DEFAULT_FRACTION);
    let default = default.map_err(|problem| problem.under("default_priority").under(SETTINGS))?;

    let weight = |fraction: f64| (fraction.min(SCALE) * SCALE).round() as u32;
    let all = fractions.into_iter().chain([(DEFAULT_CLASS, default)]);
    Ok(all.map(|(name, fraction)| (name.to_owned(), weight(fraction))).collect())
}

/// Parses a reservation as a fraction of the limit. It is either a fraction already, or an absolute `tpm` or `rpm`.
fn fraction(written: &Value, limits: &[(Unit, u64)]) -> Result<f64, Problem> {
    if !written.is_object() {
        return amount(written, 0.0);
    }

    let value = amount(&written["value"], 1.0).map_err(|problem| problem.under("value"))?;
    let unit = [("tpm", Unit::Tokens), ("rpm", Unit::Requests)].into_iter().find(|(name, _)| written["type"] == *name);
    let limit = unit.and_then(|(_, unit)| limits.iter().find(|(limited, amount)| *limited == unit && *amount > 0));
    Ok(limit.map_or(value, |(_, amount)| value / *amount as f64))
}

fn amount(written: &Value, if_absent: f64) -> Result<f64, Problem> {
    if written.is_null() {
        return Ok(if_absent);
    }
    number(written)
        .map(|number| number.max(0.0))
        .ok_or_else(|| Problem::new(format!("{} is not a number", quoted(written))))
}
