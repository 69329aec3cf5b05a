//! Evidence about clocks: the steps that replicas report, and the send times of frames that were dropped for their age.

#[cfg(test)]
mod model;
mod review;
pub(crate) mod rule;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use self::rule::Support;
use crate::message::ReplicaId;
use crate::quota::Timestamp;

/// How long dropped frames must show the same skew. Those that were queued during a pause all arrive at once.
const CONFIRMED_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Clocks {
    /// This machine's clock minus this replica's time.
    pub(crate) step_ms: i64,
    /// The same for each peer.
    pub(crate) peer_steps_ms: BTreeMap<ReplicaId, i64>,
    /// The latest tick's judgment of `step_ms`, until the limiter takes it.
    pub(crate) support: Option<Support>,
    /// Whether most peers use the time that this machine's clock has stepped to.
    is_step_confirmed: bool,
    /// Whether the step has passed its probation unopposed.
    pub(crate) has_step_lasted: bool,
    /// Whether a majority shows that this replica's time is wrong.
    pub(crate) is_outvoted: bool,
    dropped: BTreeMap<SocketAddr, Dropped>,
}

/// A series of authentic frames from one address that were too old or too early by the same amount.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only the gossip loop drops frames"))]
struct Dropped {
    skew_ms: i64,
    first: Timestamp,
    last: Timestamp,
}

impl Clocks {
    /// Returns the skew for which the frames from an address are being dropped.
    fn dropped_skew_ms(&self, addr: SocketAddr) -> Option<i64> {
        self.dropped
            .get(&addr)
            .filter(|dropped| dropped.last.since(dropped.first) >= CONFIRMED_AFTER)
            .map(|dropped| dropped.skew_ms)
    }

    fn step_of(&self, id: ReplicaId) -> i64 {
        self.peer_steps_ms.get(&id).copied().unwrap_or(0)
    }

    /// Returns a peer's clock minus this machine's, given the difference of the two replicas' times.
    pub(crate) fn machine_skew_ms(&self, id: ReplicaId, addr: SocketAddr, skew_ms: i64) -> i64 {
        self.dropped_skew_ms(addr).unwrap_or(skew_ms.saturating_add(self.step_of(id))).saturating_sub(self.step_ms)
    }

    /// Returns the size of a step back that has lasted or that most peers confirm, but that only a restart can follow.
    pub(crate) fn confirmed_step_back(&self) -> Option<Duration> {
        let needs_restart = (self.is_step_confirmed || self.has_step_lasted) && !rule::can_follow(self.step_ms);
        needs_restart.then(|| Duration::from_millis(self.step_ms.unsigned_abs()))
    }
}
