//! Who counts in a window for the limits of callers, and who answers.
//!
//! Knows the replicas as they are at one instant. Must not know callers' accounts. The invariant it
//! keeps: who counts is read in the same step in which the roster is told up to which window shares
//! are dealt by it, so a replica that is learnt later has no share of these windows.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::handoff::{Given, Leaving, Shared, place, share};
use super::{Roster, hash_of};
use crate::ledger::message::{Counted, ReplicaId, Seat};
use crate::quota::{CallerId, Grid, Key, LimitId, Timestamp, Unit};

/// One window of a per-caller limit, whatever its amount.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::ledger) struct WindowKey(LimitId, Unit, Grid, Timestamp);

impl WindowKey {
    pub(in crate::ledger) fn of(key: &Key, start: Timestamp) -> Self {
        Self(key.limit, key.quota.unit(), key.quota.grid(), start)
    }
}

/// The instant whose members share a long window, and whether that is still being decided.
#[derive(Clone, Copy, Debug)]
pub(in crate::ledger) struct Basis {
    pub(in crate::ledger) at: Timestamp,
    pub(in crate::ledger) is_pending: bool,
}

/// Who counts and who answers, at one instant.
#[derive(Clone, Debug)]
pub(crate) struct Fleet {
    me: ReplicaId,
    hash: u64,
    /// From which window start on this replica takes shares, and from which on no more.
    first: Timestamp,
    end: Timestamp,
    /// Up to which start it may deal by this list.
    frozen: Timestamp,
    /// Up to when each listed address counts where nobody has answered.
    silent: Vec<Timestamp>,
    /// How many replicas it gave up waiting for: they may not count this one.
    given_up: u64,
    /// Before this start somebody may not.
    ranked_from: Timestamp,
    peers: Vec<Peer>,
    /// Whether it deals its shares now, and those of its seats.
    deals: bool,
    /// The seats that were handed over to it, by who did that.
    seats: Arc<Seats>,
    /// What it hands over, as it leaves.
    leaving: Option<Arc<Leaving>>,
    /// The long windows that are pending or were recounted.
    bases: BTreeMap<WindowKey, Basis>,
}

/// Seats that replicas have handed over, by who did that and their number.
pub(crate) type Seats = BTreeMap<ReplicaId, BTreeMap<u8, Arc<Seat>>>;

#[derive(Clone, Debug)]
struct Peer {
    id: ReplicaId,
    hash: u64,
    counts: Timestamp,
    gone: Timestamp,
    /// Who answers for it: itself, or its heir.
    contact: Option<ReplicaId>,
}

impl Fleet {
    pub(crate) const fn me(&self) -> ReplicaId {
        self.me
    }

    /// Returns the latest window start whose members are fixed.
    pub(in crate::ledger) const fn frozen(&self) -> Timestamp {
        self.frozen
    }

    pub(in crate::ledger) fn set_bases(&mut self, bases: BTreeMap<WindowKey, Basis>) {
        self.bases = bases;
    }

    /// Returns the instant whose members share a window: its start, unless it was recounted. The other methods take
    /// this instant for the window's start.
    pub(crate) fn basis(&self, key: &Key, start: Timestamp) -> Timestamp {
        self.bases.get(&WindowKey::of(key, start)).map_or(start, |basis| basis.at)
    }

    /// Returns whether it is still open which replicas hold a window.
    pub(crate) fn is_pending(&self, key: &Key, start: Timestamp) -> bool {
        self.bases.get(&WindowKey::of(key, start)).is_some_and(|basis| basis.is_pending)
    }

    /// Takes which replicas answer, and the heirs of those that have left. One of which `answers` says nothing takes no share
    /// anywhere, and is left out.
    pub(crate) fn keep(&mut self, answers: impl Fn(ReplicaId) -> Option<bool>, heirs: &BTreeMap<ReplicaId, ReplicaId>) {
        let (me, stays) = (self.me, self.end == Timestamp::NEVER);
        self.peers.retain_mut(|peer| {
            let Some(itself) = answers(peer.id) else { return false };
            let heir =
                heirs.get(&peer.id).filter(|heir| if **heir == me { stays } else { answers(**heir) == Some(true) });
            peer.contact = if itself { Some(peer.id) } else { heir.copied() };
            true
        });
    }

    /// Takes what was handed over to this replica, and what it hands over itself.
    pub(crate) fn inherit(&mut self, seats: Arc<Seats>, leaving: Option<Arc<Leaving>>) {
        (self.seats, self.leaving) = (seats, leaving);
    }

    /// Returns what this replica hands over and to whom, if it leaves and there is anybody.
    pub(crate) const fn leaving(&self) -> Option<&Arc<Leaving>> {
        self.leaving.as_ref()
    }

    /// Returns the seats that another replica has handed over, by their numbers.
    pub(crate) fn seats_of(&self, from: ReplicaId) -> impl Iterator<Item = (u8, &Seat)> {
        self.seats.get(&from).into_iter().flatten().map(|(number, seat)| (*number, &**seat))
    }

    /// Returns the shares of a caller's limit that belong to seats which another replica has handed over, of those in the set.
    pub(crate) fn share_of(&self, (from, set): (ReplicaId, u64), limit: Shared) -> u64 {
        let seats = self.seats_of(from).filter(|(number, _)| self.deals && set & (1 << number) != 0);
        seats.map(|(_, seat)| seat.share(limit)).sum()
    }

    /// Returns this replica's share of a caller's limit (docs/algorithm.md section 14).
    pub(crate) fn share(&self, limit: Shared) -> u64 {
        let Shared { caller, start, .. } = limit;
        if start < self.first || start >= self.end || start > self.frozen {
            return 0;
        }
        let mine = (place(self.hash, caller), self.me);
        let before = self.counted(start).filter(|peer| (place(peer.hash, caller), peer.id) < mine).count() as u64;
        let silent = self.silent.iter().filter(|gone| **gone > start).count() as u64;
        let unsure = (silent + self.given_up).max(u64::from(start < self.ranked_from));
        share(limit, 1 + self.counted(start).count() as u64 + silent, before + unsure)
    }

    /// Returns whom to ask for a caller's rights: the first in its order that answers. That is this replica only if it
    /// stays, or if nobody else answers.
    pub(crate) fn home(&self, caller: CallerId, start: Timestamp) -> ReplicaId {
        self.first_that_answers(caller, start, true)
    }

    /// Returns the replica that collects a caller's usage reports: its home, as the window's members see it. A replica
    /// that joined later may take itself for the home, but gets no reports.
    pub(crate) fn usage_home(&self, caller: CallerId, start: Timestamp) -> ReplicaId {
        self.first_that_answers(caller, start, self.first <= start)
    }

    /// Returns the number of replicas that answer, including this one.
    pub(crate) fn size(&self) -> u64 {
        1 + self.peers.iter().filter(|peer| peer.contact == Some(peer.id)).count() as u64
    }

    /// Returns the other holders that answer, each with its contact and its share. Returns none while the first in the
    /// caller's order is silent, because the holders' reports went there.
    pub(crate) fn other_shares(&self, limit: Shared) -> impl Iterator<Item = (ReplicaId, ReplicaId, u64)> {
        let Shared { caller, start, .. } = limit;
        let mut order: Vec<_> = self.counted(start).map(|it| (place(it.hash, caller), it.id, it.contact)).collect();
        if !order.is_empty() && (self.first..self.end).contains(&start) {
            order.push((place(self.hash, caller), self.me, Some(self.me)));
        }
        order.sort_unstable();
        if order.first().is_some_and(|(.., contact)| contact.is_none()) {
            order.clear();
        }
        let (me, replicas) = (self.me, order.len() as u64);
        order.into_iter().zip(0..limit.holders.of_replicas(replicas)).filter_map(move |((_, id, contact), rank)| {
            Some((id, contact.filter(|contact| *contact != me)?, share(limit, replicas, rank)))
        })
    }

    fn first_that_answers(&self, caller: CallerId, start: Timestamp, with_me: bool) -> ReplicaId {
        // A replica that has announced its end still returns what it holds, but only its heir is asked for more.
        let staying = self.counted(start).filter(|peer| peer.gone == Timestamp::NEVER || peer.contact != Some(peer.id));
        let answering = staying.filter_map(|peer| Some((place(peer.hash, caller), peer.id, peer.contact?)));
        let me = (with_me && self.end == Timestamp::NEVER).then_some((place(self.hash, caller), self.me, self.me));
        answering.chain(me).min().map_or(self.me, |(.., contact)| contact)
    }

    /// Returns who else may have a share, if this replica is the home.
    pub(crate) fn holders(&self, Shared { caller, start, holders, .. }: Shared) -> Vec<ReplicaId> {
        let others =
            self.counted(start).map(|peer| (place(peer.hash, caller), peer.id, peer.contact.unwrap_or(peer.id)));
        let mut others: Vec<_> = others.collect();
        others.sort_unstable();
        let own = u64::from((self.first..self.end).contains(&start));
        let most = holders.of_replicas(others.len() as u64 + own) - own;
        let holders = others.into_iter().take(most as usize).map(|(.., contact)| contact);
        holders.filter(|id| *id != self.me).collect()
    }

    /// Says whether a replica answers now.
    pub(crate) fn answers(&self, id: ReplicaId) -> bool {
        self.peers.iter().any(|peer| peer.id == id && peer.contact == Some(id))
    }

    /// Returns who answers for a replica that does not answer itself: its heir.
    pub(crate) fn heir_of(&self, id: ReplicaId) -> Option<ReplicaId> {
        self.peers.iter().find(|peer| peer.id == id)?.contact.filter(|contact| *contact != id)
    }

    fn counted(&self, start: Timestamp) -> impl Iterator<Item = &Peer> {
        self.peers.iter().filter(move |peer| peer.counts <= start && start < peer.gone)
    }
}

impl Roster {
    /// Returns who counts in windows that start up to `start`. This replica takes no share of them if it does not
    /// take part.
    pub(in crate::ledger) fn fleet(&mut self, start: Timestamp, takes_part: bool, now: Timestamp) -> Fleet {
        let takes = takes_part && self.clock_off.is_none() && !self.is_fenced(now);
        // Who counted in a window is known only if nobody of then is forgotten.
        let first = self.first.filter(|_| takes).map_or(Timestamp::NEVER, |first| first.max(self.forgotten));
        let end = self.gone_me.unwrap_or(Timestamp::NEVER);
        let start = start.min(self.lease());
        if first <= start && start < end {
            self.max_start = self.max_start.max(Some(start));
        }
        let peers = self.members.iter().map(|(id, entry)| Peer {
            id: *id,
            hash: entry.hash.finish(),
            counts: entry.counts,
            gone: entry.gone.unwrap_or(Timestamp::NEVER),
            contact: None,
        });
        Fleet {
            me: self.me,
            hash: hash_of(self.me).finish(),
            first,
            end,
            frozen: self.max_start.unwrap_or(Timestamp::ZERO),
            silent: self.placeholders.values().map(|there| there.gone.unwrap_or(Timestamp::NEVER)).collect(),
            given_up: self.silent_ids.len() as u64,
            ranked_from: self.ranked_from,
            peers: peers.collect(),
            deals: takes,
            seats: Arc::default(),
            leaving: None,
            bases: BTreeMap::new(),
        }
    }

    /// Returns whether this replica has a share of its own in caller windows that start then.
    pub(in crate::ledger) fn has_seat_at(&self, start: Timestamp) -> bool {
        self.first.is_some_and(|first| first.max(self.forgotten) <= start) && self.gone_me.is_none_or(|end| start < end)
    }

    /// Returns the running peers that have joined and count in windows that start then.
    pub(in crate::ledger) fn peers_seated_at(&self, start: Timestamp) -> impl Iterator<Item = ReplicaId> {
        let seated = self.members.iter().filter(move |(_, it)| it.joined && it.gone.is_none() && it.counts <= start);
        seated.map(|(id, _)| *id)
    }

    /// Returns the instant from which exactly the running replicas count. `None` if this replica takes no shares, or
    /// may not know all others.
    pub(in crate::ledger) fn unchanged_from(&self, now: Timestamp) -> Option<Timestamp> {
        let takes = self.gone_me.is_none() && self.clock_off.is_none() && !self.is_fenced(now);
        let knows_all = self.silent_ids.is_empty() && self.unresolved().next().is_none();
        let first = self.first.filter(|_| takes && knows_all)?;
        let members = self.members.values().map(|entry| entry.gone.unwrap_or(entry.counts));
        let dismissed = self.placeholders.values().filter_map(|placeholder| placeholder.gone);
        members.chain(dismissed).chain([first, self.forgotten, self.ranked_from]).max()
    }
}

impl Fleet {
    /// Returns what this replica hands over to its heir: its own seat, and those that it was left.
    pub(crate) fn leave_to(&self, heir: ReplicaId, oldest: Timestamp) -> Leaving {
        let own = self.seat(oldest).map(|seat| (seat, None));
        let left = self.seats.iter().flat_map(|(from, seats)| seats.iter().map(move |seat| (from, seat)));
        let left = left.map(|(from, (number, seat))| (Seat::clone(seat), Some((*from, *number))));
        let seats = own.into_iter().chain(left).zip(0..Seat::MOST);
        let seats = seats.map(|((seat, before), number)| Given { seat: Arc::new(Seat { number, ..seat }), before });
        Leaving { heir, seats: seats.collect() }
    }

    /// Returns this replica's own seat, for its heir; only of windows that start from `oldest` on. `None` if it has no place of
    /// its own among the others, because it waits for somebody who may count or takes no shares now.
    fn seat(&self, oldest: Timestamp) -> Option<Seat> {
        let first = self.first.max(self.ranked_from);
        if !self.deals || first >= self.end || self.silent.iter().any(|gone| *gone > oldest) || self.given_up > 0 {
            return None;
        }
        let others = self.peers.iter().filter(|peer| peer.gone > oldest && peer.counts < self.end);
        let others = others.map(|peer| Counted { replica: peer.id, from: peer.counts, until: peer.gone });
        Some(Seat { number: 0, replica: self.me, first, end: self.end, others: others.collect() })
    }
}

#[cfg(test)]
impl Fleet {
    /// Returns what a replica sees that takes shares from `first` until `end`, beside others that count from an instant
    /// until another and answer or not.
    pub(crate) fn seen(
        (me, first, end): (ReplicaId, Timestamp, Timestamp),
        others: impl IntoIterator<Item = (ReplicaId, Timestamp, Timestamp, bool)>,
    ) -> Self {
        let peers = others.into_iter().map(|(id, counts, gone, answers)| Peer {
            id,
            hash: hash_of(id).finish(),
            counts,
            gone,
            contact: answers.then_some(id),
        });
        Self {
            me,
            hash: hash_of(me).finish(),
            first,
            end,
            frozen: Timestamp::NEVER,
            silent: Vec::new(),
            given_up: 0,
            ranked_from: Timestamp::ZERO,
            peers: peers.collect(),
            deals: true,
            seats: Arc::default(),
            leaving: None,
            bases: BTreeMap::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ledger::roster::handoff::Holders;

    const NEVER: Timestamp = Timestamp::NEVER;

    fn id(number: usize) -> ReplicaId {
        ReplicaId::from_bits(number as u128 + 1)
    }

    fn limit(caller: CallerId, start: Timestamp, amount: u64) -> Shared {
        Shared { caller, start, amount, holders: Holders::Two }
    }

    /// Every set of holders, each of which counts some others, too.
    #[test]
    fn shares_sum_up_whichever_others_each_holder_counts() {
        let replicas = 5;
        let sets = || 0..1usize << replicas;
        let has = |set: usize, member: usize| set & (1 << member) != 0;
        for caller in [1u128, 2, 3].map(CallerId::from_bits) {
            for holders in sets().skip(1) {
                let largest = |me: usize, limit: Shared| {
                    let rosters = sets().filter(|roster| roster & holders == holders);
                    let share = |roster: usize| {
                        let others = (0..replicas).filter(|other| *other != me && has(roster, *other));
                        let others = others.map(|other| (id(other), Timestamp::ZERO, NEVER, true));
                        Fleet::seen((id(me), Timestamp::ZERO, NEVER), others).share(limit)
                    };
                    rosters.map(share).max().unwrap()
                };
                for (amount, among) in
                    [1, 2, 7, 10].into_iter().flat_map(|amount| [(amount, Holders::Two), (amount, Holders::All)])
                {
                    let limit = Shared { holders: among, ..limit(caller, Timestamp::ZERO, amount) };
                    let all: u64 = (0..replicas).filter(|me| has(holders, *me)).map(|me| largest(me, limit)).sum();
                    assert_eq!(all, amount, "holders {holders:b}");
                }
            }
        }
    }

    #[test]
    fn a_silent_address_leaves_half_of_a_limit_and_refuses_nobody() {
        let (caller, amount) = (CallerId::from_bits(9), 10);
        let mut fleet = Fleet::seen((id(0), Timestamp::ZERO, NEVER), []);
        assert_eq!(fleet.share(limit(caller, Timestamp::ZERO, amount)), 10);
        fleet.silent.push(NEVER);
        assert_eq!(fleet.share(limit(caller, Timestamp::ZERO, amount)), 5);
        fleet.silent.clear();
        fleet.given_up = 1;
        assert_eq!(
            fleet.share(limit(caller, Timestamp::ZERO, amount)),
            0,
            "the one it gave up on is counted among its peers"
        );
    }

    #[test]
    fn a_window_that_nobody_was_told_of_has_no_share() {
        let (caller, at) = (CallerId::from_bits(9), Timestamp::from_unix_ms);
        let mut fleet = Fleet::seen((id(0), at(60_000), at(180_000)), []);
        fleet.frozen = at(120_000);
        let shares = [0, 60_000, 120_000, 180_000, 240_000].map(|start| fleet.share(limit(caller, at(start), 10)));
        assert_eq!(shares, [0, 10, 10, 0, 0]);
        fleet.frozen = at(60_000);
        assert_eq!(fleet.share(limit(caller, at(120_000), 10)), 0);
    }
}
