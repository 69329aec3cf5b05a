//! The state of the marks for usage that a damaged log has lost. `replica/losses.rs` makes and settles them.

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

/// The open marks, each named by its time, and the facts that decide whether this pod may settle them.
#[derive(Clone, Debug, Default)]
pub(super) struct Losses {
    pub(super) open: BTreeSet<Timestamp>,
    /// The marks that this pod has made or has found in its log, which is therefore no answer to them.
    pub(super) own: BTreeSet<Timestamp>,
    /// Whether it has started with a log that had all usage.
    pub(super) has_whole_log: bool,
}
