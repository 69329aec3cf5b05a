//! Parallel execution of seeds, with determinism checks and minimization of failing fault schedules.
//!
//! Invariant: results do not depend on the number or speed of threads.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;

use crate::canary::Canary;
use crate::fleet::{Outcome, RunOptions};
use crate::oracle::Violation;
use crate::panics::run_here;
use crate::process;
use crate::scenario::{Layer, Plan, Scenario};

/// Runs a plan. A panic anywhere is a violation.
pub(crate) fn run_plan(plan: &Plan, options: RunOptions) -> Result<Outcome, Violation> {
    match plan.layer {
        Layer::Events => run_here(plan, options),
        Layer::Turmoil => process::run(plan, options),
    }
}

/// Runs a seed. If `twice` is set, runs it again and requires the same trace hash.
pub(crate) fn run_seed(
    scenario: &Scenario,
    seed: u64,
    twice: bool,
    canary: Option<Canary>,
) -> Result<Outcome, Violation> {
    let plan = scenario.plan(seed);
    let options = RunOptions { canary, ..RunOptions::default() };
    let outcome = run_plan(&plan, options)?;

    if twice {
        let again = run_plan(&plan, options)?;
        if again.hash != outcome.hash {
            return Err(Violation {
                at: 0,
                invariant: "determinism",
                text: format!("trace hash {:016x}, then {:016x}", outcome.hash, again.hash),
            });
        }
    }
    Ok(outcome)
}

/// Calls `work` for `0..count` in parallel and passes the results to `take` in order.
pub(crate) fn in_parallel<T: Send>(count: usize, work: impl Fn(usize) -> T + Sync, mut take: impl FnMut(usize, T)) {
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let next = AtomicUsize::new(0);
    let (tx, rx) = mpsc::channel();

    thread::scope(|scope| {
        for _ in 0..threads {
            let tx = tx.clone();
            let next = &next;
            let work = &work;
            scope.spawn(move || {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= count || tx.send((number, work(number))).is_err() {
                        return;
                    }
                }
            });
        }
        drop(tx);

        // Results arrive in any order, so hold each one until all earlier ones have been passed on.
        let mut early = std::collections::BTreeMap::new();
        let mut due = 0;
        for (number, result) in rx {
            early.insert(number, result);
            while let Some(result) = early.remove(&due) {
                take(due, result);
                due += 1;
            }
        }
    });
}

/// Removes as many faults as possible from a plan while it still violates the same invariant.
pub(crate) fn shrink(plan: &Plan, violation: &Violation, canary: Option<Canary>) -> Plan {
    let still_fails = |plan: &Plan| match run_plan(plan, RunOptions { canary, ..RunOptions::default() }) {
        Ok(outcome) => outcome.violation.is_some_and(|found| found.invariant == violation.invariant),
        Err(found) => found.invariant == violation.invariant,
    };

    let mut smallest = plan.clone();
    let mut size = smallest.faults.len();
    while size > 0 {
        let mut start = 0;
        while start < smallest.faults.len() {
            let mut smaller = smallest.clone();
            let end = (start + size).min(smaller.faults.len());
            smaller.faults.drain(start..end);
            if still_fails(&smaller) {
                smallest = smaller;
            } else {
                start = end;
            }
        }
        size /= 2;
    }
    smallest
}
