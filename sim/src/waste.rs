//! The oracle for wasted quota. Its reference is one pod with the fleet's configuration and the same clients.

use crate::fleet::{self, Outcome, RunOptions};
use crate::oracle::Violation;
use crate::scenario::Plan;

/// The scenario that this oracle judges.
pub(crate) const SCENARIO: &str = "waste";

/// The invariant that this oracle checks.
pub(crate) const INVARIANT: &str = "the fleet serves what one pod serves";

/// The percentage of one pod's traffic that a healthy fleet must serve, apart from one request of rounding.
const MIN_PERCENT: u64 = 90;

/// Runs a plan. If it has metered traffic, also runs it with one pod and compares what the two served.
pub(crate) fn run(plan: &Plan, options: RunOptions) -> Outcome {
    let mut outcome = fleet::run(plan, options);
    let Some(traffic) = plan.traffic else { return outcome };
    if outcome.violation.is_some() || plan.scenario != SCENARIO {
        return outcome;
    }

    let reference = fleet::run(&Plan { slots: 1, ..plan.clone() }, options);
    if reference.violation.is_some() {
        return reference;
    }

    let fleet = outcome.served.total;
    let alone = reference.served.total;
    if alone > 0 {
        outcome.reached.insert("one pod serves traffic");
        outcome.efficiency = Some(fleet as f64 / alone as f64);
    }

    if (fleet + reference.served.largest_request) * 100 < alone * MIN_PERCENT {
        let quotas: Vec<String> = plan.quotas.iter().map(ToString::to_string).collect();
        let text = format!(
            "{} pods served {}% of one pod's {alone} tokens under {}, {}, {} classes, {:?} load, {traffic:?}",
            plan.slots,
            fleet * 100 / alone,
            quotas.join(" and "),
            plan.mode,
            plan.classes.len(),
            plan.workload.shape
        );
        outcome.violation = Some(Violation { at: plan.end, invariant: INVARIANT, text });
    }
    outcome
}
