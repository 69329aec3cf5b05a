//! Passing a share to one successor while the members cannot agree on a new division (docs/internals/algorithm.md
//! section 17).
//!
//! The successor also takes over the pending usage that the share covers. It fetches both from a pod that leaves. After
//! a restart it has them in its log, and a peer confirms that the share has not been divided up or passed on since.
//!
//! Invariant: at most one pod takes a share, and only before it has agreed on members without the previous holder.

use std::collections::BTreeMap;

use super::fleet::FLEET;
use super::{LongWindowState, Transfer};
use crate::protocols::long_windows::key::{AccountKey, PodId, Record, Writer, fold};
use crate::protocols::long_windows::members::{Members, Peer, State};
use crate::protocols::long_windows::message::{Balance, Message, Next, Range};
use crate::protocols::long_windows::pull::{PAGE, Pull};
use crate::protocols::long_windows::rule::clamp;
use crate::protocols::long_windows::share::Share;
use crate::protocols::long_windows::view::Resume;
use crate::quota::mix;

/// One account of a share that this pod takes over.
struct InheritedAccount {
    key: AccountKey,
    pending: u64,
    /// An upper bound on the account's confirmed usage, if one is known.
    max_confirmed: Option<u64>,
}

impl LongWindowState {
    /// Returns whether a share is on its way to or from this pod.
    pub(super) fn is_passing_share(&self) -> bool {
        let is_offered = self.members.peers.values().any(|peer| self.members.is_offered_by(peer));
        is_offered || !self.transfers.is_empty() || self.members.is_handing_over()
    }

    /// Starts and completes the transfers that are due.
    pub(super) fn review_transfers(&mut self) {
        // Balances are fetched from each leaving peer that offers its share. To resume the share in the log, they are
        // fetched from a witness: a peer whose own share shows that there has been no new division.
        let offers = self.members.peers.iter().filter(|(_, peer)| peer.state == State::Draining);
        let mut sources: Vec<PodId> =
            offers.filter(|(_, peer)| self.members.is_offered_by(peer)).map(|(id, _)| *id).collect();
        if self.may_resume() {
            let witness = self.members.peers.iter().find(|(_, peer)| peer.stays() && peer.is_active());
            match witness {
                Some((id, _)) => sources.push(*id),
                None if self.members.view.resume == Resume::WithoutWitness || self.has_witness_without_share() => {
                    self.resume(BTreeMap::new())
                }
                None => {}
            }
        }
        // If the members can agree, they divide the accounts anew, and no share needs to be passed on.
        if !self.members.is_stalled() {
            sources.clear();
        }
        self.transfers.retain(|id, _| sources.contains(id));

        for id in sources {
            let new = || Transfer { pull: Pull::new(None), share: None, balances: BTreeMap::new() };
            let transfer = self.transfers.entry(id).or_insert_with(new);
            // The next id is used up only if there is a range to request.
            while let Some(range) = transfer.pull.next_range(self.last_id + 1, self.now) {
                self.last_id += 1;
                self.outbox.push_back((id, Message::Inherit { id: self.last_id, range }));
            }
            if transfer.pull.is_done() {
                self.complete_transfer(id);
            }
        }
    }

    /// Replies with this pod's balances in a range. The first reply also has its share.
    pub(super) fn send_balances(&mut self, to: PodId, id: u64, range: Range) {
        let Some(share) = &self.members.share else { return };

        let writer = self.members.writer();
        let (low, high) = range.bounds();
        let after = range.after.map(|(key, _)| key);
        let keys = self.open.range(after.unwrap_or(AccountKey::first_at(low))..).map(|(key, _)| *key);
        // Only accounts in use can have pending usage. `after` was the last one of the previous page.
        let keys = keys.filter(|key| Some(*key) != after).take_while(|key| key.caller[0] <= high);
        let balance = |key| {
            self.read(&key, |rows, own| Balance {
                key,
                row: rows.get(writer),
                pending: own.pending(rows, writer),
                max_confirmed: clamp(own.max_confirmed(rows)),
            })
        };
        // One more than a page shows whether the range has more.
        let mut balances: Vec<Balance> = keys.take(PAGE + 1).map(balance).collect();

        // Only the whole range is split, so that its parts can be fetched in parallel. Each part is then paged.
        let next = if balances.len() <= PAGE {
            Next::Nothing
        } else if range.depth == 0 {
            Next::Parts
        } else {
            Next::More
        };
        balances.truncate(if next == Next::Parts { 0 } else { PAGE });

        let share = (range.depth == 0).then(|| share.clone());
        self.outbox.push_back((to, Message::Balances { id, next, share, balances }));
    }

    /// Stores one page of a peer's balances and merges their rows. `review` then requests the next or takes the share.
    pub(super) fn receive_balances(
        &mut self,
        from: PodId,
        id: u64,
        next: Next,
        share: Option<Share>,
        balances: &[Balance],
    ) {
        let Some(transfer) = self.transfers.get_mut(&from) else { return };
        let is_awaited = transfer.pull.receive(id, next, balances.last().map(|last| (last.key, last.row.writer)));
        if !is_awaited {
            return;
        }

        // Only the first reply has the share.
        transfer.share = transfer.share.take().or(share);
        transfer.balances.extend(balances.iter().map(|balance| (balance.key, *balance)));
        for balance in balances {
            self.merge_from_writer(from, balance.key, balance.row, false);
        }
        self.review(false);
    }

    /// Records that the share of the pod with this hash has a new holder or was divided up, so that no copy of its log resumes it.
    pub(super) fn note_passed_on(&mut self, predecessor: u64) {
        // 0 means no predecessor. The mark is a row of the fleet's account, so it is replicated and logged like usage.
        if predecessor != 0 {
            self.merge_record(Record { key: FLEET, writer: mix(!predecessor), charged: 1, refunded: 0 });
        }
    }

    pub(super) fn is_passed_on(&self, holder: PodId) -> bool {
        self.table.row(&FLEET, mix(!fold(holder))).charged != 0
    }

    /// Logs the peers that have joined while the members cannot agree. They have no share, but no later division can
    /// leave them out, so each can show a restarted process that there has been none.
    pub(super) fn note_witnesses(&mut self) {
        if !self.is_active() || !self.members.is_stalled() || self.table.journal.is_none() {
            return;
        }

        let Members { me, peers, view, .. } = &self.members;
        let is_witness = |peer: &Peer| !peer.is_active() && peer.status.is_some_and(|status| status.counts_you);
        let witnesses = view.newcomers.iter().filter(|id| peers.get(id).is_some_and(is_witness));
        for writer in Vec::from_iter(witnesses.map(|id| witness_row(*me, *id))) {
            self.merge_record(Record { key: FLEET, writer, charged: 1, refunded: 0 });
        }
    }

    /// Returns whether this pod reaches a peer that the previous process has logged as a witness of its share.
    fn has_witness_without_share(&self) -> bool {
        let Some(claim) = &self.claim else { return false };
        let is_logged = |id: PodId| self.table.row(&FLEET, witness_row(claim.holder, id)).charged != 0;
        self.members.peers.iter().any(|(id, peer)| peer.stays() && is_logged(*id))
    }

    /// Keeps rows from reducing this pod's share while nothing can be confirmed. Call it before they are merged.
    pub(super) fn freeze_confirmed(&mut self, key: AccountKey) {
        if !self.members.is_healthy
            && self.members.share.is_some()
            && self.members.is_stalled()
            && key != FLEET
            && !self.is_expired(&key)
        {
            let bound = self.read(&key, |rows, own| own.max_confirmed(rows));
            self.open.entry(key).or_default().own.frozen = Some(bound);
            if !self.members.view.is_retired {
                self.parked.insert(key);
            }
        }
    }

    /// Returns whether the log has a share, and no reachable peer knows a reason not to take it.
    fn may_resume(&self) -> bool {
        let Some(claim) = &self.claim else { return false };
        let members = &self.members;
        // Unless the members are stalled by an unreachable pod, they agree on a new division instead.
        if members.view.resume == Resume::Never || members.view.is_retired || !members.is_stalled() {
            return false;
        }

        let is_running = members.peers.get(&claim.holder).is_some_and(|peer| peer.state != State::Dead);
        // A peer with another epoch has agreed on a different division. The epoch 0 contradicts nothing.
        let allows = |peer: &Peer| members.is_pulled(peer) && [0, claim.share.epoch].contains(&peer.succession().epoch);
        !is_running && !self.is_passed_on(claim.holder) && members.others().filter(|peer| peer.is_reachable).all(allows)
    }

    /// Takes the share of a peer that has left. A peer that stays is a witness instead: the share in the log is resumed
    /// if both have the same epoch, and is otherwise given up.
    fn complete_transfer(&mut self, from: PodId) {
        let Some(Transfer { share: Some(share), balances, .. }) = self.transfers.remove(&from) else { return };
        if !self.members.peers.get(&from).is_some_and(Peer::is_staying) {
            let accounts = balances.into_values().map(|Balance { key, pending, max_confirmed, .. }| InheritedAccount {
                key,
                pending,
                max_confirmed: Some(max_confirmed),
            });
            self.inherit(from, share, accounts);
        } else if self.claim.as_ref().is_some_and(|claim| claim.share.epoch == share.epoch) {
            self.resume(balances);
        } else {
            self.claim = None;
        }
    }

    /// Takes the share in the log. `witnessed` are the balances of the peer that has confirmed it.
    fn resume(&mut self, witnessed: BTreeMap<AccountKey, Balance>) {
        let Some(claim) = self.claim.take() else { return };

        let mut with_pending = Vec::new();
        for (key, level) in std::mem::take(&mut self.levels) {
            // A row's level is its confirmed charges, so whatever was charged beyond that is pending.
            let pending = self.table.row(&key, claim.writer).charged.saturating_sub(level);
            if pending > 0 {
                with_pending.push(InheritedAccount { key, pending, max_confirmed: None });
            }
        }

        // The witness keeps its own pending usage. Only its bounds on the confirmed usage are taken.
        let bounds = witnessed.into_values().map(|Balance { key, max_confirmed, .. }| InheritedAccount {
            key,
            pending: 0,
            max_confirmed: Some(max_confirmed),
        });
        self.inherit(claim.holder, claim.share, bounds.chain(with_pending));
    }

    /// Adds a share to this pod's own. Each account comes with its pending usage and a bound on its confirmed usage.
    fn inherit(&mut self, from: PodId, share: Share, accounts: impl Iterator<Item = InheritedAccount>) {
        self.members.inherit(from, share);
        self.note_passed_on(fold(from));

        for InheritedAccount { key, pending, max_confirmed } in accounts {
            if !self.is_expired(&key) && key != FLEET {
                self.freeze_confirmed(key);
                self.write(key, |rows, own, writer| own.inherit(rows, writer, pending, max_confirmed));
                // The inherited usage is proposed once the fleet is healthy again.
                self.parked.insert(key);
            }
        }
    }
}

/// Returns the writer of the row in the fleet's account that names a witness of a pod's share.
const fn witness_row(holder: PodId, witness: PodId) -> Writer {
    mix(fold(holder) ^ mix(fold(witness)))
}
