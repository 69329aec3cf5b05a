//! Reading of `limits` and `max_parallel_requests`, which deployments and callers both have.

use std::mem::discriminant;
use std::num::NonZeroU64;
use std::time::Duration;

use serde::Deserialize;
use serde_saphyr::{Location, Spanned};

use super::section::Section;
use super::setting::{Check, Text, integer};
use super::tree::{Tree, json_of};
use crate::config::model::scalar::duration;
use crate::layer::parts::{Profile, paired_bucket};
use crate::ledger::{QuotaError, WindowKind, WindowLength};
use crate::pod::terms::WrittenKind;
use crate::pod::{quantity, terms, zone};
use crate::{Budget, BudgetError, Budgets, Quota, Unit, Usd};

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(in crate::config) struct Limit {
    pub(in crate::config) unit: Text,
    /// A whole number, or a fraction in a dollar limit.
    pub(in crate::config) amount: Text,
    pub(in crate::config) window: Text,
    pub(in crate::config) kind: Option<Spanned<Tree>>,
    /// Options of the window kind. They can also be nested inside `kind`.
    pub(in crate::config) parts: Option<Spanned<Tree>>,
    pub(in crate::config) burst: Option<Spanned<Tree>>,
    pub(in crate::config) time_zone: Option<Spanned<Tree>>,
    pub(in crate::config) at_once: Option<bool>,
    /// Only in the callers file.
    pub(in crate::config) mode: Text,
}

pub(in crate::config) fn quotas(
    check: &mut Check<'_>,
    written: Option<Spanned<Vec<Spanned<Limit>>>>,
    at: Location,
    field: &str,
    profile: &Profile,
) -> Vec<Quota> {
    quotas_and_buckets(check, written, at, field, profile).0
}

/// Returns the configured limits, and the token buckets that the provider enforces alongside them.
pub(in crate::config) fn quotas_and_buckets(
    check: &mut Check<'_>,
    written: Option<Spanned<Vec<Spanned<Limit>>>>,
    at: Location,
    field: &str,
    profile: &Profile,
) -> (Vec<Quota>, Vec<Quota>) {
    const EXAMPLE: &str = "at least one limit: { unit: tokens, amount: 100000, window: 60s }";
    let path = format!("{field}.limits");
    let or_none = if field.starts_with("deployments") { ", or `unlimited: true`" } else { "" };
    let hint = format!("{EXAMPLE}{or_none}, or max_parallel_requests");
    let Some(written) = check.required(written, at, &path, &hint) else {
        return Default::default();
    };
    if written.value.is_empty() {
        check.problem(written.referenced, path, format!("is empty. Write {EXAMPLE}"));
    }

    let mut quotas: Vec<Quota> = Vec::new();
    let mut buckets = Vec::new();
    for (i, limit) in written.value.into_iter().enumerate().filter(|(_, limit)| !is_budget(&limit.value)) {
        let at = limit.referenced;
        let field = format!("{field}.limits[{i}]");
        let has_explicit_kind = names_kind(&limit.value);
        let Some(quota) = quota(&mut Section { check, path: &field, at }, limit.value, profile) else { continue };

        if quota.kind().is_for_callers_only() && field.starts_with("deployments") {
            let message = format!(
                "a deployment can have a limit per {} only in dollars (unit: usd). For {}, use kind: day, or a fixed \
                 window such as 168h",
                quota.kind().name(),
                quota.unit()
            );
            check.problem(at, format!("{field}.kind"), message);
            continue;
        }

        if profile.pairs_buckets() && !has_explicit_kind {
            buckets.extend(paired_bucket(quota));
        }
        if quotas.iter().any(|other| same_window(*other, quota)) {
            let message =
                format!("duplicates an earlier limit on {} with the same window. Remove one of them", quota.unit());
            check.problem(at, field, message);
        } else {
            quotas.push(quota);
        }
    }

    quotas.shrink_to_fit(); // Long-lived, and there may be 10,000 of these vectors.
    buckets.retain(|bucket| !quotas.iter().any(|quota| same_window(*quota, *bucket)));
    (quotas, buckets)
}

/// Returns whether a limit has `kind` or one of its options, so that the provider's default kind does not apply.
fn names_kind(limit: &Limit) -> bool {
    limit.kind.is_some() || limit.parts.is_some() || limit.burst.is_some() || limit.time_zone.is_some()
}

/// Returns whether two limits have the same unit, window length and kind. A fixed and a sliding minute can be combined,
/// but two fixed minutes cannot.
fn same_window(one: Quota, other: Quota) -> bool {
    one.unit() == other.unit()
        && one.window() == other.window()
        && discriminant(&one.kind()) == discriminant(&other.kind())
}

/// Parses one limit. Without a `kind`, it gets the provider's default kind.
fn quota(section: &mut Section<'_, '_>, written: Limit, profile: &Profile) -> Option<Quota> {
    let names_kind = names_kind(&written);
    let amount_at = section.locate(&written.amount);
    let window_at = section.locate(&written.window);

    let units = Vec::from_iter(Unit::ALL.iter().map(|unit| unit.name()).chain(["usd"])).join(", ");
    let unit = section.required("unit", written.unit, &format!("one of: {units}"));
    let unit = section
        .get("unit", unit, |text| Unit::from_name(text).ok_or_else(|| format!("`{text}` is not one of: {units}")));

    let amount = section.required("amount", written.amount, "the number of units allowed per window, at least 1");
    let amount = section.get("amount", amount, |text| match integer(text)? {
        positive @ 1.. => Ok(positive.unsigned_abs()),
        amount => Err(format!("{amount} would let nothing through. A limit must be at least 1")),
    });

    let kind_at = section.locate(&written.kind);
    let beside = [("parts", written.parts), ("burst", written.burst), ("time_zone", written.time_zone)];
    let kind = kind(written.kind, beside).and_then(|kind| require_callers_burst(kind, section.path));
    let kind = kind.map_err(|message| section.problem("kind", kind_at, message)).ok();

    let window = match written.window {
        // If the kind is invalid, we cannot tell whether a window is required.
        None => section.required("window", calendar_length(kind?), "the window length, such as 60s"),
        window => section.get("window", window, duration),
    };

    let kind = kind?;
    let quota = Quota::new(unit?, amount?, window?).and_then(|quota| kind.apply(quota)).map_err(|error| {
        let (at, part) = match error {
            QuotaError::Window(_) | QuotaError::Day(_) | QuotaError::Calendar { .. } => (window_at, "window"),
            QuotaError::Parts(_) | QuotaError::Burst { .. } => (kind_at, "kind"),
            _ => (amount_at, "amount"),
        };
        section.problem(part, at, error.to_string());
    });
    let quota = quota.ok()?;

    let quota = if names_kind { quota } else { profile.with_default_kind(quota) };
    Some(match written.at_once {
        Some(true) => quota.at_once(),
        None if section.check.takes_over && quota.is_released_gradually() => quota.at_once(),
        _ => quota,
    })
}

/// Parses a window kind. `beside` has the options that are written next to `kind` instead of inside it.
fn kind(written: Option<Spanned<Tree>>, beside: [(&str, Option<Spanned<Tree>>); 3]) -> Result<WrittenKind, String> {
    let json = |tree: Spanned<Tree>| json_of(&tree.value);
    let beside: Vec<_> = beside.into_iter().filter_map(|(name, value)| Some((name, json(value?)))).collect();
    let beside = beside.iter().map(|(name, value)| (*name, value));
    terms::kind(written.map(json).as_ref(), beside, |name| zone::parse(name).map_err(|error| error.to_string()))
}

/// Rejects a caller's bucket without `burst`. The default is the size of a provider's bucket, so it suits deployments.
fn require_callers_burst(kind: WrittenKind, path: &str) -> Result<WrittenKind, String> {
    if kind == WrittenKind::DefaultBucket && !path.starts_with("deployments") {
        return Err("a caller's bucket needs its size. Add `burst`, for example with the same value as `amount`".into());
    }
    Ok(kind)
}

/// Returns whether a limit is in dollars.
pub(in crate::config) fn is_budget(limit: &Limit) -> bool {
    limit.unit.as_ref().is_some_and(|unit| unit.value.eq_ignore_ascii_case("usd"))
}

/// Parses the dollar limits in a list of limits. `field` is the path of the list's owner.
pub(in crate::config) fn budgets(
    check: &mut Check<'_>,
    written: Option<&Spanned<Vec<Spanned<Limit>>>>,
    field: &str,
) -> Vec<Budget> {
    let Some(written) = written else { return Vec::new() };
    let limits = written.value.iter().enumerate().filter(|(_, limit)| is_budget(&limit.value));
    let mut budgets: Vec<Budget> =
        limits.filter_map(|(i, limit)| budget(check, limit, &format!("{field}.limits[{i}]"))).collect();
    budgets.sort();

    let owner = if field.starts_with("deployments") { "deployment" } else { "caller" };
    if !budgets.is_empty()
        && let Err(error) = Budgets::check(owner, &budgets)
    {
        check.problem(written.referenced, format!("{field}.limits"), error.to_string());
    }
    budgets
}

fn budget(check: &mut Check<'_>, limit: &Spanned<Limit>, field: &str) -> Option<Budget> {
    let section = &mut Section { check, path: field, at: limit.referenced };
    let written = &limit.value;

    let amount = section.required("amount", written.amount.clone(), "the dollars allowed per window, such as 200");
    let amount = section.get("amount", amount, |text| {
        let dollars = number(text).and_then(Usd::from_dollars);
        dollars.ok_or_else(|| format!("`{text}` is not an amount of dollars. Write a number such as 200 or 0.5"))
    });

    let json = |tree: &Option<Spanned<Tree>>| tree.as_ref().map(|tree| json_of(&tree.value));
    let beside = [("parts", &written.parts), ("burst", &written.burst), ("time_zone", &written.time_zone)];
    let beside: Vec<_> = beside.into_iter().filter_map(|(name, value)| Some((name, json(value)?))).collect();
    let beside = beside.iter().map(|(name, value)| (*name, value));
    let zone = |name: &str| zone::parse(name).map_err(|error| error.to_string());
    let kind = terms::budget_kind(json(&written.kind).as_ref(), beside, zone);
    let kind = kind.and_then(|kind| require_callers_burst(kind, field));
    let kind = kind.map_err(|message| section.problem("kind", section.locate(&written.kind), message)).ok()?;

    let hint = "the window's length, such as 1h, or `kind: month` instead";
    let window = match written.window.clone() {
        None => section.required("window", calendar_length(kind), hint),
        window => section.get("window", window, duration),
    };

    // Only a bucket without `burst` is incomplete. Its size is then the amount.
    let burst = NonZeroU64::new(amount?.micros()).unwrap_or(NonZeroU64::MIN);
    let kind = kind.complete().unwrap_or(WindowKind::Bucket { burst });
    let budget = Budget::new(amount?, window?, kind).map_err(|error| {
        let (part, text) = match error {
            BudgetError::ZeroAmount | BudgetError::AmountTooLarge(_) => ("amount", &written.amount),
            BudgetError::Burst { .. } => ("kind", &None),
            _ => ("window", &written.window),
        };
        section.problem(part, section.locate(text), error.to_string());
    });
    budget.ok()
}

/// Returns the nominal length of a calendar window, which needs no `window`.
fn calendar_length(kind: WrittenKind) -> Option<Duration> {
    let kind = kind.complete()?;
    if kind.zone().is_some() { kind.nominal_length().map(WindowLength::duration) } else { None }
}

/// Parses a number of dollars, which may have a dollar sign.
pub(in crate::config) fn number(text: &str) -> Option<f64> {
    quantity::amount(text.trim().trim_start_matches('$'))
}

/// Parses the `max_parallel_requests` of a deployment, a per-caller rule or a key, whose path is `field`.
pub(in crate::config) fn slots(check: &mut Check<'_>, written: Option<&Spanned<Tree>>, field: &str) -> Option<u32> {
    let written = written?;
    let limit = terms::max_parallel_requests(&json_of(&written.value));
    limit.map_err(|problem| check.problem(written.referenced, slots_path(field), problem.message)).ok()
}

/// Returns how long a caller's request may queue for one of its slots.
pub(in crate::config) fn slot_wait(
    check: &mut Check<'_>,
    written: Text,
    has_slots: bool,
    parent: &str,
) -> Option<Duration> {
    let field = format!("{parent}.wait");
    if !has_slots && let Some(written) = &written {
        let message = "needs `max_parallel_requests` beside it. To wait for tokens, set `wait` on the deployment";
        check.problem(written.referenced, field.clone(), message);
    }

    let range = (Duration::ZERO, Duration::from_secs(600));
    written.is_some().then(|| check.duration(written, &field, Duration::ZERO, range))
}

pub(in crate::config) fn slots_path(parent: &str) -> String {
    format!("{parent}.max_parallel_requests")
}
