//! Sending this pod's rows to its peers, and getting its usage confirmed.
//!
//! A proposal is a flag on a row in the stream, and an acknowledgement accepts it. So in a healthy fleet confirmation
//! costs no messages of its own.

use super::{ACCOUNTS_PER_TICK, LongWindowState, Urgency};
use crate::protocols::long_windows::key::{AccountKey, PodId};
use crate::protocols::long_windows::message::{Message, Span, Update};
use crate::protocols::long_windows::open::Open;
use crate::protocols::long_windows::rule::Row;

impl LongWindowState {
    /// Has this pod's changes sent to these peers by the next `poll_transmit`, instead of at the next tick.
    pub(super) fn hurry(&mut self, urgency: Urgency) {
        if !self.members.peers.is_empty() {
            self.urgency = self.urgency.max(urgency);
        }
    }

    /// Appends the changed accounts to the stream, with a proposal where one is needed and possible.
    pub(super) fn publish(&mut self) {
        // Until a peer can be reached, the set of changed accounts is the more compact form.
        if !self.members.peers.values().any(|peer| peer.is_reachable) {
            return;
        }

        let writer = self.members.writer();
        for key in std::mem::take(&mut self.changed) {
            let position = self.stream.push(key);
            // During a pause, usage that is already proposed is proposed again, but none is added to it.
            let raises = self.may_propose_more(&key);
            let is_needed =
                self.read(&key, |rows, own| own.has_proposed() || (raises && own.pending(rows, writer) > 0));
            // An account has at most one open proposal.
            let Some(open) = self.open.get_mut(&key).filter(|open| is_needed && open.proposal.is_none()) else {
                continue;
            };
            // Usage is proposed only while all members agree. `resume_parked` continues with the account then.
            if !self.members.is_healthy {
                self.parked.insert(key);
                continue;
            }

            open.proposal = Some(position);
            open.is_objected = false;
            self.proposals.insert(position, key);
            if raises {
                self.propose(key);
            }
        }
    }

    /// Returns whether usage that has not been proposed yet may be. A joining pod does not wait for a pause to end.
    pub(super) fn may_propose_more(&self, key: &AccountKey) -> bool {
        self.unsettled.contains(key) || self.open.get(key).is_none_or(|open| open.paused_until(self.now).is_none())
    }

    /// Sends the changes that may not wait for the next tick.
    pub(super) fn flush(&mut self) {
        let urgency = std::mem::take(&mut self.urgency);
        if urgency == Urgency::Nobody {
            return;
        }

        self.publish();
        let reachable = self.members.peers.iter().filter(|(_, peer)| peer.is_reachable).map(|(id, _)| *id);
        let receivers = if urgency == Urgency::Backup { Vec::from_iter(self.backup()) } else { reachable.collect() };
        for to in receivers {
            // The goal lets later acknowledgements trigger the messages for which the send window has no room now.
            self.members.peers.entry(to).and_modify(|peer| peer.cursor.goal = self.stream.end);
            self.send_new(to);
        }
    }

    /// Sends all peers the latest changes, and again those that they have not acknowledged in time.
    pub(super) fn resend_updates(&mut self) {
        let timeout = self.retry_delay();
        let now = self.now;
        let reachable = self.members.peers.iter_mut().filter(|(_, peer)| peer.is_reachable);
        let overdue: Vec<_> = reachable.map(|(id, peer)| (*id, peer.cursor.overdue(timeout, now))).collect();
        for (to, spans) in overdue {
            for span in spans {
                self.send_span(to, span);
            }
        }

        self.hurry(Urgency::Everybody);
        self.flush();
    }

    fn send_new(&mut self, to: PodId) {
        while let Some(span) = self.members.peers.get_mut(&to).and_then(|peer| peer.cursor.next(&self.stream, self.now))
        {
            self.send_span(to, span);
        }
    }

    fn send_span(&mut self, to: PodId, span: Span) {
        let update = |key: AccountKey| {
            // Only the message that covers the proposal's position carries it, because its acknowledgement accepts it.
            let proposing = self.open.get(&key).filter(|open| open.proposal.is_some_and(|at| span.contains(at)));
            Update {
                key,
                row: self.table.row(&key, self.members.writer()),
                proposal: proposing.map(|open| open.objections.clone()),
                in_flight: self.open.get(&key).map_or(0, |open| open.in_flight),
            }
        };
        let updates = self.stream.keys(span).into_iter().map(update).collect();
        self.outbox.push_back((to, Message::Updates { span, updates }));
    }

    /// Merges a peer's rows and acknowledges them, with this pod's row for each proposal that it objects to.
    pub(super) fn receive_updates(&mut self, from: PodId, span: Span, updates: Vec<Update>) {
        let mut objections = Vec::new();
        let may_accept = self.members.accepts_proposals_of(from);
        let has_proposals = updates.iter().any(|update| update.proposal.is_some());

        for Update { key, row, proposal, in_flight } in updates {
            self.merge_from_writer(from, key, row, false);
            self.note_reserved(from, key, row, in_flight);
            if let Some(included) = proposal
                && let Some(own_row) = self.objection(key, &included, may_accept)
            {
                objections.push((key, own_row));
            }
            self.service(key);
        }

        if has_proposals && may_accept {
            // A share from elsewhere would not know of this usage, and one that is resumed from this log must.
            self.members.decline_shares();
            self.claim = None;
            if let Some(journal) = &mut self.table.journal {
                journal.hurry();
            }
        } else if has_proposals {
            // The proposals were refused because of the members, so the sender may lack this pod's latest status.
            self.members.peers.entry(from).and_modify(|peer| peer.needs_status = true);
            self.send_statuses(false);
        }

        self.review_marks(false);
        self.outbox.push_back((from, Message::Ack { span, is_backup: !self.members.view.is_retired, objections }));
    }

    /// Merges the row that a peer has sent of its own usage. Only such a row says reliably what is unproposed, because
    /// its sender knows this pod, and so will send it any later proposal.
    pub(super) fn merge_from_writer(&mut self, from: PodId, key: AccountKey, mut row: Row, is_urgent: bool) {
        let Some(peer) = self.members.peers.get_mut(&from) else { return };
        // Only the share of a staying peer covers unproposed usage, and only under the writer id that it has now.
        let is_current = peer.status.is_some_and(|status| status.writer == row.writer);
        if !peer.is_staying() || !is_current {
            row.unproposed = 0;
        }

        self.merge(key, row, is_urgent);
        // Remember the peer's rows with unproposed usage, which must count fully once it has no share.
        let has_unproposed = self.table.row(&key, row.writer).unproposed > 0;
        if let Some(peer) = self.members.peers.get_mut(&from) {
            if has_unproposed {
                peer.unproposed.insert((key, row.writer));
            } else {
                peer.unproposed.remove(&(key, row.writer));
            }
        }
    }

    /// Checks a peer's proposal. Returns this pod's row if it objects, which it always does unless `may_accept`.
    /// `included` are the rows with which pods objected to the peer's earlier proposals.
    fn objection(&mut self, key: AccountKey, included: &[Row], may_accept: bool) -> Option<Row> {
        let place = self.members.place(&key);
        // The included rows are confirmed together with the proposal, so all of their usage counts as proposed.
        for row in included.iter().filter(|row| row.writer != place.writer) {
            self.merge(key, Row { unproposed: 0, ..*row }, false);
        }

        let mine = included.iter().find(|row| row.writer == place.writer).copied();
        // The frozen bound on the confirmed usage holds only until the next proposal.
        self.open.entry(key).and_modify(|open| open.own.frozen = None);
        if may_accept && self.read(&key, |rows, own| own.accepts(rows, place, mine)) {
            return None;
        }

        // An objector proposes its own usage. The peer's next proposal includes the returned row, so two pods that
        // have both spent their shares still make progress.
        if self.table.row(&key, place.writer).unproposed > 0 {
            self.withdraw(key);
            self.propose(key);
            self.changed.insert(key);
        }
        self.hurry(Urgency::Everybody);
        Some(self.table.row(&key, place.writer))
    }

    /// Records a peer's objections and progress. Then ends the proposals that all members have replied to: each is
    /// confirmed, or is repeated if a member objected.
    pub(super) fn receive_ack(&mut self, from: PodId, span: Span, is_backup: bool, objections: Vec<(AccountKey, Row)>) {
        for (key, row) in objections {
            self.merge_from_writer(from, key, row, false);
            // An objection to an earlier proposal shows that the peer will also object to one that lacks its row.
            let applies = |open: &Open| {
                open.proposal.is_some_and(|at| span.contains(at))
                    || open.objections.iter().all(|objection| objection.writer != row.writer)
            };
            if let Some(open) = self.open.get_mut(&key).filter(|open| applies(open)) {
                open.objections.retain(|old| old.writer != row.writer);
                open.objections.push(row);
                open.is_objected = open.proposal.is_some();
            }
            self.service(key);
        }

        let Some(peer) = self.members.peers.get_mut(&from) else { return };
        peer.cursor.acknowledge(span);
        let acked = peer.cursor.acked;
        // The peer's copy is a backup if the peer reports that it is not retired, and this pod sees it as staying too.
        if is_backup && self.is_backup(from) {
            self.stream.copied = self.stream.copied.max(acked);
            self.release_barriers();
        }
        self.send_new(from);

        // The position up to which every member has acknowledged the stream.
        let accepted = self.members.others().map(|peer| peer.cursor.acked).min().unwrap_or(0);
        while let Some((_, &key)) = self.proposals.first_key_value().filter(|(position, _)| **position <= accepted) {
            let is_objected = self.open.get(&key).is_some_and(|open| open.is_objected);
            if is_objected {
                self.withdraw(key)
            } else {
                self.confirm(key)
            }
            self.service(key);
            // Do not leave a repeated proposal, or a change that a waiter depends on, to the next tick.
            if is_objected || self.open.get(&key).is_some_and(|open| !open.waiters.is_empty()) {
                self.hurry(Urgency::Everybody);
            }
        }

        self.announce_settled();
    }

    /// Continues with some of the accounts that were waiting for the fleet to be healthy.
    pub(super) fn resume_parked(&mut self) {
        // A retired pod is never healthy again, but it must still return its credit.
        if !self.members.is_healthy && !self.members.view.is_retired {
            return;
        }

        let keys: Vec<AccountKey> = std::iter::from_fn(|| self.parked.pop_first()).take(ACCOUNTS_PER_TICK).collect();
        if !keys.is_empty() {
            self.hurry(Urgency::Everybody);
        }
        for key in keys {
            self.service(key);
        }
    }

    /// Marks all pending usage of an account as proposed.
    pub(super) fn propose(&mut self, key: AccountKey) {
        let writer = self.members.writer();
        if let Some(open) = self.open.get_mut(&key) {
            self.table.edit(key, writer, false, |rows| open.own.propose(rows, writer));
            // Forget a pause that has ended, so that the next one gets its full maximum length.
            open.pause = open.pause.filter(|pause| self.now < pause.until);
        }
    }

    /// Records that an account's proposed usage is confirmed.
    pub(super) fn confirm(&mut self, key: AccountKey) {
        self.withdraw(key);
        self.unsettled.remove(&key);
        if let Some(open) = self.open.get_mut(&key) {
            if open.own.has_proposed()
                && let Some(journal) = &mut self.table.journal
            {
                // The log stores a row's level, which is `charged` minus the pending usage.
                journal.add((key, self.members.writer()), false); // Its level has changed.
            }
            open.own.confirm(self.table.row(&key, self.members.writer()));
            open.objections.clear();
        }
    }

    /// Closes an account's open proposal. Its usage stays proposed, because peers may have counted it.
    pub(super) fn withdraw(&mut self, key: AccountKey) {
        if let Some(position) = self.open.get_mut(&key).and_then(|open| open.proposal.take()) {
            self.proposals.remove(&position);
        }
    }
}
