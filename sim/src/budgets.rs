//! The script for a per-caller limit whose window is longer than a minute. The simulator calls any such limit a budget.
//!
//! Invariant: the script does not change when faults are removed from its plan, so a failure can be minimized.

use quotum::Quota;

use crate::Micros;

/// The number of callers. Each is active only for a part of the run.
pub(crate) const CALLERS: usize = 8;

/// The limit and the requests of one run.
#[derive(Clone, Debug)]
pub(crate) struct Budgets {
    pub(crate) window: Window,
    pub(crate) amount: u64,
    pub(crate) change: Option<Change>,
    /// The times at which a window ends during the run, in Unix milliseconds. They are computed without quotum's code.
    pub(crate) boundaries: Vec<u64>,
    pub(crate) requests: Vec<Spend>,
    /// When one pod starts to use all that is left, with small sequential requests.
    pub(crate) probe_at: Micros,
}

/// The kind and length of a budget's windows.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Window {
    Fixed(std::time::Duration),
    Day(quotum::ledger::Zone),
    Month(quotum::ledger::Zone),
}

/// A new amount, which the pods load one after another.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Change {
    pub(crate) at: Micros,
    pub(crate) pause: Micros,
    pub(crate) amount: u64,
}

/// One request.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Spend {
    pub(crate) at: Micros,
    pub(crate) caller: usize,
    /// The address number of the pod that gets it. If no pod serves there, another one does.
    pub(crate) slot: usize,
    pub(crate) cost: u64,
    /// Whether it uses `acquire`, and not `try_acquire`.
    pub(crate) waits: bool,
    /// How long the client waits before it hangs up, if it does.
    pub(crate) patience: Option<Micros>,
    /// The time from its admission to its settlement, and the amount that it settles at.
    pub(crate) hold: Micros,
    pub(crate) used: u64,
}

/// How long the final sequential requests may take.
pub(crate) const PROBE: Micros = 2_000_000;

impl Budgets {
    pub(crate) fn quota(&self, amount: u64) -> Quota {
        match self.window {
            Window::Fixed(length) => Quota::tokens(amount).per(length),
            Window::Day(zone) => Quota::tokens(amount).per_day(zone),
            Window::Month(zone) => Quota::tokens(amount).per_month(zone),
        }
    }

    /// Returns the number of the window that contains a time in Unix milliseconds.
    pub(crate) fn window_at(&self, ms: u64) -> usize {
        self.boundaries.iter().filter(|boundary| **boundary <= ms).count()
    }
}
