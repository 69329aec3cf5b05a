//! Marks for usage that one replica cannot account for, and that another may still have (docs/internals/takeover.md).
//!
//! A mark is a total in the history, so it reaches every replica and every state file. While it is open, the long windows
//! that began before it count as wholly used. Any replica that knows their usage settles it.

use std::collections::BTreeSet;
use std::time::Duration;

use super::totals::Total;
use crate::message::history::WindowKey;
use crate::quota::Timestamp;

/// A mark outlasts every window.
const MARK_LASTS: Duration = Duration::from_secs(367 * 86_400);

/// The two values of a mark. Totals merge by maximum, so a settled one stays settled.
pub(crate) const OPEN: Total = Total { used: 1, newest: Timestamp::ZERO };
pub(crate) const SETTLED: Total = Total { used: 2, newest: Timestamp::ZERO };

/// Why usage is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    /// A state file has lost records. A window that still has a total from before the loss is not affected.
    Records = 0,
    /// A peer has ended before it said whether it stores usage, so any total may lack its part.
    Summary = 1,
}

impl Loss {
    pub(crate) const ALL: [Self; 2] = [Self::Records, Self::Summary];

    /// Returns the name of the mark for the usage up to this time. No limit has the id 0.
    pub(crate) fn mark_at(self, until: Timestamp) -> WindowKey {
        WindowKey { end: until.plus(MARK_LASTS), limit: 0, unit: self as u64, shape: until.unix_ms() }
    }
}

pub(crate) const fn time_of(mark: WindowKey) -> Timestamp {
    Timestamp::from_unix_ms(mark.shape)
}

/// The open marks, and the facts that decide whether this replica may settle them.
#[derive(Debug, Default)]
pub(crate) struct Losses {
    pub(crate) open: BTreeSet<WindowKey>,
    /// The marks that this replica has made or has found in its state file, which is therefore no answer to them.
    pub(crate) own: BTreeSet<WindowKey>,
    /// Whether it has started with a state file that had all usage.
    pub(crate) has_whole_file: bool,
}
