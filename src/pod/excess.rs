//! Usage above a limit in a pod's status, with the settings that prevent it.

use crate::ledger::LostPods;
use crate::telemetry::{Excess, Limit, ShownMode};
use crate::{Limiter, Unit};

/// Returns a limit's largest recent excess. `reserves_bound` returns whether a deployment is known to have
/// `reserve: bound`.
pub(super) fn of(limiter: &Limiter, limit: &Limit, reserves_bound: impl Fn(&str) -> bool) -> Option<Excess> {
    let excess = limiter.with_ledger(|ledger, now| ledger.excess(&limit.limit_id, now))?;
    let unit = excess.quota.unit();

    let is_bound = limit.deployments.iter().flatten().all(|id| reserves_bound(id));
    let may_be_cut_off =
        limiter.with_ledger(|ledger, _| ledger.fleet().attached && ledger.lost_pods() != LostPods::Keep);
    let other_cause = if may_be_cut_off { " A pod or site that was cut off can also cause it." } else { "" };
    let resolve = advice(limit, unit, is_bound) + other_cause;

    Some(Excess {
        quota: excess.quota.to_string(),
        unit: unit.name().to_owned(),
        amount: excess.amount,
        percent: excess.percent(),
        at_unix_ms: excess.at.unix_ms(),
        resolve,
    })
}

/// Returns how to prevent an excess. `is_bound` is whether all of the limit's deployments have `reserve: bound`.
fn advice(limit: &Limit, unit: Unit, is_bound: bool) -> String {
    let counts_input = matches!(unit, Unit::Tokens | Unit::InputTokens);
    let counts_output = matches!(unit, Unit::Tokens | Unit::OutputTokens);
    let steps = [
        (!limit.mismatches.is_empty(), "give all pods the same limits"),
        (limit.mode != ShownMode::Strict, "use `mode: strict`"),
        (unit != Unit::Requests && !is_bound, "use `reserve: bound`"),
        (counts_output, "send `max_tokens` with every request"),
        (counts_input && is_bound, "leave room for server-side history and tools, which have no bound"),
    ];

    let steps = Vec::from_iter(steps.into_iter().filter_map(|(applies, step)| applies.then_some(step)));
    match steps.as_slice() {
        [] => "Check whether the limit or its mode has changed, or a live pod was declared dead.".to_owned(),
        [step] => format!("To prevent it, {step}."),
        [steps @ .., last] => format!("To prevent it, {}, and {last}.", steps.join(", ")),
    }
}
