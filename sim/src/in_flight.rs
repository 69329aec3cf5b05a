//! The script for limits on requests in flight: one for the deployment, and one for each caller.
//!
//! Invariant: the script does not change when faults are removed from its plan, so a failure can be minimized.

use std::ops::Range;

use crate::Micros;

/// The number of callers.
pub(crate) const CALLERS: usize = 3;

/// How long the final check may take, in which the fleet must provide all slots.
pub(crate) const PROBE: Micros = 2_000_000;

/// The limits and the requests of one run.
#[derive(Clone, Debug)]
pub(crate) struct InFlight {
    pub(crate) limit: u32,
    pub(crate) caller_limit: u32,
    pub(crate) requests: Vec<Call>,
    /// When the final check begins. All other requests have ended by then.
    pub(crate) probe_at: Micros,
    /// The period in which the use of the deployment's slots is measured, as the run's efficiency.
    pub(crate) measured: Option<Range<Micros>>,
}

/// One request.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Call {
    pub(crate) at: Micros,
    /// The caller whose slot it needs, or `None` for one of the deployment's.
    pub(crate) caller: Option<usize>,
    /// Selects the pod, among those that are ready.
    pub(crate) pod: usize,
    /// How long it may queue. With `None` it uses `try_acquire`.
    pub(crate) wait: Option<Micros>,
    /// How long the client waits before it hangs up, if it does. That also ends a request that has started.
    pub(crate) patience: Option<Micros>,
    /// How long the response takes.
    pub(crate) hold: Micros,
}
