//! Round-robin cursors for when a tick cannot send every usage report.

use super::change_log::{ChangeLog, RowId};
use super::index::ReplicaIndex;
use crate::quota::KeyNo;

#[derive(Debug)]
pub(crate) struct SendCursors {
    pub(crate) changes: ChangeLog,
    /// The quota whose usage reports (rows) are broadcast first at the next tick, because the send budget ran out
    /// there.
    pub(crate) next_published: KeyNo,
    /// The number of ticks needed to broadcast every quota's usage once within the send budget, as computed at the last
    /// tick.
    pub(crate) rounds: u32,
    /// The usage report (row) to resend next. All reports are resent in turn, even unchanged ones, in case they were
    /// lost.
    pub(crate) next_resent: RowId,
    last_seq: u64,
}

impl SendCursors {
    pub(crate) const fn new() -> Self {
        Self {
            changes: ChangeLog::new(),
            next_published: KeyNo::FIRST,
            rounds: 1,
            next_resent: RowId { key: KeyNo::FIRST, window: 0, actor: ReplicaIndex::ME },
            last_seq: 0,
        }
    }

    /// Returns the next sequence number for a request for quota or a per-class usage report.
    pub(crate) const fn next_seq(&mut self) -> u64 {
        self.last_seq += 1;
        self.last_seq
    }
}
