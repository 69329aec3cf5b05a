//! From which window on a replica can know all usage, which a recount needs (docs/internals/algorithm.md section 22).

use super::Roster;
use super::settings::FirstWindow;
use crate::message::recount::Coverage;
use crate::quota::{EPSILON, Timestamp};

impl Roster {
    /// Returns the coverage of a replica that has just joined.
    ///
    /// With `first_window: admit`, the first replica to join takes the running windows for unused, even if some address
    /// is silent. A state file, or a pod that has ended, shows that they are not.
    pub(crate) fn coverage_at_join(&self, now: Timestamp) -> Coverage {
        let is_first = self.members.values().all(|it| it.first.is_none() && it.ack.or(it.gone).is_some());
        if self.settings.first_window != FirstWindow::Admit || !is_first {
            return Coverage::since(self.first.unwrap_or(Timestamp::NEVER).max(now));
        }
        let founded = self.members.keys().map(|id| id.started()).fold(self.me.started(), Timestamp::min);
        Coverage { since: self.known_frozen(), founded }
    }

    /// Returns whether a coverage takes the fleet for new, although an older replica has turned up.
    pub(crate) fn disproves(&self, coverage: Coverage) -> bool {
        let oldest = self.members.keys().next().map_or(self.me, |id| self.me.min(*id));
        oldest.started().plus(EPSILON * 2) < coverage.founded
    }
}
