//! The lines of `check-config` for limits that admit less than their amount suggests.
//!
//! Sliding windows and token buckets are enforced in slices, which caps a burst and can lower the steady rate.

use std::collections::BTreeSet;
use std::time::Duration;

use super::callers::Callers;
use super::pod::Config;
use crate::Quota;
use crate::quota::{Slices, WindowKind};

/// A bucket that takes longer than this to fill gets a note. That includes limits per hour and per day.
const SLOW_FILL: Duration = Duration::from_secs(600);

/// Returns a line for each distinct sliding window or token bucket of the deployments, with any advice below it.
pub(in crate::config) fn of_deployments(config: &Config) -> Vec<String> {
    let quotas = config.deployments.iter().flat_map(|deployment| &deployment.quotas);
    describe("a deployment's", quotas, |quota| Some(quota.slices()), advice)
}

/// Returns a line for each distinct sliding window or token bucket of the rules and keys.
pub(in crate::config) fn of_callers(callers: &Callers) -> Vec<String> {
    let of_rules = callers.rules.iter().flat_map(|rule| &rule.quotas);
    let quotas = of_rules.chain(callers.keys.values().flat_map(|key| &key.quotas));
    describe("a caller's", quotas, |quota| Some(quota.for_callers()?.slices()), |_| Vec::new())
}

fn describe<'a>(
    owner: &str,
    quotas: impl Iterator<Item = &'a Quota>,
    slices: fn(Quota) -> Option<Slices>,
    advice: fn(Quota) -> Vec<String>,
) -> Vec<String> {
    let is_sliced = |quota: &&Quota| matches!(quota.kind(), WindowKind::Sliding { .. } | WindowKind::Bucket { .. });
    let lines = |quota: &Quota| {
        let slices = slices(*quota)?;
        if quota.amount() >= Quota::MAX_AMOUNT {
            return None;
        }

        let capacity = format!(
            "  {owner} limit of {}: the largest request or burst is {}, and steady load can use {:.0}%",
            quota.readable(),
            slices.max_spendable(),
            slices.steady_percent(quota.amount(), quota.window())
        );
        Some([capacity].into_iter().chain(advice(*quota)))
    };

    quotas.filter(is_sliced).collect::<BTreeSet<_>>().into_iter().filter_map(lines).flatten().collect()
}

/// Returns the settings with which a deployment's bucket serves more.
fn advice(quota: Quota) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some((burst, percent)) = quota.better_burst() {
        lines
            .push(format!("    Its refill is rounded down. With `burst: {burst}`, steady load can use {percent:.0}%."));
    }

    let slices = quota.slices();
    let fill = slices.length() * (slices.lifetime - 1) as u32;
    if fill > SLOW_FILL {
        let fill = match fill.as_secs().div_ceil(60) {
            minutes @ ..120 => format!("{minutes} minutes"),
            minutes => format!("{} hours", minutes.div_ceil(60)),
        };
        lines.push(format!(
            "    With first_window: admit, this bucket starts full. With wait, as in never_exceed, it is closed until \
             its next refill, and then starts nearly empty: a new fleet has {}, and needs up to {fill} to fill it.",
            slices.amount
        ));
    }
    lines
}
