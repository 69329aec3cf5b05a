//! From which window on a replica can know all usage, which its history then has (docs/internals/algorithm.md section 22).

use super::Roster;
use super::settings::FirstWindow;
use crate::message::ReplicaId;
use crate::message::history::Coverage;
use crate::quota::{EPSILON, Timestamp};

impl Roster {
    /// Returns the coverage of a replica that has just joined: the earliest window of which it knows all usage.
    ///
    /// With `first_window: admit`, the first replica to join takes the running windows for unused, even if some address
    /// is silent. A state file, or a pod that has ended, shows that they are not.
    pub(crate) fn coverage_at_join(&self, now: Timestamp) -> Coverage {
        // This replica is the first to join if no peer has joined, and each has acknowledged it or is gone.
        let is_first = self.members.values().all(|entry| !entry.has_joined() && entry.ack.or(entry.gone).is_some());
        if self.settings.first_window != FirstWindow::Admit || !is_first {
            return Coverage::since(self.first.unwrap_or(Timestamp::NEVER).max(now));
        }

        // This takes the fleet for new. Its oldest start is recorded, so that an older replica can disprove that later.
        let founded = self.members.keys().map(|id| id.started()).fold(self.me.started(), Timestamp::min);
        Coverage { since: self.known_frozen(), founded }
    }

    /// Returns whether a coverage takes the fleet for new, although an older replica may have had shares.
    pub(crate) fn disproves(&self, coverage: Coverage) -> bool {
        // `founded` is when the supposedly first replica started. Each of the two clocks may be off by `EPSILON`.
        let is_older = |id: ReplicaId| id.started().plus(EPSILON * 2) < coverage.founded;
        if is_older(self.me) && self.first.is_some_and(|first| first < coverage.founded) {
            return true;
        }

        // Ids sort by start time, so the older replicas come first.
        let mut older = self.members.iter().take_while(|(id, _)| is_older(**id));
        // If a replica has not reported its first window, it may have had shares if it is gone or known only from
        // peers.
        older.any(|(_, entry)| match entry.first {
            Some(first) => first < coverage.founded,
            None => entry.gone.is_some() || !entry.self_described,
        })
    }
}
