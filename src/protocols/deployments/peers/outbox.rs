//! Queue of outgoing messages, and round-robin cursors for when a tick cannot send everything.

use std::collections::VecDeque;

use super::change_log::{ChangeLog, RowId};
use super::index::ReplicaIndex;
use crate::message::{Message, Target, Transmit};
use crate::quota::KeyNo;

/// Maximum number of member list (roster) entries sent per tick when the list is large, at 70 bytes each. The entry
/// that acknowledges a peer's join is exempt and sent immediately. Other changed entries wait for this budget.
const ROSTER_BUDGET: usize = 4_096;

/// The queue of outgoing messages, and the budgets and round-robin positions that limit what is sent in each tick.
#[derive(Debug)]
pub(crate) struct SendQueue {
    queue: VecDeque<Transmit>,
    pub(crate) changes: ChangeLog,
    /// How many more member list (roster) entries may be sent to peers in this gossip tick.
    pub(crate) roster_budget: usize,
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

impl SendQueue {
    pub(crate) const fn new() -> Self {
        Self {
            queue: VecDeque::new(),
            changes: ChangeLog::new(),
            roster_budget: ROSTER_BUDGET,
            next_published: KeyNo::FIRST,
            rounds: 1,
            next_resent: RowId { key: KeyNo::FIRST, window: 0, actor: ReplicaIndex::ME },
            last_seq: 0,
        }
    }

    /// Queues a message for sending.
    pub(crate) fn send(&mut self, to: Target, message: Message) {
        self.queue.push_back(Transmit { to, message });
    }

    /// Removes and returns the oldest queued message.
    pub(crate) fn next(&mut self) -> Option<Transmit> {
        self.queue.pop_front()
    }

    /// Returns whether the queue is empty.
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Returns the next sequence number for a request for quota or a per-class usage report.
    pub(crate) const fn next_seq(&mut self) -> u64 {
        self.last_seq += 1;
        self.last_seq
    }

    /// Resets, for a new tick, the number of member list entries that may be sent.
    pub(crate) const fn reset_roster_budget(&mut self) {
        self.roster_budget = ROSTER_BUDGET;
    }
}
