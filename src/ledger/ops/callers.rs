//! The ledger's part in per-caller limits: membership, handoff and message delivery.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::ledger::Ledger;
use crate::ledger::message::caller_update::Totals;
use crate::ledger::message::{Message, ReplicaId, Seat, Target};
use crate::ledger::roster::Fleet;
use crate::quota::{Key, MAX_LEAD, Timestamp};

/// How long a new replica waits for its peers' wire versions and handoff lists. Gossip normally delivers them within a
/// second or two.
const LEARNS_WITHIN: Duration = Duration::from_secs(10);

/// Delay between two batches of a handoff.
const BETWEEN_ROUNDS: Duration = Duration::from_millis(5);

/// Pending work on per-caller limits, which the limiter carries out.
#[derive(Debug)]
pub(crate) struct Work {
    /// Updates received from peers.
    pub(crate) heard: Vec<(ReplicaId, Totals)>,
    /// Whether a deadline for queued requests has passed.
    pub(crate) is_due: bool,
    /// Whether this replica is leaving and must send its callers' rights to its handoff target.
    pub(crate) hands_over: bool,
    /// Whether this replica should prefetch rights for windows that are about to start.
    pub(crate) asks_ahead: bool,
    /// Whether the limiter's copy of the [`Fleet`] is out of date.
    pub(crate) is_stale: bool,
}

/// How often a handoff target repeats which replicas it took over, for peers that have joined since.
const SAYS_AGAIN: Duration = Duration::from_millis(200);

impl Ledger {
    /// Records the newest wire version that this replica and each peer support. A replica whose version predates
    /// per-caller limits gets no share of them and is never asked for their rights.
    pub fn handle_versions(&mut self, own: u8, others: &BTreeMap<ReplicaId, u8>) {
        self.post.set_versions(own, others);
    }

    /// Returns whether this replica has just started and still lacks what it needs to serve per-caller limits: which
    /// peers support them, and which departed replicas those peers took over. Until then it could not locate some
    /// callers' rights and would reject their requests.
    pub(in crate::ledger) fn learns_who_reads_callers(&self, now: Timestamp) -> bool {
        if now.since(self.roster.me().started()) >= LEARNS_WITHIN || !self.post.has_templates() {
            return false;
        }
        if self.awaits_long_window(now) {
            return true;
        }
        let mut peers = self.roster.peers().map(|(id, _)| id).filter(|id| self.is_reachable(*id, now));
        peers.any(|id| match self.post.is_read_by(id) {
            None => true,
            Some(reads) => reads && !self.post.has_told(id),
        })
    }

    /// Returns the members and their reachability, for windows that start no later than `start`.
    pub(crate) fn fleet(&mut self, start: Timestamp, now: Timestamp) -> Fleet {
        let now = self.time.advance(now);
        let takes_part = self.post.takes_part();
        self.review_long_windows(now);
        let mut fleet = self.freeze_for_callers(start.min(now.plus(MAX_LEAD)), now);
        fleet.set_bases(self.long.bases());
        fleet.keep(
            |id| match self.post.is_read_by(id) {
                Some(false) => None,
                reads => {
                    let has_heir = self.roster.is_gone(id) && self.post.heirs().contains_key(&id);
                    Some(takes_part && reads.is_some() && self.is_reachable(id, now) && !has_heir)
                }
            },
            self.post.heirs(),
        );
        fleet.inherit(Arc::clone(self.post.seats()), self.post.leaving().cloned());
        fleet
    }

    /// Fixes the members of windows that start no later than `start`, and persists that before any share of them can be
    /// spent.
    pub(in crate::ledger) fn freeze_for_callers(&mut self, start: Timestamp, now: Timestamp) -> Fleet {
        let fleet = self.roster.fleet(start, self.post.takes_part(), now);
        self.store_frozen(fleet.frozen(), now);
        fleet
    }

    /// Advances the handoff of callers' rights while this replica leaves: sends its share assignments to the handoff
    /// target, and wakes the limiter to send the rights. The target is the newest peer, which is the most likely to
    /// stay.
    pub(in crate::ledger) fn hand_callers_over(&mut self, now: Timestamp) {
        if self.post.has_handed_over() {
            return;
        }
        if self.post.leaving().is_none() {
            let peers = self.roster.peers().map(|(id, _)| id);
            let heir = peers.filter(|id| self.post.is_read_by(*id) == Some(true) && self.is_reachable(*id, now)).max();
            let Some(heir) = heir.filter(|_| self.post.takes_part()) else {
                self.post.note_handed_over(true); // There is no peer to hand off to.
                return;
            };
            let oldest = self.post.running(now).min().unwrap_or(now);
            let fleet = self.fleet(Timestamp::ZERO, now);
            self.post.leave(fleet.leave_to(heir, oldest));
        }
        let Some(leaving) = self.post.leaving().cloned() else { return };
        let heir = leaving.heir;
        if !self.is_reachable(heir, now) {
            self.post.note_handed_over(true); // The target is never replaced by another.
            return;
        }
        self.hand_off_long_windows(heir);
        let seats = leaving.seats.iter().map(|given| Arc::clone(&given.seat));
        seats.for_each(|seat| self.sending.send(Target::Replica(heir), Message::Seat(seat)));
        self.post.come_back(Some(now));
    }

    /// Accepts a share assignment from a leaving replica.
    pub(in crate::ledger) fn hear_seat(&mut self, from: ReplicaId, seat: Arc<Seat>) {
        let me = self.roster.me();
        if !self.roster.is_leaving() && self.post.hear_seat(from, Arc::clone(&seat)) {
            self.post.note_heir(seat.replica, me);
            self.sending.send(Target::Everyone, Message::Heir(vec![seat.replica]));
        }
    }

    /// Records which departed replicas `from` took over. If the list includes `from`, replies with our own list.
    pub(in crate::ledger) fn hear_heir(&mut self, from: ReplicaId, of: &[ReplicaId]) {
        self.post.note_told(from);
        if of.contains(&from) && !self.roster.is_leaving() {
            self.sending.send(Target::Replica(from), Message::Heir(self.heir_of()));
        }
        if !self.roster.is_gone(from) {
            let known = of.iter().filter(|id| **id != from && self.roster.knows(**id));
            known.for_each(|id| self.post.note_heir(*id, from));
        }
    }

    fn heir_of(&self) -> Vec<ReplicaId> {
        self.post.seats().values().flat_map(BTreeMap::values).map(|seat| seat.replica).collect()
    }

    /// Periodically broadcasts which replicas this one took over, if there are any or if it is waiting for its peers'
    /// lists.
    pub(in crate::ledger) fn tell_heir(&mut self, now: Timestamp) {
        self.post.drop_seats(now);
        self.post.keep(|id| self.roster.knows(id));
        let ticks = (SAYS_AGAIN.as_millis() / self.time.interval.as_millis().max(1)).max(1);
        let is_due = self.time.ticks.is_multiple_of(ticks as u64) && !self.roster.is_leaving();
        let asks = is_due && self.learns_who_reads_callers(now);
        if asks || (is_due && !self.post.seats().is_empty()) {
            let of = self.heir_of().into_iter().chain(asks.then_some(self.roster.me()));
            self.sending.send(Target::Everyone, Message::Heir(of.collect()));
        }
    }

    /// Registers the windows of a per-caller limit, so that joining takes them into account.
    pub(crate) fn count_window(&mut self, key: Key, name: &str) {
        self.post.count_window(key.quota.grid());
        self.long.configure(key, name);
    }

    /// Takes the pending work on per-caller limits.
    pub(crate) fn take_work(&mut self, now: Timestamp) -> Work {
        let is_due = self.post.take_due(now);
        let hands_over = is_due && self.roster.is_leaving() && !self.post.has_handed_over();
        let asks_ahead = self.post.take_tick() && self.attached && !self.roster.is_leaving();
        let is_stale = std::mem::take(&mut self.long.has_changed);
        Work { heard: self.post.take_heard(), is_due, hands_over, asks_ahead, is_stale }
    }

    /// Records whether the handoff target has received all callers. If not, schedules another round.
    pub(crate) fn note_handed_over(&mut self, all: bool, now: Timestamp) {
        self.post.note_handed_over(all);
        self.post.come_back((!all).then(|| now.plus(BETWEEN_ROUNDS)));
    }

    /// Queues caller updates to be sent with the next update to the same replica, or at the next tick. A separate
    /// datagram would take five times as many bytes.
    pub(crate) fn send_totals_soon(&mut self, totals: Vec<(ReplicaId, Totals)>) {
        totals.into_iter().for_each(|(to, totals)| self.post.delay(to, totals));
    }

    /// Sends caller updates and schedules a wake-up at `due`. Returns whether that moved the wake-up earlier.
    pub(crate) fn send_totals(&mut self, totals: Vec<(ReplicaId, Totals)>, due: Option<Timestamp>) -> bool {
        for (to, totals) in totals {
            for totals in self.post.take_delayed(to).into_iter().chain([totals]) {
                self.sending.send(Target::Replica(to), Message::Totals(totals));
            }
        }
        self.post.come_back(due)
    }
}
