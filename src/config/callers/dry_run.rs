//! Validation of `mode` in the callers file, on a rule, a key or a single limit.

use serde_saphyr::{Location, Spanned};

use crate::config::model::callers::Observed;
use crate::config::yaml::limits::{self, Limit};
use crate::config::yaml::setting::{Check, Text};
use crate::layer::parts::Profile;

/// Returns the limits of a rule or a key that are only observed, or `None` if all are enforced. `has_slots` is whether it
/// has `max_parallel_requests`.
pub(super) fn observed(
    check: &mut Check<'_>,
    mode: &Text,
    limits: Option<&Spanned<Vec<Spanned<Limit>>>>,
    has_slots: bool,
    field: &str,
) -> Option<Box<Observed>> {
    let for_all = is_observed(check, mode, field).unwrap_or(false);
    if limits.is_none()
        && !has_slots
        && let Some(mode) = mode
    {
        let message = "has no effect without `limits` or `max_parallel_requests` beside it. Set it on the rule instead";
        check.problem(mode.referenced, format!("{field}.mode"), message);
    }

    let mut limits = limits.cloned();
    let mut indexes = 0..;
    if let Some(limits) = &mut limits {
        limits.value.retain(|limit| {
            let field = format!("{field}.limits[{}]", indexes.next().unwrap_or_default());
            is_observed(check, &limit.value.mode, &field).unwrap_or(for_all)
        });
    }
    let limits = limits.filter(|limits| !limits.value.is_empty());
    let slots = for_all && has_slots;
    if limits.is_none() && !slots {
        return None;
    }

    // Errors in the limits are reported when all of them are parsed.
    let quiet = &mut Check::new("", None);
    let budgets = limits::budgets(quiet, limits.as_ref(), field);
    let quotas = limits::quotas(quiet, limits, Location::UNKNOWN, field, Profile::none());
    Some(Box::new(Observed { quotas, budgets, slots }))
}

/// Parses a `mode`. Returns `None` if it is absent or invalid.
fn is_observed(check: &mut Check<'_>, mode: &Text, parent: &str) -> Option<bool> {
    let mode = mode.clone().map(|mode| check.written(mode, format!("{parent}.mode")));
    check.parsed(mode, |text| match text.to_ascii_lowercase().as_str() {
        "strict" => Ok(false),
        "observe" => Ok(true),
        _ => Err("is not a mode of per-caller limits. Write `strict`, or `observe` for a dry run".to_owned()),
    })
}
