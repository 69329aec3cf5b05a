//! Per-deployment enforcement settings.

use std::time::Duration;

use crate::ledger::Mode;

/// The default of [`Policy::wait`].
pub(crate) const WAIT: Duration = Duration::from_secs(5);

/// Settings that control how a deployment's quotas are enforced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// How strictly the limit is enforced. Deployments that share a limit must have the same mode.
    pub mode: Mode,
    /// How long [`Handle::acquire`](crate::Handle::acquire) waits for quota. Allow at least two to three round trips
    /// between pods. The default is 5 s. With zero, only a request that is larger than one pod's share waits for peers.
    pub wait: Duration,
    /// The boundary guard. A reservation made this close to a window boundary must fit in both windows, and is charged
    /// to both.
    ///
    /// The upstream counts requests by arrival time. The guard keeps that count within the limit as long as transit
    /// time and clock skew stay within `edge` in either direction (see
    /// [`Builder::clock_ahead`](crate::Builder::clock_ahead)). It costs about 2 x edge / window of the quota.
    ///
    /// The default is 50 ms. The maximum is 25% of the shortest window, up to 2 s.
    pub edge: Duration,
    /// Deployments with the same `limit_id` share one provider quota. The default is the deployment's own id.
    pub limit_id: Option<String>,
}

impl Default for Policy {
    fn default() -> Self {
        Self { mode: Mode::Strict, wait: WAIT, edge: Duration::from_millis(50), limit_id: None }
    }
}
