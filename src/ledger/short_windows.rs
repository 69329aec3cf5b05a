//! The ledger's part in per-caller windows of up to a minute: membership, handoff and message delivery.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::Ledger;
use crate::membership::roster::Snapshot;
use crate::message::caller_update::CallerUpdate;
use crate::message::debt::DebtMessage;
use crate::message::{Message, ReplicaId, Seat, Target};
use crate::quota::{Key, MAX_LEAD, Timestamp, Unit};

/// How long a new replica waits to learn which departed replicas' per-caller quota its peers took over, before it
/// reports ready anyway. They normally reply within a second.
pub(crate) const STARTUP_WAIT: Duration = Duration::from_secs(10);

/// Delay between two batches of callers that a leaving replica hands off to a peer.
const HANDOFF_INTERVAL: Duration = Duration::from_millis(5);

/// How long peers need to act on a departure, apart from the network's delay. They cache their snapshots for that long.
const DEPARTURE_NOTICE: Duration = Duration::from_millis(100);

/// How long a handoff to this replica is given to finish, before this replica begins its own.
const HANDOFF_TIME: Duration = Duration::from_millis(400);

/// Pending work on per-caller limits, which the limiter carries out.
#[derive(Debug)]
pub(crate) struct CallerWork {
    /// Updates received from peers.
    pub(crate) received: Vec<(ReplicaId, CallerUpdate)>,
    pub(crate) debts: Vec<(ReplicaId, DebtMessage)>,
    /// Whether it is time to process the requests that are waiting for a caller's quota.
    pub(crate) is_due: bool,
    /// Whether this replica is leaving and must send its callers' remaining quota to the peer that takes over.
    pub(crate) hands_off: bool,
    /// Whether this replica should request callers' quota in advance, for windows that are about to start.
    pub(crate) prefetches: bool,
}

/// How often a replica announces again the list of departed replicas whose per-caller quota it took over, so that newly
/// joined peers learn it too.
const TAKEOVER_REPEAT: Duration = Duration::from_millis(200);

impl Ledger {
    /// Returns whether this replica has just started, and does not know yet which departed replicas its peers took
    /// over. Until then it could not locate some callers' quota and would reject their requests.
    pub(crate) fn awaits_peer_details(&self, now: Timestamp) -> bool {
        if now.since(self.fleet.roster.me().started()) >= STARTUP_WAIT || !self.mailbox.has_caller_limits() {
            return false;
        }

        let mut peers = self.fleet.roster.peers().map(|(id, _)| id).filter(|id| self.fleet.is_reachable(*id, now));
        peers.any(|id| !self.mailbox.has_reported_takeovers(id))
    }

    /// Returns a snapshot of the members and their reachability, by which per-caller limits are split. It is valid for
    /// windows that start no later than `start`.
    pub(crate) fn snapshot(&mut self, start: Timestamp, now: Timestamp) -> Snapshot {
        let now = self.fleet.time.advance(now);
        // Members may be fixed at most `MAX_LEAD` ahead. The floors of new replicas rely on that bound.
        let mut fleet = self.fleet.roster.snapshot(start.min(now.plus(MAX_LEAD)), now);
        // The snapshot fixes the members of these windows. Persist that before any share of them can be spent, so that
        // a restarted process does not take the same shares again.
        self.deployments.store_frozen(&mut self.fleet, fleet.frozen(), now);

        let handoff_targets = self.mailbox.handoff_targets();
        let has_handed_off = |id| self.fleet.roster.is_gone(id) && handoff_targets.contains_key(&id);
        fleet.set_contacts(|id| self.fleet.is_reachable(id, now) && !has_handed_off(id), handoff_targets);

        // Nobody reports the usage that is part of a handoff in transit. A new peer may be in such a handoff, until it
        // has said whose quota it holds.
        let is_in_transit = now < self.mailbox.last_handoff().plus(HANDOFF_TIME);
        fleet.delay_takeover_for(|id| {
            let is_handing_off = is_in_transit && handoff_targets.contains_key(&id);
            let is_awaited = self.fleet.peers.is_new(id, self.fleet.time) && !self.mailbox.has_reported_takeovers(id);
            (is_handing_off || is_awaited) && self.fleet.is_reachable(id, now)
        });
        // A peer whose departure only others have reported is not asked for its usage until it confirms that itself.
        fleet.delay_takeover_for(|id| {
            self.fleet.roster.is_unaware(id) && self.fleet.peers.is_reachable(id, now, self.fleet.time)
        });

        fleet.last_change = self.deployments.takeovers.last_change;
        fleet.round_trip = self.fleet.slowest_link(now);
        fleet.inherit(Arc::clone(self.mailbox.seats()), self.mailbox.leaving().cloned());
        fleet
    }

    /// Fixes this replica's departure. With per-caller limits, it tells all peers at once, including those that leave too,
    /// and waits for their departures before it picks its handoff target. A target that has begun its own handoff takes none.
    pub(super) fn begin_departure(&mut self, now: Timestamp) {
        // Both `retire` and `leave` call this, and only the first call announces the departure.
        let is_new = self.fleet.roster.end().is_none();
        self.deployments.schedule_departure(&mut self.fleet, now);

        if is_new && self.mailbox.has_caller_limits() {
            let members = self.fleet.roster.everybody().map(|(id, ..)| id);
            for id in Vec::from_iter(members.filter(|id| self.fleet.is_reachable(*id, now))) {
                self.fleet.send_roster(id, now);
            }
            self.mailbox.postpone_handoff(now.plus(DEPARTURE_NOTICE + self.fleet.slowest_link(now)));
        }
    }

    /// Advances the handoff of per-caller quota while this replica leaves. Sends the target peer what it needs to
    /// compute this replica's shares (the share assignments), and wakes the limiter to send the remaining quota. The
    /// target is the newest peer, which is the most likely to stay.
    pub(crate) fn hand_off_callers(&mut self, now: Timestamp) {
        if self.mailbox.has_handed_over() {
            return;
        }

        // The target and the assignments are decided once. Two targets could allocate the same share.
        if self.mailbox.leaving().is_none() {
            // Wait for the departures of peers that stop at the same time, and for any handoff to this replica.
            if self.mailbox.is_handoff_postponed(now) {
                return;
            }

            // Ids sort by start time, so the highest is the newest peer.
            let peers = self.fleet.roster.peers().map(|(id, _)| id);
            let Some(target) = peers.filter(|id| self.fleet.is_reachable(*id, now)).max() else {
                self.mailbox.set_handed_over(true); // There is no peer to hand off to.
                return;
            };

            // Windows that have already ended need no assignment.
            let oldest = self.mailbox.current_starts(now).min().unwrap_or(now);
            // A start of zero takes the snapshot without fixing the members of any further window.
            let fleet = self.snapshot(Timestamp::ZERO, now);
            self.mailbox.leave(fleet.leave_to(target, oldest));
        }

        let Some(leaving) = self.mailbox.leaving().cloned() else { return };
        let target = leaving.target;
        if !self.fleet.is_reachable(target, now) {
            self.mailbox.set_handed_over(true); // Give up, because a handoff never switches to another peer.
            return;
        }

        // Messages can be lost, so every tick repeats the assignments until the handoff is complete.
        for assignment in &leaving.assignments {
            self.fleet.send(Target::Replica(target), Message::Seat(Arc::clone(&assignment.seat)));
        }
        self.mailbox.schedule_wakeup(Some(now));
    }

    /// Takes over a share assignment (the entitlement to one replica's shares of per-caller limits) from a leaving
    /// peer, and announces that to the fleet.
    pub(crate) fn receive_assignment(&mut self, from: ReplicaId, seat: Arc<Seat>) {
        let me = self.fleet.roster.me();
        // This replica's own handoff never changes once it is decided, so it could not pass on a later assignment.
        if self.mailbox.leaving().is_none() && self.mailbox.receive_seat(from, Arc::clone(&seat)) {
            self.mailbox.postpone_handoff(self.fleet.time.now.plus(HANDOFF_TIME));
            self.mailbox.set_handoff_target(seat.replica, me, self.fleet.time.now);
            self.fleet.send(Target::Everyone, Message::Heir(vec![seat.replica]));
        }
    }

    /// Records which departed replicas' per-caller quota the peer `from` took over. A peer that lists its own id is
    /// asking for our list, so we reply with it.
    pub(crate) fn receive_takeovers(&mut self, from: ReplicaId, departed: &[ReplicaId]) {
        self.mailbox.mark_takeovers_reported(from);
        if departed.contains(&from) && !self.fleet.roster.is_leaving() {
            self.fleet.send(Target::Replica(from), Message::Heir(self.takeovers()));
        }

        // A sender that is gone passes these shares on in turn, so its list must not replace that of its own target.
        if !self.fleet.roster.is_gone(from) {
            for id in departed.iter().filter(|id| **id != from && self.fleet.roster.knows(**id)) {
                self.mailbox.set_handoff_target(*id, from, self.fleet.time.now);
            }
        }
    }

    /// Returns the departed replicas whose shares of per-caller limits were handed to this one.
    fn takeovers(&self) -> Vec<ReplicaId> {
        self.mailbox.seats().values().flat_map(BTreeMap::values).map(|seat| seat.replica).collect()
    }

    /// Periodically broadcasts the ids of the departed replicas whose per-caller quota this replica took over, if any.
    /// While this replica still lacks the same list from its peers, it adds its own id, which asks them to reply with
    /// theirs.
    pub(crate) fn announce_takeovers(&mut self, now: Timestamp) {
        // First forget the assignments whose last window has ended, and the replicas that have left the roster.
        self.mailbox.drop_seats(now);
        self.mailbox.retain_known(|id| self.fleet.roster.knows(id));

        let ticks = (TAKEOVER_REPEAT.as_millis() / self.fleet.time.interval.as_millis().max(1)).max(1);
        let is_due = self.fleet.time.ticks.is_multiple_of(ticks as u64) && !self.fleet.roster.is_leaving();
        let asks = is_due && self.awaits_peer_details(now);
        if asks || (is_due && !self.mailbox.seats().is_empty()) {
            let ids = self.takeovers().into_iter().chain(asks.then_some(self.fleet.roster.me()));
            self.fleet.send(Target::Everyone, Message::Heir(ids.collect()));
        }
    }

    /// Registers the window length of a per-caller limit, so that this replica knows when the current windows began
    /// when it joins the fleet.
    pub(crate) fn register_caller_windows(&mut self, key: Key) {
        self.mailbox.register_window(key.quota.window());
    }

    /// Returns and clears what the limiter has to do for per-caller limits, such as handling peers' updates and expired
    /// deadlines.
    pub(crate) fn take_work(&mut self, now: Timestamp) -> CallerWork {
        let is_due = self.mailbox.take_due(now);
        let hands_off = is_due && self.mailbox.leaving().is_some() && !self.mailbox.has_handed_over();
        // `take_tick` clears its flag, so there is at most one round of prefetches per tick.
        let prefetches = self.mailbox.take_tick() && self.fleet.attached && !self.fleet.roster.is_leaving();
        CallerWork {
            received: self.mailbox.take_received(),
            debts: self.mailbox.take_debts(),
            is_due,
            hands_off,
            prefetches,
        }
    }

    /// Records that a caller's primary has taken over rights.
    pub(crate) fn record_callers_takeover(&mut self, unit: Unit, amount: u64, now: Timestamp) {
        self.fleet.time.advance(now);
        self.fleet.record_takeover(None, unit, amount, false);
    }

    /// Sends a message about a caller's debt to all peers.
    pub(crate) fn send_debt(&mut self, message: DebtMessage) {
        if self.fleet.attached {
            self.fleet.send(Target::Everyone, Message::Debt(message));
        }
    }

    /// Records whether the peer that takes over from this leaving replica has received every caller's quota. If not,
    /// schedules another round.
    pub(crate) fn record_handoff(&mut self, all: bool, now: Timestamp) {
        self.mailbox.set_handed_over(all);
        self.mailbox.schedule_wakeup((!all).then(|| now.plus(HANDOFF_INTERVAL)));
    }

    /// Queues updates about per-caller quota. Each is sent together with the next update to the same replica, or at the
    /// next tick, because sending it in its own datagram would take five times as many bytes.
    pub(crate) fn queue_caller_updates(&mut self, totals: Vec<(ReplicaId, CallerUpdate)>) {
        for (to, update) in totals {
            self.mailbox.delay(to, update);
        }
    }

    /// Sends updates on per-caller limits to peers, and schedules the limiter to process the requests that wait for
    /// such limits no later than `due`. Returns whether the limiter must now wake up earlier than was scheduled.
    pub(crate) fn send_caller_updates(
        &mut self,
        totals: Vec<(ReplicaId, CallerUpdate)>,
        due: Option<Timestamp>,
    ) -> bool {
        // Updates that were waiting for a message to the same peer go first, so that it receives them in order.
        for (to, latest) in totals {
            for update in self.mailbox.take_delayed(to).into_iter().chain([latest]) {
                self.fleet.send(Target::Replica(to), Message::Totals(update));
            }
        }
        self.mailbox.schedule_wakeup(due)
    }
}
