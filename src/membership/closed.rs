//! The description of a limit that admits nothing, because its window began before the fleet did.

use std::sync::Arc;
use std::time::Duration;

use super::roster::{Blocked, BlockedKind, FirstWindow};
use crate::quota::{Mode, Quota, Timestamp};

/// Returns for how long a new fleet can be without a share of a quota, if it then rejects requests for over a minute.
pub(crate) fn longest_closure(quota: Quota, mode: Mode) -> Option<Duration> {
    let slices = quota.slices();
    // A long window is released in steps, and a new fleet has a share from the next step on.
    let period = slices.length() / slices.release_steps;
    (period > Duration::from_secs(60) && mode.has_rights() && mode != Mode::Observe).then_some(period)
}

/// Formats a duration, rounded up to whole minutes: `10 min`, `24 h` or `18 h 3 min`.
pub(crate) fn hours_and_minutes(duration: Duration) -> String {
    let minutes = duration.as_millis().div_ceil(60_000);
    match (minutes / 60, minutes % 60) {
        (0, minutes) => format!("{minutes} min"),
        (hours, 0) => format!("{hours} h"),
        (hours, minutes) => format!("{hours} h {minutes} min"),
    }
}

/// A limit with a quota of which no replica has a share yet.
pub(crate) struct Closed {
    pub(crate) limit: Arc<str>,
    pub(crate) quota: Quota,
    pub(crate) until: Timestamp,
    pub(crate) left: Duration,
    pub(crate) first_window: FirstWindow,
}

impl Closed {
    pub(crate) fn describe(&self) -> Blocked {
        let Self { limit, quota, .. } = self;
        let left = hours_and_minutes(self.left);
        let (cause, start) = match self.first_window {
            FirstWindow::Wait => (
                " with first_window: wait",
                "them with QUOTUM_FIRST_WINDOW=admit (gossip.first_window) and, unless you set lost_pods, QUOTUM_LOST_PODS=keep",
            ),
            FirstWindow::Admit => ("", "one pod before the others, or all pods of a static list together"),
        };
        let later = if quota.slices().release_steps > 1 { ". After that, it gets only the later releases" } else { "" };

        Blocked {
            kind: BlockedKind::ClosedWindow,
            who: limit.to_string(),
            why: format!(
                "{limit} rejects every request for another {left}. No pod has a share of {quota}, because the fleet \
                 started in the middle of that window{cause}{later}"
            ),
            resolve: format!(
                "stop all pods, delete quotum.state from any state directory, and start {start}. The window then \
                 counts from zero. A rolling restart does not open it"
            ),
        }
    }
}
