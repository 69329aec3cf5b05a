//! What a pod knows about lost usage. `replica/losses.rs` makes and settles the marks for it.

use std::collections::BTreeSet;

use crate::quota::Timestamp;

/// What a pod's log was like at its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogState {
    Whole,
    /// Some of its usage is lost.
    Damaged,
    /// An operator has said that it has all usage that counts.
    Accepted,
}

/// What this pod knows about the marks. Each is named by its time.
#[derive(Clone, Debug, Default)]
pub(super) struct Losses {
    pub(super) open: BTreeSet<Timestamp>,
    /// The marks that this pod has made or has found in its log, which is therefore no answer to them.
    pub(super) own: BTreeSet<Timestamp>,
    /// Whether it has started with a log that had all usage.
    pub(super) has_whole_log: bool,
}
