//! Waiting until reservations are on a second pod and in the log, so that a crash does not lose them.

use std::time::Duration;

use super::{Barrier, LongWindowState, Urgency};
use crate::protocols::long_windows::key::{PodId, fold};
use crate::protocols::long_windows::members::Peer;
use crate::protocols::long_windows::open::{Rejection, Ticket};
use crate::quota::{Timestamp, mix};

/// How long a request waits for the log. A slow disk must not delay requests.
const MAX_LOG_WAIT: Duration = Duration::from_millis(10);

impl LongWindowState {
    /// Starts to wait until all reservations so far are on a peer, unless none is reachable, and in the log. Returns
    /// `None` if they already are.
    pub(crate) fn await_backup(&mut self, now: Timestamp) -> Option<Ticket> {
        self.advance(now);
        // The reservations must be in the stream before its end can mark them.
        self.publish();

        let batch = self.table.journal.as_ref().map_or(0, |journal| journal.awaited_batch());
        // The barrier is passed when a peer has the stream up to `position`, and the log has `batch`.
        let barrier = Barrier { ticket: self.next_id(), position: self.stream.end, batch, since: self.now };
        if self.is_copied(&barrier) && self.is_logged(&barrier) {
            return None;
        }

        self.barriers.push_back(barrier);
        self.hurry(Urgency::Backup);
        Some(barrier.ticket)
    }

    /// Returns whether a peer's copy counts. A pod without a share may be unknown to the other members, which would
    /// then not pull from it, so it counts only if there is no better one.
    pub(super) fn is_backup(&self, id: PodId) -> bool {
        let Some(peer) = self.members.peers.get(&id) else { return false };
        let mut staying = self.members.others().filter(|other| other.stays());
        peer.stays() && (peer.is_active() || !staying.any(Peer::is_active))
    }

    /// Returns the peer that is sent reservations at once: the one that is most up to date, and so not a failed one.
    pub(super) fn backup(&self) -> Option<PodId> {
        let me = fold(self.members.me);
        let staying = self.members.peers.iter().filter(|(_, peer)| peer.stays());
        staying.max_by_key(|(id, peer)| (peer.is_active(), peer.cursor.acked, mix(me ^ fold(**id)))).map(|(id, _)| *id)
    }

    /// Decides the waiting requests, oldest first. Only a missing copy rejects one. A slow log merely delays it.
    pub(super) fn release_barriers(&mut self) {
        while let Some(barrier) = self.barriers.front().copied() {
            let is_copied = self.is_copied(&barrier);
            let decision = if is_copied && self.is_logged(&barrier) {
                Ok(())
            } else if !is_copied && self.now.since(barrier.since) >= self.max_wait() {
                Err(Rejection::Unavailable)
            } else {
                return;
            };

            self.barriers.pop_front();
            self.decisions.push_back((barrier.ticket, decision));
        }
    }

    /// Sends the awaited changes to all peers if the backup has not replied in time.
    pub(super) fn retry_barriers(&mut self) {
        self.release_barriers();
        if self.barriers.front().is_some_and(|first| !self.is_copied(first) && self.now >= self.resend_time(first)) {
            self.resent_at = self.now;
            self.resend_updates();
        }
    }

    /// Returns when the oldest barrier must next be checked: to resend, to reject, or to stop waiting for the log.
    pub(super) fn barrier_deadline(&self) -> Option<Timestamp> {
        let first = self.barriers.front()?;
        let resend = self.resend_time(first).min(first.since.plus(self.max_wait()));
        Some(if self.is_copied(first) { first.since.plus(MAX_LOG_WAIT) } else { resend })
    }

    /// Returns when to send a barrier's changes again. The delay doubles each time.
    fn resend_time(&self, barrier: &Barrier) -> Timestamp {
        let last_sent = self.resent_at.max(barrier.since);
        let delay = self.retry_delay().max(self.resent_at.since(barrier.since));
        last_sent.plus(delay)
    }

    fn is_copied(&self, barrier: &Barrier) -> bool {
        barrier.position <= self.stream.copied || !self.members.others().any(Peer::stays)
    }

    fn is_logged(&self, barrier: &Barrier) -> bool {
        let is_written = self.table.journal.as_ref().is_none_or(|journal| journal.is_written(barrier.batch));
        is_written || self.now.since(barrier.since) >= MAX_LOG_WAIT
    }
}
