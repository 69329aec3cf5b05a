//! The description of a limit that admits nothing, because its window began before the fleet did.

use std::sync::Arc;
use std::time::Duration;

use super::listing::some_of;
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
        self.describe_with(&[])
    }

    /// Describes this limit and others that are closed too as one problem.
    pub(crate) fn describe_with(&self, others: &[Self]) -> Blocked {
        let Self { limit, quota, .. } = self;
        let all = || std::iter::once(self).chain(others);
        let left = hours_and_minutes(all().map(|closed| closed.left).fold(self.left, Duration::max));
        let what = if others.is_empty() {
            format!(
                "{limit} rejects every request for another {left}. No pod has a share of {quota}, because the fleet \
                 started in the middle of that window"
            )
        } else {
            format!(
                "{} reject every request for up to {left}. No pod has a share of their long windows, because the \
                 fleet started in the middle of them",
                some_of(all().map(|closed| &*closed.limit))
            )
        };

        let (cause, start) = match self.first_window {
            FirstWindow::Wait => (
                " with first_window: wait",
                "them with QUOTUM_FIRST_WINDOW=admit (gossip.first_window) and, unless you set lost_pods, QUOTUM_LOST_PODS=keep",
            ),
            FirstWindow::Admit => ("", "one pod before the others, or all pods of a static list together"),
        };
        let later = match (all().any(|closed| closed.quota.slices().release_steps > 1), others) {
            (false, _) => "",
            (true, []) => ". After that, it gets only the later releases",
            (true, _) => ". After that, a window that is released in steps gets only the later releases",
        };

        Blocked {
            kind: BlockedKind::ClosedWindow,
            who: limit.to_string(),
            why: format!("{what}{cause}{later}"),
            resolve: format!(
                "stop all pods, delete quotum.state from any state directory, and start {start}. The window then \
                 counts from zero. A rolling restart does not open it"
            ),
        }
    }
}
