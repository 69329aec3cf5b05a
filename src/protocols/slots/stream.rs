//! Delivery of changes between two replicas, in order and exactly once (go-back-N).
//!
//! A change that no peer waits for stays queued until an urgent one or the next tick takes it along.

use std::collections::VecDeque;
use std::time::Duration;

use super::message::{Change, Message};
use crate::quota::Timestamp;

/// The maximum number of unacknowledged changes on the network, so that a snapshot does not overflow socket buffers.
const WINDOW: usize = 16 * Message::MAX_CHANGES;

/// Both directions of the connection to one peer.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone, Hash))]
pub(super) struct Stream {
    /// The changes that the peer has not acknowledged.
    queue: VecDeque<Change>,
    /// The sequence number of the oldest unacknowledged change.
    first: u64,
    /// The number of unacknowledged changes that have been sent.
    sent: usize,
    /// The number of unacknowledged changes that should be sent now.
    due: usize,
    /// When the oldest unacknowledged change was sent.
    sent_at: Option<SendTimes>,
    /// The sequence number of the next change from the peer.
    received: u64,
    owes_ack: bool,
}

#[derive(Clone, Copy, Debug)]
#[cfg_attr(test, derive(Hash))]
struct SendTimes {
    last: Timestamp,
    first: Timestamp,
}

impl Stream {
    /// Discards the unacknowledged changes, and continues at a sequence number of at least `first`.
    pub(super) fn restart(&mut self, first: u64) {
        let first = first.max(self.first.saturating_add(self.queue.len() as u64));
        *self = Self { first, received: self.received, owes_ack: self.owes_ack, ..Self::default() };
    }

    pub(super) fn push(&mut self, change: Change) {
        self.queue.push_back(change);
    }

    /// Makes all changes so far due.
    pub(super) fn flush(&mut self) {
        self.due = self.queue.len();
    }

    pub(super) fn is_acknowledged(&self) -> bool {
        self.queue.is_empty()
    }

    /// Returns for how long the peer has acknowledged nothing, although it was sent changes.
    pub(super) fn stuck_for(&self, now: Timestamp) -> Duration {
        self.sent_at.map_or(Duration::ZERO, |sent_at| now.since(sent_at.first))
    }

    /// Handles a message, and returns its changes that are new and in order.
    pub(super) fn receive<'a>(&mut self, message: &'a Message, now: Timestamp) -> &'a [Change] {
        let acknowledged = message.received.saturating_sub(self.first);
        // Ignore an acknowledgement that is outdated, or that covers changes which were never queued.
        if (1..=self.queue.len() as u64).contains(&acknowledged) {
            let count = acknowledged as usize;
            self.queue.drain(..count);
            self.first = message.received;
            self.sent = self.sent.saturating_sub(count);
            self.due = self.due.saturating_sub(count);
            self.sent_at = (self.sent > 0).then_some(SendTimes { last: now, first: now });
        }

        self.owes_ack |= !message.changes.is_empty();
        // A snapshot replaces all earlier changes, so it may skip those that never arrived.
        if message.changes.first() == Some(&Change::Reset) {
            self.received = self.received.max(message.first);
        }

        // Skip the changes that have already arrived. After a gap, drop the whole message: the peer sends it again.
        let known = self.received.checked_sub(message.first).and_then(|known| usize::try_from(known).ok());
        let new = known.and_then(|known| message.changes.get(known..)).unwrap_or_default();
        self.received = self.received.saturating_add(new.len() as u64);
        new
    }

    /// Returns when the unacknowledged changes must be sent again.
    pub(super) fn resend_at(&self, timeout: Duration) -> Option<Timestamp> {
        let sent_at = self.sent_at?;
        (self.sent > 0).then(|| sent_at.last.plus(timeout))
    }

    pub(super) const fn resend(&mut self) {
        self.sent = 0;
    }

    pub(super) fn has_transmit(&self) -> bool {
        self.owes_ack || self.sent < self.due.min(WINDOW)
    }

    /// Returns the next message, with the changes that are due or only an acknowledgement, and records it as sent.
    pub(super) fn poll_transmit(&mut self, now: Timestamp) -> Option<Message> {
        if !self.has_transmit() {
            return None;
        }

        let from = self.sent;
        let to = self.due.min(WINDOW).min(self.sent + Message::MAX_CHANGES);
        // The timer follows the oldest unacknowledged change. A resend keeps `first`, which `stuck_for` measures from.
        if from == 0 && to > 0 {
            let first = self.sent_at.map_or(now, |sent_at| sent_at.first);
            self.sent_at = Some(SendTimes { last: now, first });
        }
        self.sent = to;
        self.owes_ack = false;

        let changes = self.queue.range(from..to).copied().collect();
        Some(Message { received: self.received, first: self.first.saturating_add(from as u64), changes })
    }
}
