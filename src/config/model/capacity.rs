//! The lines of `check-config` for limits that admit less than their amount suggests.
//!
//! Sliding windows and token buckets are enforced in slices, which caps a burst and can lower the steady rate.

use std::collections::BTreeSet;

use super::callers::Callers;
use super::pod::Config;
use crate::Quota;
use crate::quota::{Slices, WindowKind};

/// Returns a line for each distinct sliding window or token bucket of the deployments.
pub(in crate::config) fn of_deployments(config: &Config) -> Vec<String> {
    let quotas = config.deployments.iter().flat_map(|deployment| &deployment.quotas);
    describe("a deployment's", quotas, |quota| Some(quota.slices()))
}

/// Returns a line for each distinct sliding window or token bucket of the rules and keys.
pub(in crate::config) fn of_callers(callers: &Callers) -> Vec<String> {
    let of_rules = callers.rules.iter().flat_map(|rule| &rule.quotas);
    let quotas = of_rules.chain(callers.keys.values().flat_map(|key| &key.quotas));
    describe("a caller's", quotas, |quota| Some(quota.for_callers()?.slices()))
}

fn describe<'a>(
    owner: &str,
    quotas: impl Iterator<Item = &'a Quota>,
    slices: fn(Quota) -> Option<Slices>,
) -> Vec<String> {
    let is_sliced = |quota: &&Quota| matches!(quota.kind(), WindowKind::Sliding { .. } | WindowKind::Bucket { .. });
    let line = |quota: &Quota| {
        let slices = slices(*quota).filter(|_| quota.amount() < Quota::MAX_AMOUNT)?;
        let steady = slices.amount as f64 * quota.window().duration().div_duration_f64(slices.length());
        Some(format!(
            "  {owner} limit of {}: the largest request or burst is {}, and steady load can use {:.0}%",
            quota.readable(),
            slices.max_spendable(),
            100.0 * steady / quota.amount() as f64
        ))
    };
    quotas.filter(is_sliced).collect::<BTreeSet<_>>().into_iter().filter_map(line).collect()
}
