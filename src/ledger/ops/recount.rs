//! Recount of a long caller window in which no running replica has a share (docs/algorithm.md section 14).
//!
//! Without it, callers would be refused until the hour or the day ends. A window is recounted only when every running
//! replica has reported that it has no share of it, and has accepted the same new basis.

use std::time::Duration;

use crate::ledger::Ledger;
use crate::ledger::long_windows::{LongWindow, Probe};
use crate::ledger::message::caller_update::{CallerOp, CallerUpdate};
use crate::ledger::message::{Message, ReplicaId, Target};
use crate::ledger::note::Note;
use crate::ledger::roster::WindowKey;
use crate::quota::{EPSILON, Key, MAX_LEAD, Timestamp};

/// How often a replica that knows of no holder queries its peers.
const QUERY_EVERY: Duration = Duration::from_millis(200);

/// How long a replica that is gone must have been silent. Until then it may still be handing off its shares.
const QUIET: Duration = Duration::from_secs(2);

impl Ledger {
    /// Returns the instant from which a window of callers counts, if that is later than its start. For the simulator.
    #[doc(hidden)]
    pub fn recounted_from(&self, limit: &Key, start: Timestamp) -> Option<Timestamp> {
        self.long_windows.bases().get(&WindowKey::of(limit, start)).map(|basis| basis.at).filter(|at| *at > start)
    }

    /// Looks for a holder of each running long window, and recounts those that have none.
    pub(in crate::ledger) fn review_long_windows(&mut self, now: Timestamp) {
        for id in self.long_windows.advance(now) {
            self.with_long_window(id, |ledger, long| ledger.review_long_window(long, now));
        }
    }

    /// Returns whether callers may be refused only because a long window has no known holder yet.
    pub(in crate::ledger) fn awaits_long_window(&self, now: Timestamp) -> bool {
        self.attached
            && self.mailbox.takes_part()
            && self.long_windows.all().any(|long| long.is_pending && long.runs(now))
    }

    /// Takes a peer's message about callers, and passes it on to the limiter.
    pub(in crate::ledger) fn hear_totals(&mut self, from: ReplicaId, totals: CallerUpdate, now: Timestamp) {
        let id = self.long_windows.named_by(&totals, now);
        let is_pending = id.and_then(|id| {
            // This replica may get a share although the limit is not configured here, and must hand that off, too.
            self.mailbox.register_window(totals.key.quota.grid());
            self.with_long_window(id, |ledger, long| {
                if let CallerOp::HandedOver { seats, .. } = totals.say {
                    *long.seats.entry(from).or_default() |= seats;
                }
                if let Some((probe, at)) = Probe::read(&totals) {
                    ledger.hear_probe(long, from, (probe, at), now);
                }
                ledger.review_long_window(long, now);
                long.is_pending && long.runs(now)
            })
        });
        // The sender would remember a reply that nothing is here. It repeats a request that has no reply.
        if is_pending != Some(true) || !matches!(totals.say, CallerOp::Ask { .. } | CallerOp::Recall) {
            self.mailbox.receive(from, totals);
        }
    }

    /// Reports to the handoff target which long windows it holds from now on.
    pub(in crate::ledger) fn hand_off_long_windows(&mut self, heir: ReplicaId) {
        let held = self.long_windows.all().filter(|long| self.holds(long));
        for totals in held.map(|long| long.probe(Probe::Handoff)).collect::<Vec<_>>() {
            self.outbox.send(Target::Replica(heir), Message::Totals(totals));
        }
    }

    fn with_long_window<R>(&mut self, id: WindowKey, act: impl FnOnce(&mut Self, &mut LongWindow) -> R) -> Option<R> {
        let mut long = self.long_windows.take(id)?;
        let before = (long.basis, long.is_pending);
        let result = act(self, &mut long);
        self.long_windows.has_changed |= before != (long.basis, long.is_pending);
        self.long_windows.put(id, long);
        Some(result)
    }

    fn review_long_window(&mut self, long: &mut LongWindow, now: Timestamp) {
        if self.holds(long) || self.knows_holder(long) {
            long.is_pending = false;
            return;
        }
        if self.sees_holder(long) {
            long.is_pending = false;
        }
        if self.vote(long, now) {
            // A replica whose release has no limits of callers takes no share.
            let is_voter = |id: &ReplicaId| self.mailbox.is_supported_by(*id) != Some(false);
            if self.roster.peers().map(|(id, _)| id).filter(is_voter).all(|id| long.votes.contains(&id)) {
                self.move_basis(long, long.proposal);
                long.is_pending = false;
                self.send_probe(Target::Everyone, long, Probe::Holds);
                return;
            }
        } else {
            long.votes.clear();
        }
        if long.runs(now) && now >= long.next_query && !self.roster.is_leaving() {
            long.next_query = now.plus(QUERY_EVERY);
            self.send_probe(Target::Everyone, long, Probe::Query);
        }
    }

    fn hear_probe(&mut self, long: &mut LongWindow, from: ReplicaId, (probe, at): (Probe, Timestamp), now: Timestamp) {
        if !self.roster.knows(from) {
            return;
        }
        let is_credible = at <= now.plus(MAX_LEAD + EPSILON * 2).next();
        match probe {
            Probe::Query if self.holds(long) => self.send_probe(Target::Replica(from), long, Probe::Holds),
            _ if !is_credible => {}
            Probe::Query => {
                long.propose(at);
                if !self.knows_holder(long) && self.vote(long, now) {
                    self.send_probe(Target::Replica(from), long, Probe::Vacant);
                }
            }
            Probe::Vacant => {
                long.propose(at);
                if at == long.proposal {
                    long.votes.insert(from);
                }
            }
            Probe::Holds | Probe::Handoff if at < long.basis => {}
            Probe::Holds => {
                self.move_basis(long, at);
                long.votes.clear();
                long.is_pending = false;
                long.holder = long.holder.filter(|id| !self.roster.is_gone(*id)).or(Some(from));
            }
            Probe::Handoff => {
                self.move_basis(long, at);
                long.handoff = Some(at);
            }
        }
    }

    /// Accepts the proposal as the new basis, if the members are known and no handoff can be under way. Replicas that
    /// join later do not count at that instant, and those that leave later do.
    fn vote(&mut self, long: &mut LongWindow, now: Timestamp) -> bool {
        let Some(from) = self.roster.unchanged_from(now).filter(|_| self.mailbox.takes_part() && long.runs(now)) else {
            return false;
        };
        long.propose(from.max(long.basis.next()));
        let gone = self.roster.everybody().filter(|(.., gone)| gone.is_some()).map(|(id, ..)| id);
        let mut leavers = gone.chain(self.mailbox.seats().keys().copied()).filter_map(|id| self.peers.get(id));
        let is_busy = leavers.any(|peer| now.since(peer.last_seen) < QUIET);
        drop(leavers);
        if is_busy || long.proposal > now.plus(MAX_LEAD) {
            return false;
        }
        if !self.roster.has_frozen(long.proposal) {
            self.freeze_for_callers(long.proposal, now);
        }
        long.is_pending = !self.sees_holder(long);
        true
    }

    fn move_basis(&mut self, long: &mut LongWindow, to: Timestamp) {
        if to > long.basis {
            (long.basis, long.holder) = (to, None);
            if let Some(limit) = self.long_windows.name(&long.key).filter(|_| self.roster.has_seat_at(to)) {
                self.notes.add(Note::CallersRecounted { limit, unit: long.key.quota.unit(), window: long.window });
            }
        }
    }

    /// Returns whether this replica has a share of a window: its own, or one that was handed off to it.
    fn holds(&self, long: &LongWindow) -> bool {
        let is_inherited = |(from, set): (&ReplicaId, &u64)| {
            let mut seats = self.mailbox.seats().get(from).into_iter().flatten();
            seats.any(|(number, seat)| set & (1 << number) != 0 && (seat.first..seat.end).contains(&long.basis))
        };
        let is_own = self.mailbox.takes_part() && self.roster.has_seat_at(long.basis);
        is_own || long.handoff == Some(long.basis) || long.seats.iter().any(is_inherited)
    }

    fn knows_holder(&self, long: &LongWindow) -> bool {
        long.holder.is_some_and(|id| self.roster.knows(id) && !self.roster.is_gone(id))
    }

    /// Returns whether the roster shows a holder. One of an earlier release does not reply to probes.
    fn sees_holder(&self, long: &LongWindow) -> bool {
        self.roster.peers_seated_at(long.basis).any(|id| self.mailbox.is_supported_by(id) == Some(true))
    }

    fn send_probe(&mut self, to: Target, long: &LongWindow, probe: Probe) {
        if self.attached && self.mailbox.takes_part() {
            self.outbox.send(to, Message::Totals(long.probe(probe)));
        }
    }
}
