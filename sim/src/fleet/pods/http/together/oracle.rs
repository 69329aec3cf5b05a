//! The checks of the `together` scenario. Each allowance is a row of docs/failures.md.

use std::collections::BTreeSet;

use super::traffic::Exchange;
use crate::catalogue::EPOCH_MS;
use crate::fleet::Outcome;
use crate::oracle::{Figures, Violation};
use crate::scenario::Plan;
use crate::together::{BUDGET, Limits, Outage, Script, Step, WINDOW};

/// Returns the cents that the upstream bills for a user.
pub(super) fn billed(exchanges: &[Exchange], user: usize) -> u64 {
    exchanges
        .iter()
        .filter(|exchange| exchange.request.user == user && exchange.upstream.is_some())
        .map(|exchange| exchange.request.uses)
        .sum()
}

pub(super) fn check(plan: &Plan, script: &Script, all: &[Exchange]) -> Outcome {
    let has = |step| script.steps.iter().any(|(_, other)| *other == step);
    let largest =
        |of: fn(&Limits) -> u64| of(&script.limits[0]).max(of(&script.limits[usize::from(has(Step::Reload))]));

    // A new pod that gives up on a live peer may add a share. Budgets have no such exception.
    let gives_up = script.outage == Outage::Partition && has(Step::Rollout) && plan.uses_headless_service();
    let with_share = |limit: u64| limit + if gives_up { limit.div_ceil(plan.slots as u64) } else { 0 };
    let window = |at: u64| (EPOCH_MS + plan.phase / 1_000 + at) / WINDOW;

    let mut violations = Vec::new();
    let mut reached = BTreeSet::new();
    let mut windows = BTreeSet::new();
    reached.extend((script.outage != Outage::None && has(Step::Rollout)).then_some("together: rollout in an outage"));

    for (id, exchange) in all.iter().enumerate() {
        let mut violated = |invariant, why: String| {
            violations.push(Violation { at: exchange.sent * 1_000, invariant, text: format!("{why}: {exchange:?}") });
        };
        match exchange.status {
            200 => {}
            _ if exchange.request.is_due => violated("what fits is served", "it fits every limit".into()),
            429 => {}
            _ if exchange.was_killed => {}
            _ => violated("every request gets a response", "its pod was not killed".into()),
        }

        let Some(at) = exchange.upstream.as_ref().map(|open| open.start) else { continue };
        let user = exchange.request.user;
        windows.insert(window(at));
        reached.extend((at > exchange.sent + 300).then_some("together: a request waited"));

        let served = || all.iter().filter_map(|other| Some((other, other.upstream.as_ref()?)));
        let arrived = served().filter(|(_, open)| window(open.start) == window(at));
        let open = served().filter(|(_, open)| open.contains(&at));
        // Callers' limits have no boundary guard, so a request that waited may be charged to either window.
        let own =
            arrived.clone().filter(|(other, _)| other.request.user == user && window(other.sent) == window(at)).count();
        let own_open = open.clone().filter(|(other, _)| other.request.user == user).count();
        for (used, limit, situation) in [
            (
                arrived.count() as u64,
                with_share(largest(|limits| limits.requests)),
                "together: the requests were used up",
            ),
            (open.count() as u64, with_share(largest(|limits| limits.slots)), "together: the slots were all in use"),
            (
                own as u64,
                with_share(largest(|limits| limits.user_requests)),
                "together: a user's requests were used up",
            ),
            (own_open as u64, largest(|limits| limits.user_slots), "together: a user's slots were all in use"),
            (billed(&all[..=id], user), BUDGET, "together: a budget was used up"),
        ] {
            reached.extend((used == limit).then_some(situation));
            if used > limit {
                violated("no limit is exceeded", format!("{situation}, with {used} of {limit}"));
            }
        }
    }

    let count = |status| all.iter().filter(|exchange| exchange.status == status).count() as u64;
    let windows = windows.len() as u64;
    let offered = all.len() as u64;
    let figures = Figures { windows, offered, admitted: count(200), rejected: count(429), ..Figures::default() };
    Outcome { violation: violations.into_iter().next(), figures, reached, ..Outcome::default() }
}
