//! The clients of a per-caller limit whose window is longer than a minute. They follow the plan's script, and at the
//! end one pod uses all that is left. That shows both usage that the fleet has forgotten and quota that it has lost.
//!
//! Invariant: the oracle learns of every request, permit and refund, and of every datagram that a fault affects.

mod copies;
mod oracle;
mod steps;

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;

use quotum::ledger::MemoryLog;
use quotum::{CallerDenied, CallerPermit, Callers};

use self::copies::Copies;
use self::oracle::Oracle;
use super::waker::Woken;
use crate::Micros;
use crate::budgets::Spend;
use crate::scenario::Plan;

pub(super) use self::copies::MAX_DELAY;

/// A scheduled action of the clients.
#[derive(Debug)]
pub(super) enum Step {
    Request(Spend),
    /// A client hangs up if its request is still waiting.
    HangUp {
        replica: usize,
        number: usize,
    },
    Settle {
        replica: usize,
        number: usize,
    },
    /// The running pod with the lowest number from `next` on loads the new amount.
    Reload {
        next: usize,
    },
    StartProbe,
    EndProbe,
}

type Acquiring = Pin<Box<dyn Future<Output = Result<CallerPermit, CallerDenied>>>>;

/// One process's requests, by their number in the oracle.
#[derive(Default)]
pub(super) struct BudgetLoad {
    callers: Option<Callers>,
    waiting: BTreeMap<usize, (Spend, Acquiring)>,
    held: BTreeMap<usize, (Spend, CallerPermit)>,
    woken: Woken,
}

impl BudgetLoad {
    pub(super) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.held.is_empty()
    }
}

impl fmt::Debug for BudgetLoad {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BudgetLoad").field("held", &self.held.len()).finish_non_exhaustive()
    }
}

/// The fleet-wide state of the workload.
#[derive(Debug)]
pub(super) struct BudgetRun {
    oracle: Oracle,
    /// The amount that a process starts with.
    amount: u64,
    /// The usage log at each address number, if the plan persists state.
    logs: BTreeMap<usize, MemoryLog>,
    /// When the last pod loaded the new amount.
    changed_at: Option<Micros>,
    /// Whether the final sequential requests are running, and whether the fleet had recovered when they began.
    is_probing: bool,
    has_recovered: bool,
}

impl BudgetRun {
    pub(super) fn new(plan: &Plan) -> Self {
        let amount = plan.budgets.as_ref().map_or(0, |budgets| budgets.amount);
        // A new peer may withhold its messages about usage for the first second.
        let introduction = 1_500_000;
        let oracle = Oracle::new(Copies::new(plan.interval.as_micros() as Micros, introduction), amount);
        Self { oracle, amount, logs: BTreeMap::new(), changed_at: None, is_probing: false, has_recovered: false }
    }
}
