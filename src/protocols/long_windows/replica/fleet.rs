//! Joining and leaving: applying the roster's view, exchanging statuses, and pulling peers' rows.

use super::LongWindowState;
use crate::protocols::long_windows::key::{AccountKey, Period, PodId, Record, Writer, fold};
use crate::protocols::long_windows::members::{Members, NO_WRITER, Peer};
use crate::protocols::long_windows::message::{Message, Next, Status};
use crate::protocols::long_windows::rule::Rows;
use crate::protocols::long_windows::view::View;
use crate::quota::Timestamp;

/// The number of pull requests without a reply, over all peers. Their replies fit in the socket's buffer.
const MAX_PULLS: usize = 16;

/// The account for facts about the fleet, which are replicated and stored like any usage.
///
/// The row of `NO_WRITER` has `u64::MAX` minus the time since which the fleet has counted, so the earliest time wins a
/// merge. The row of any other writer has two flags: `refunded` once a pod has left this id in order, and `charged` once
/// one has died with it. An id may be reused only if it has just the first. A share that was passed on has a row like a
/// dead pod's, under a hash of its former holder. So has one that was divided up, and each witness of a share.
pub(super) const FLEET: AccountKey = AccountKey {
    caller: [0, 0],
    period: Period { limit: 0, unit: u8::MAX, start: Timestamp::ZERO, end: Timestamp::NEVER },
};

impl LongWindowState {
    /// Starts the protocol. Call [`LongWindowState::set_view`] next.
    pub(crate) fn wake(&mut self, now: Timestamp) {
        self.advance(now);
        if self.awake_since.is_none() {
            self.awake_since = Some(now);
            // Rows merge by maximum, so with the time inverted the fleet's earliest start wins.
            let charged = u64::MAX - now.unix_ms();
            self.merge_record(Record { key: FLEET, writer: NO_WRITER, charged, refunded: 0 });
        }
    }

    pub(crate) const fn awake_since(&self) -> Option<Timestamp> {
        self.awake_since
    }

    /// Returns since when the fleet has counted usage. Anything earlier is lost.
    pub(crate) fn counted_since(&self) -> Option<Timestamp> {
        let row = self.table.get(&FLEET)?.get(NO_WRITER);
        Some(Timestamp::from_unix_ms(u64::MAX - row.charged))
    }

    pub(crate) fn accounts(&self) -> usize {
        self.table.len() - usize::from(self.table.get(&FLEET).is_some())
    }

    /// Returns whether this pod has a share.
    pub(crate) const fn is_active(&self) -> bool {
        self.members.is_active()
    }

    /// Returns whether a reachable peer has a share, and so knows all usage.
    pub(crate) fn has_active_peer(&self) -> bool {
        self.members.others().any(|peer| peer.is_reachable && peer.is_active())
    }

    /// Returns whether all members agree.
    pub(crate) const fn is_healthy(&self) -> bool {
        self.members.is_healthy
    }

    /// Returns whether new shares have to wait for an unreachable pod.
    pub(crate) fn is_held_back(&self) -> bool {
        self.members.is_held_back() && !self.is_passing_share()
    }

    /// Returns whether this pod has no share yet, and is fetching rows from a reachable peer.
    pub(crate) fn is_loading(&self) -> bool {
        !self.is_active() && self.members.others().any(|peer| peer.is_reachable && peer.pull.is_under_way())
    }

    /// Returns whether the latest view had this peer as reachable.
    pub(crate) fn reaches(&self, id: PodId) -> bool {
        self.members.peers.get(&id).is_some_and(|peer| peer.is_reachable)
    }

    /// Returns whether this retired pod can exit: all reachable peers have its rows and loans, and it has no credit.
    pub(crate) fn has_left(&self) -> bool {
        let has_all = |peer: &Peer| {
            // A staying peer stops counting this pod once it has pulled its last rows.
            let has_removed = !peer.is_staying() || peer.status.is_some_and(|status| !status.counts_you);
            has_removed && peer.cursor.acked >= self.stream.end && peer.loans.lent.is_empty()
        };

        let mut reachable = self.members.peers.values().filter(|peer| peer.is_reachable).peekable();
        let has_no_loans = || self.open.values().all(|open| open.own.credit == 0 && open.waiters.is_empty());
        let is_idle = self.changed.is_empty() && self.parked.is_empty() && !self.members.is_handing_over();
        // Without a reachable peer, waiting would pass nothing on.
        reachable.peek().is_none() || (is_idle && reachable.all(has_all) && has_no_loans())
    }

    /// Turns a standalone pod into one that has yet to join a fleet. What it has counted stays counted.
    pub(crate) fn attach(&mut self, me: PodId, node: u64) {
        self.forget_pending(self.members.writer());
        self.node = Some(node);
        // A share that was logged under another node name comes from a copied directory, and its holder may still run.
        self.claim.take_if(|claim| claim.node != node);
        self.members = Members::new(me);
    }

    /// Applies the roster's view of the fleet.
    pub(crate) fn set_view(&mut self, view: View, now: Timestamp) {
        self.advance(now);
        // A different round-trip time alone does not count as a change.
        let has_changed = View { round_trip: view.round_trip, ..self.members.view.clone() } != view;

        if view.is_retired && !self.members.view.is_retired {
            // Return the credit that is kept for a retry.
            self.parked.extend(self.open.iter().filter(|(_, open)| open.own.credit > 0).map(|(key, _)| *key));
        }
        // No peer needs the changes so far. A pod that joins later pulls the rows.
        if view.peers.is_empty() {
            self.stream.copied = self.stream.end;
            self.changed.clear();
        }

        // A writer id names the owner of a row, and a new pod may reuse the id of one that is gone. In the special
        // account `FLEET`, `charged` and `refunded` are not amounts, but flags that say how an id's pod ended.
        //
        // A dead pod may have written more than its peers know, and those rows can return from a partition or a log.
        // Merged by maximum with a successor's rows, its refunds would cancel the successor's usage. So `charged` in
        // the fleet's account marks its writer id as never reusable.
        for writer in self.members.writers_of_dead(&view, self.table.writers()) {
            self.merge_record(Record { key: FLEET, writer, charged: 1, refunded: 0 });
        }
        // `refunded` marks the id of a pod that left in order, which a new pod may reuse.
        for writer in self.members.writers_of_departed(&view, self.table.writers()) {
            self.merge_record(Record { key: FLEET, writer, charged: 0, refunded: 1 });
        }

        self.members.apply(view, self.stream.copied, self.last_id + 1);
        self.review(has_changed);
    }

    /// Stores a peer's status, and takes the steps that follow from it.
    pub(super) fn receive_status(&mut self, from: PodId, status: Status) {
        self.note_passed_on(status.succession.predecessor);

        let has_share = |members: &Members| members.peers.get(&from).is_some_and(Peer::is_active);
        let had_share = has_share(&self.members);
        if self.members.receive(from, status) {
            // The peer has changed its writer id, so its share no longer covers the rows under the old one.
            let rows = self.members.peers.get_mut(&from).map(|peer| std::mem::take(&mut peer.unproposed));
            self.count_fully(rows.into_iter().flatten());
        }

        self.review(false);
        // The peer has just got a share, so it may now lend what it could not before.
        if !had_share && has_share(&self.members) {
            self.retry_loans();
        }
    }

    /// Merges one page of a pull, and requests the next. A late or repeated page is merged too, which is harmless.
    pub(super) fn receive_page(&mut self, from: PodId, id: u64, next: Next, records: &[Record]) {
        for record in records {
            self.merge_record(*record);
        }

        let Some(peer) = self.members.peers.get_mut(&from) else { return };
        peer.pull.receive(id, next, records.last().map(|last| (last.key, last.writer)));
        if peer.pull.is_done() { self.review(false) } else { self.send_pulls() }
    }

    /// Tells the peers if this pod's pending usage has come to fit its share.
    pub(super) fn announce_settled(&mut self) {
        if self.unsettled.is_empty() && self.members.is_settling() {
            self.review(false);
        }
    }

    /// Repeats the statuses and pull requests that have had no reply.
    pub(super) fn resend_to_members(&mut self) {
        let timeout = self.retry_delay();
        for peer in self.members.peers.values_mut() {
            peer.pull.expire(timeout, self.now);
        }
        for transfer in self.transfers.values_mut() {
            transfer.pull.expire(timeout, self.now);
        }

        self.announce_settled();
        self.send_statuses(true);
        self.send_pulls();
    }

    pub(super) fn send_statuses(&mut self, resends: bool) {
        let statuses = self.members.take_statuses(resends).into_iter();
        self.outbox.extend(statuses.map(|(to, status)| (to, Message::Status(status))));
    }

    /// Takes the next steps after anything about the members has changed.
    pub(super) fn review(&mut self, has_view_changed: bool) {
        let summary = |members: &Members| (members.is_active(), members.is_healthy, members.others().count());
        // These two show below whether this call has changed anything that waiting work depends on.
        let before = summary(&self.members);
        let version = self.members.view_version();

        let rows = self.members.remove_gone();
        self.count_fully(rows);
        // Two pods have chosen the same writer id. This one gives way, and joins again under another.
        if self.members.has_lost_writer() {
            self.forget_pending(self.members.writer());
            self.members.drop_writer();
        }
        self.review_share();
        self.review_marks(has_view_changed);

        // Acceptances under the previous view do not count, so the open proposals are made again later.
        if version != self.members.view_version() {
            for key in std::mem::take(&mut self.proposals).into_values() {
                self.withdraw(key);
                self.parked.insert(key);
            }
        }

        self.send_statuses(false);
        self.send_pulls();

        // Work that waits for peers may now be able to finish, or may have to turn to other peers.
        if has_view_changed || before != summary(&self.members) || version != self.members.view_version() {
            self.resume_parked();

            let has_round = |key: &AccountKey| self.open.get(key).is_some_and(|open| open.round.is_some());
            let waiting: Vec<AccountKey> = self.timers.iter().map(|(_, key)| *key).filter(has_round).collect();
            for key in waiting {
                self.service(key);
            }

            if !self.barriers.is_empty() {
                self.resend_updates();
                self.release_barriers();
            }
        }
    }

    /// Inherits, reduces or takes a share when that is due.
    fn review_share(&mut self) {
        // The clock has stepped back into a time for which accounts were already deleted.
        if self.clock.wall < self.swept_at && self.members.view.is_retired {
            self.members.share = None; // The pending usage of the deleted accounts cannot be passed on.
        }
        self.review_transfers();

        let was_healthy = self.members.is_healthy;
        if self.members.review(self.claim.as_ref().map(|claim| &claim.share)) {
            // The share may have shrunk. Usage that was checked against the old one must be confirmed before this pod
            // reports that it is settled.
            let writer = self.members.writer();
            let has_pending = |key: &&AccountKey| self.read(key, |rows, own| own.pending(rows, writer) > 0);
            self.unsettled = self.open.keys().filter(has_pending).copied().collect();
            self.parked.extend(&self.unsettled);
        }

        if self.members.is_healthy {
            for dead in self.members.take_removed() {
                self.note_passed_on(fold(dead));
            }
        }
        self.note_witnesses();

        // Usage can be confirmed again, so the bounds that were frozen during the outage no longer hold.
        if self.members.is_healthy && !was_healthy {
            for open in self.open.values_mut() {
                open.own.frozen = None;
            }
        }

        // Once the members agree, they divide everything anew, so the share in the log can no longer be resumed.
        // A standalone pod has no `node`, and keeps that share until it joins a fleet.
        let is_passed_on = self.claim.as_ref().is_some_and(|claim| self.is_passed_on(claim.holder));
        if (self.members.is_healthy && self.node.is_some()) || is_passed_on {
            self.claim = None;
        }
        if self.claim.is_none() {
            self.levels.clear();
        }

        // In the fleet's account, `charged` marks a writer id that must never be reused.
        let flags = self.table.get(&FLEET).into_iter().flat_map(Rows::iter);
        let reusable = flags.filter(|row| row.charged == 0).map(|row| row.writer);
        self.members.advance(self.unsettled.is_empty(), self.claim.as_ref().map(|claim| &claim.share), reusable);
        self.store_share();
    }

    /// Requests ranges from one peer after another, so that the later peers' ranges mostly match already.
    fn send_pulls(&mut self) {
        let reachable = self.members.peers.values().filter(|peer| peer.is_reachable);
        let mut room = MAX_PULLS.saturating_sub(reachable.map(|peer| peer.pull.in_flight()).sum());
        for (to, peer) in self.members.peers.iter_mut().filter(|(_, peer)| peer.is_reachable) {
            while room > 0
                && let Some(request) = peer.pull.request(self.last_id + 1, &self.table, self.now)
            {
                self.last_id += 1;
                room -= 1;
                self.outbox.push_back((*to, request));
            }
        }
    }

    /// Counts these rows' unproposed usage against everybody's share, because their writers' shares no longer cover it.
    fn count_fully(&mut self, rows: impl IntoIterator<Item = (AccountKey, Writer)>) {
        for (key, writer) in rows {
            self.freeze_confirmed(key);
            self.table.edit(key, writer, false, |rows| rows.count_fully(writer));
        }
    }

    /// Makes the rows of this pod's writer id ordinary usage, before the pod changes to another id.
    fn forget_pending(&mut self, writer: Writer) {
        for key in self.open.keys().copied().collect::<Vec<_>>() {
            self.count_fully([(key, writer)]);
            self.confirm(key);
            self.parked.insert(key);
        }
    }
}
