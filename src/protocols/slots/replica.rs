//! A replica's own requests: acquiring and releasing slots, and deciding the requests that wait.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;

use super::message::{Change, Entry, Id, Key, Ticket};
use super::peers::{Peers, REMEMBERED_FOR, Taken};
use super::semaphore::Semaphore;
use crate::quota::{SteadyClock, Timestamp};

/// The maximum number of waiting requests per semaphore on one replica.
const MAX_WAITING: u32 = 5_000;

/// How long a request waits for peers to see its ticket, even if it may not queue. It is longer than a dead peer stays
/// live, so that a crash delays such requests but does not reject them.
const REPLY_WAIT: Duration = Duration::from_secs(3);

/// Replaces [`REPLY_WAIT`] for a request that has nowhere else to go. Without a stable majority, no ticket starts until
/// a silent peer is forgotten. The 2 s cover the detection of its silence.
const RECOVERY_WAIT: Duration = REMEMBERED_FOR.saturating_add(Duration::from_secs(2));

/// How long a replica keeps an extra spare after a request that could not wait was rejected. It is longer than the
/// `retry-after` of that rejection.
const EXTRA_SPARE_FOR: Duration = Duration::from_secs(2);

/// Tickets follow the clock at this rate, so that requests on different replicas are served in order of arrival.
const TICKETS_PER_MS: u64 = 1_024;

/// Identifies a request that waits.
pub(crate) type RequestId = u64;

/// The limit of one semaphore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limit {
    pub(crate) slots: u32,
    /// If false, requests are counted but never rejected.
    pub(crate) is_enforced: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Rejection {
    Full,
    QueueFull,
    /// The free slots are left to silent peers.
    Unreachable,
    /// The replica is starting or leaving, or its peers have not replied.
    Unavailable,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Decided(Result<(), Rejection>),
    Queued(RequestId),
}

/// The numbers of requests in one or more semaphores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Figures {
    pub(crate) running: u64,
    pub(crate) waiting: u64,
    pub(crate) fleet_running: u64,
    pub(crate) fleet_waiting: u64,
    /// This replica's requests for which the limit has no room, if silent peers use their shares.
    pub(crate) uncovered: u64,
    /// The slots that this replica cannot use because of silent peers.
    pub(crate) unreachable: u64,
}

/// A request that waits, or a ticket for spares.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct Request {
    pub(super) key: Key,
    /// `None` until the replica is ready.
    ticket: Option<Ticket>,
    /// When the request stops queueing. Afterwards this equals `deadline`.
    due: Timestamp,
    /// When the request is rejected, even if peers have not replied.
    deadline: Timestamp,
    is_expired: bool,
}

/// One replica's part in all semaphores.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone, Hash))]
pub(crate) struct Semaphores {
    pub(super) clock: SteadyClock,
    pub(super) now: Timestamp,
    pub(super) peers: Peers,
    pub(super) semaphores: BTreeMap<Key, Semaphore>,
    /// The latest ticket that this replica has taken or seen.
    pub(super) latest: Ticket,
    pub(super) requests: BTreeMap<RequestId, Request>,
    pub(super) tickets: BTreeMap<Ticket, RequestId>,
    /// The semaphores to serve once all peers have seen these tickets, which are in no queue.
    pub(super) rechecks: BTreeMap<Ticket, Key>,
    pub(super) timers: BTreeSet<(Timestamp, RequestId)>,
    next_request: RequestId,
    decisions: VecDeque<(RequestId, Result<(), Rejection>)>,
    /// Whether this replica knows the slots that its peers hold, or has waited long enough for them.
    pub(super) is_ready: bool,
    pub(super) discovered_at: Option<Timestamp>,
    pub(super) is_leaving: bool,
    pub(super) is_closed: bool,
    pub(super) round_trip: Duration,
    /// When the replica next asks for its share as spares.
    pub(super) refill_at: Timestamp,
}

impl Semaphores {
    /// Creates a standalone replica.
    pub(crate) fn new(me: Id) -> Self {
        Self { peers: Peers { me, has_share: true, ..Peers::default() }, is_ready: true, ..Self::default() }
    }

    /// Creates a replica that never gets peers. Its requests have other ids than those of [`Semaphores::new`].
    pub(crate) fn of_one_pod(me: Id) -> Self {
        Self { next_request: 1 << 63, ..Self::new(me) }
    }

    /// Sets the limits of the deployments. Requests that wait get the new limit, and start if it is not enforced.
    pub(crate) fn configure(&mut self, limits: &BTreeMap<Key, Limit>, now: Timestamp) {
        self.advance(now);

        // A deployment that is no longer listed stops keeping spares, so its semaphore is deleted once it is unused.
        for semaphore in self.semaphores.values_mut() {
            semaphore.keeps_share = false;
        }
        for (key, limit) in limits {
            let semaphore = self.semaphores.entry(*key).or_default();
            semaphore.limit = limit.slots;
            semaphore.keeps_share = limit.is_enforced;
        }

        for id in self.requests_where(|request| limits.get(&request.key).is_some_and(|limit| !limit.is_enforced)) {
            self.decide(id, Ok(()));
        }

        self.refill_at = self.now;
        self.serve_all();
    }

    /// Acquires a slot. The request queues for up to `wait`. With `None` it is decided at once, so in a fleet it needs
    /// a spare.
    pub(crate) fn acquire(&mut self, key: Key, limit: Limit, wait: Option<Duration>, now: Timestamp) -> Outcome {
        let now = self.advance(now);
        if self.is_leaving && limit.is_enforced {
            return Outcome::Decided(Err(Rejection::Unavailable));
        }

        // Apply the limit first. A changed one can release spares, or start older requests ahead of this one.
        self.semaphores.entry(key).or_default().limit = limit.slots;
        self.serve(key);

        // `serve` deletes a semaphore that is unused, so it may have to be created again.
        let semaphore = self.semaphores.entry(key).or_default();
        semaphore.limit = limit.slots;
        // A held slot that is not running is a spare, which needs no ticket.
        if semaphore.own.running < semaphore.own.held || !limit.is_enforced {
            semaphore.own.running = semaphore.own.running.saturating_add(1);
            semaphore.own.held = semaphore.own.held.max(semaphore.own.running);
            return Outcome::Decided(Ok(()));
        }

        if semaphore.waiting >= MAX_WAITING {
            return Outcome::Decided(Err(Rejection::QueueFull));
        }
        // A ticket would need the peers' replies. Ask for a spare instead, so that a retry can succeed.
        if wait.is_none() && (!self.is_ready || self.peers.live().next().is_some()) {
            semaphore.extra_spare_until = now.plus(EXTRA_SPARE_FOR);
            let rejection = self.rejection(key);
            self.request_spares(key, 1);
            return Outcome::Decided(Err(rejection));
        }

        semaphore.waiting += 1;
        let id = self.add_request(key, wait.unwrap_or_default());
        if self.is_ready {
            self.take_ticket(id, 1, false);
            self.serve(key);
        }
        // Without live peers, a ticket that fits has already started, and then this does nothing.
        if wait.is_none() {
            self.decide(id, Err(self.shortage(key)));
        }

        self.take_decision(id).map_or(Outcome::Queued(id), Outcome::Decided)
    }

    /// Lets a request that has just been queued wait for its peers' replies until a silent one is forgotten.
    pub(crate) fn await_recovery(&mut self, id: RequestId) {
        if let Some(request) = self.requests.get_mut(&id) {
            request.deadline = request.deadline.max(self.now.plus(RECOVERY_WAIT));
            // The timer of a request that may no longer queue runs to its deadline, so it must move too.
            if request.is_expired {
                self.timers.remove(&(request.due, id));
                request.due = request.deadline;
                self.timers.insert((request.due, id));
            }
        }
    }

    /// Releases the slot of a request that has ended.
    pub(crate) fn release(&mut self, key: Key, now: Timestamp) {
        self.advance(now);
        if let Some(semaphore) = self.semaphores.get_mut(&key) {
            semaphore.own.running = semaphore.own.running.saturating_sub(1);
        }
        self.serve(key);
        self.close_if_done();
    }

    /// Removes a request that has not been decided. Returns its decision instead, if that has not been polled yet.
    pub(crate) fn cancel(&mut self, id: RequestId, now: Timestamp) -> Option<Result<(), Rejection>> {
        self.advance(now);
        if let Some((key, _)) = self.remove_request(id, false) {
            self.serve(key);
        }
        self.take_decision(id)
    }

    /// Rejects all requests that wait.
    pub(crate) fn end_waiting(&mut self) {
        for id in self.requests_where(|_| true) {
            self.decide(id, Err(Rejection::Unavailable));
        }
    }

    /// Returns the next request that has been decided after it was queued.
    pub(crate) fn poll_decision(&mut self) -> Option<(RequestId, Result<(), Rejection>)> {
        self.decisions.pop_front()
    }

    /// Returns the sums over the semaphores in a range.
    pub(crate) fn figures(&self, keys: RangeInclusive<Key>) -> Figures {
        let mut figures = Figures::default();
        for (key, semaphore) in self.semaphores.range(keys.clone()) {
            let running = u64::from(semaphore.own.running);
            figures.running += running;
            figures.waiting += u64::from(semaphore.waiting);
            // Until this replica is ready, its waiting requests have no tickets and are not in the queue.
            figures.fleet_waiting += semaphore.queued_requests().max(semaphore.waiting as usize) as u64;

            let Taken { held, spares, silent, .. } = self.peers.taken(*key, semaphore.limit);
            let max_held = self.peers.max_held(semaphore.limit);
            // Slots are out of reach because they are left to silent peers, or because a minority may hold only its
            // share. The two overlap, so the larger number counts.
            figures.unreachable += silent.max((semaphore.limit - max_held).into());
            // Peers' spares are released on demand, so they leave room for this replica's requests.
            let free = u64::from(semaphore.limit).saturating_sub(held - spares);
            figures.uncovered += running.saturating_sub(free.min(max_held.into()));
        }

        let peers = self.peers.all.values().filter(|peer| peer.state.is_remembered());
        let holdings = peers.flat_map(|peer| peer.holdings.range(keys.clone()));
        figures.fleet_running = figures.running + holdings.map(|(_, holding)| u64::from(holding.running)).sum::<u64>();
        figures
    }

    pub(super) fn advance(&mut self, now: Timestamp) -> Timestamp {
        self.now = self.clock.advance(now);
        self.now
    }

    /// Returns a ticket that is later than all that this replica has taken or seen.
    pub(super) fn next_ticket(&mut self) -> Ticket {
        self.latest = self.latest.saturating_add(1).max(self.now.unix_ms().saturating_mul(TICKETS_PER_MS));
        self.latest
    }

    pub(super) fn requests_where(&self, is_wanted: impl Fn(&Request) -> bool) -> Vec<RequestId> {
        self.requests.iter().filter(|(_, request)| is_wanted(request)).map(|(id, _)| *id).collect()
    }

    fn take_decision(&mut self, id: RequestId) -> Option<Result<(), Rejection>> {
        let index = self.decisions.iter().rposition(|(decided, _)| *decided == id)?;
        self.decisions.remove(index).map(|(_, decision)| decision)
    }

    /// Registers a request and its timer. It is *expired* once it may no longer queue, which is at once for a `wait` of
    /// zero. It then still waits for the peers' replies until its deadline.
    fn add_request(&mut self, key: Key, wait: Duration) -> RequestId {
        let deadline = self.now.plus(wait.max(REPLY_WAIT));
        let is_expired = wait.is_zero();
        let due = if is_expired { deadline } else { self.now.plus(wait) };

        let id = self.next_request;
        self.next_request += 1;
        self.requests.insert(id, Request { key, ticket: None, due, deadline, is_expired });
        self.timers.insert((due, id));
        id
    }

    /// Adds a request to its queue, and sends the ticket to all live peers.
    pub(super) fn take_ticket(&mut self, id: RequestId, count: u32, is_spare: bool) {
        let ticket = self.next_ticket();
        // The request may already have been decided, or have a ticket.
        let Some(request) = self.requests.get_mut(&id).filter(|request| request.ticket.is_none()) else { return };

        let key = request.key;
        let semaphore = self.semaphores.entry(key).or_default();
        let entry = Entry { count, limit: semaphore.limit, is_spare };
        request.ticket = Some(ticket);
        semaphore.enqueue(ticket, self.peers.me, entry);
        // A request that may not queue is rejected if it does not fit once all peers have seen this ticket.
        if request.is_expired {
            semaphore.expired.insert(ticket, ticket);
        }
        if is_spare {
            semaphore.spare_ticket = Some(ticket);
        }

        self.tickets.insert(ticket, id);
        self.broadcast(Change::Wait { key, ticket, entry }, true);
    }

    /// Takes a ticket for `count` spares, unless this replica already waits for this key, or is starting or leaving.
    pub(super) fn request_spares(&mut self, key: Key, count: u32) {
        let is_idle = self
            .semaphores
            .get(&key)
            .is_some_and(|semaphore| semaphore.spare_ticket.is_none() && semaphore.waiting == 0);
        if is_idle && count > 0 && self.is_ready && !self.is_leaving {
            let id = self.add_request(key, Duration::ZERO);
            self.take_ticket(id, count, true);
        }
    }

    /// Handles the requests whose time to queue, or to wait for peers, has passed.
    pub(super) fn expire(&mut self) {
        while let Some(&(due, id)) = self.timers.first().filter(|(due, _)| *due <= self.now) {
            self.timers.remove(&(due, id));
            let Some(request) = self.requests.get_mut(&id) else { continue };
            let key = request.key;

            if request.deadline <= self.now {
                self.decide(id, Err(self.rejection(key)));
            } else {
                // The time to queue is over, but a rejection must be certain. The request waits until the peers have
                // seen its ticket, or until its deadline.
                request.due = request.deadline;
                request.is_expired = true;
                self.timers.insert((request.due, id));
                let semaphore = self.semaphores.entry(key).or_default();
                if let Some(ticket) = request.ticket {
                    semaphore.expired.insert(ticket, ticket);
                }
            }
            self.serve(key);
        }
    }

    /// Returns why a request that was not started is rejected.
    fn rejection(&self, key: Key) -> Rejection {
        // Only requests count towards a full limit. Spares and the slots that are left to silent peers do not.
        let is_full = self.semaphores.get(&key).is_some_and(|semaphore| {
            let Taken { held, spares, silent, .. } = self.peers.taken(key, semaphore.limit);
            let running = held - spares - silent;
            // `free` is `None` if the requests in the queue need more than the running ones leave.
            running + u64::from(semaphore.own.running) >= semaphore.limit.into() || semaphore.free(running).is_none()
        });

        if is_full {
            Rejection::Full
        } else if self.peers.has_silent() {
            Rejection::Unreachable
        } else {
            Rejection::Unavailable
        }
    }

    /// Returns why a request that certainly gets no slot is rejected.
    fn shortage(&self, key: Key) -> Rejection {
        if self.peers.has_silent() { self.rejection(key) } else { Rejection::Full }
    }

    /// Starts or rejects a request, unless it has been decided already.
    fn decide(&mut self, id: RequestId, decision: Result<(), Rejection>) {
        // A ticket for spares has no client, so its decision is not reported.
        if let Some((_, false)) = self.remove_request(id, decision.is_ok()) {
            self.decisions.push_back((id, decision));
        }
    }

    /// Removes a request from its queue, and gives it its slots if it starts. Returns its semaphore, and whether it was
    /// for spares.
    fn remove_request(&mut self, id: RequestId, starts: bool) -> Option<(Key, bool)> {
        let Request { key, ticket, due, .. } = self.requests.remove(&id)?;
        // A request has no ticket until the replica is ready. No ticket is 0, so that value matches nothing below.
        let ticket = ticket.unwrap_or(0);
        let semaphore = self.semaphores.get_mut(&key)?;

        self.timers.remove(&(due, id));
        self.tickets.remove(&ticket);
        semaphore.expired.remove(&ticket);
        // A request without a ticket is in no queue. It is an ordinary one, for one slot.
        let (count, is_spare) =
            semaphore.dequeue(ticket, self.peers.me).map_or((1, false), |entry| (entry.count, entry.is_spare));

        if is_spare {
            semaphore.spare_ticket = None;
        } else {
            semaphore.waiting -= 1;
        }

        // Peers recognize a start by the rise in held slots, so an unpublished release must not cancel it out.
        let released = Some(semaphore.own).filter(|own| starts && own.held < semaphore.published.held);
        if starts {
            semaphore.own.held += count;
            semaphore.own.running += u32::from(!is_spare);
        }

        // No peer waits for the news that a ticket has started, because it counted those slots already.
        let is_urgent = semaphore.own.held < semaphore.published.held + count && semaphore.is_awaited();
        if let Some(holding) = released {
            self.broadcast(Change::Update { key, ticket: 0, holding }, false);
        }
        self.publish(key, ticket, is_urgent);

        Some((key, is_spare))
    }

    pub(super) fn serve_all(&mut self) {
        for key in self.semaphores.keys().copied().collect::<Vec<_>>() {
            self.serve(key);
        }
    }

    /// Brings a semaphore up to date after any change.
    pub(super) fn serve(&mut self, key: Key) {
        let Some(semaphore) = self.semaphores.get(&key) else { return };
        // Without slots or tickets of its own, this replica has nothing to release or decide.
        if semaphore.own.held > 0 || semaphore.waiting > 0 || semaphore.spare_ticket.is_some() {
            let taken = self.peers.taken(key, semaphore.limit);
            self.release_spares(key, taken);
            // A decision changes the queue and the slots held, which can allow further ones.
            while self.decide_tickets(key, taken) {
                self.release_spares(key, taken);
            }
        }

        let Some(semaphore) = self.semaphores.get(&key) else { return };
        // A change that no peer waits for is published at the next tick. Only a release can start a peer's ticket.
        if semaphore.own != semaphore.published && semaphore.is_awaited() {
            let is_urgent = semaphore.own.held < semaphore.published.held;
            self.publish(key, 0, is_urgent);
        } else if semaphore.is_unused() {
            self.semaphores.remove(&key);
        }
    }

    /// Releases all spares if a ticket needs them, and otherwise those that the replica should not keep.
    fn release_spares(&mut self, key: Key, taken: Taken) {
        let Some(semaphore) = self.semaphores.get_mut(&key) else { return };
        // A peer's request must fit in that peer's view too, in which a skipped pod may still have its share.
        let disputed = if semaphore.has_requests_of_peers() { self.peers.skipped_shares(semaphore.limit) } else { 0 };
        // A replica that is starting or leaving keeps no spares either.
        let is_short = semaphore.free(taken.held + disputed).is_none() || !self.is_ready || self.is_leaving;
        let running = semaphore.own.running;

        if semaphore.own.held > running {
            let share = if semaphore.keeps_share { self.peers.idle_share(key, semaphore.limit) } else { 0 };
            // After a request that could not wait was rejected, one spare is kept for its retry, even beyond the share.
            let wanted = share.max(running + u32::from(self.now < semaphore.extra_spare_until));
            // `allows_one` grants a caller one slot in a long outage, even if this replica's share is zero.
            let allowed = if is_short { 0 } else { self.peers.max_held(semaphore.limit).max(taken.allows_one.into()) };
            // This only lowers `held`, because gaining a slot needs a ticket. Running requests always keep theirs.
            semaphore.own.held = semaphore.own.held.min(wanted).min(allowed).max(running);
        }

        // A ticket for spares would delay the newer tickets behind it, so it is withdrawn if slots are short.
        let in_the_way =
            semaphore.spare_ticket.filter(|ticket| is_short && !semaphore.is_newest(*ticket, self.peers.me));
        if let Some(id) = in_the_way.and_then(|ticket| self.tickets.get(&ticket)) {
            self.decide(*id, Err(Rejection::Full));
        }
    }

    /// Starts the tickets that fit and that all live peers have seen, and rejects the expired ones that certainly do
    /// not fit. Returns whether it decided any.
    fn decide_tickets(&mut self, key: Key, taken: Taken) -> bool {
        let Some(semaphore) = self.semaphores.get(&key) else { return false };
        if semaphore.waiting == 0 && semaphore.spare_ticket.is_none() {
            return false;
        }

        let me = self.peers.me;
        let seen = self.peers.seen();
        let may_start = self.peers.may_start(self.now);
        // In a long outage, a caller may get one slot beyond a share of zero, on the replica with the oldest ticket.
        let may_start_one = taken.allows_one && semaphore.fitting(taken.held).next().is_some_and(|(_, id)| id == me);
        let max_held = self.peers.max_held(semaphore.limit).max(may_start_one.into());

        let mut room = max_held.saturating_sub(semaphore.own.held);
        let mut decided = Vec::new();
        // The newest of this replica's tickets that fits, or 0 for none. Only later ones can be rejected below.
        let mut last_fitting = 0_u64;
        for (ticket, _) in semaphore.fitting(taken.held).filter(|(_, id)| *id == me) {
            // The room that would remain, or `None` if the ticket would take this replica beyond what it may hold.
            let left = semaphore.entry(ticket, me).and_then(|entry| room.checked_sub(entry.count));
            // In the minority, a ticket beyond this replica's share gains nothing by waiting, so it counts as unfit.
            if left.is_none() && self.peers.is_outvoted() {
                break;
            }
            last_fitting = ticket;
            if ticket <= seen
                && may_start
                && let Some(left) = left
            {
                room = left;
                decided.push((ticket, Ok(())));
            }
        }

        // A rejection is not certain while peers may release spares, withdraw tickets for spares, or return soon.
        // Reject one at a time, because the removal of a ticket for spares can make room for the next one.
        let may_return = taken.doubtful > 0 && semaphore.free(taken.held - taken.doubtful).is_some();
        let is_certain = taken.spares == 0 && !semaphore.has_spare_tickets_of_peers() && !may_return;
        // `expired` has the tickets that may no longer queue, each with the ticket that all peers must have seen first.
        let first_unfit = semaphore.expired.range(last_fitting.saturating_add(1)..).next();
        if is_certain
            && let Some((ticket, awaited)) = first_unfit
            && *awaited <= seen
        {
            decided.push((*ticket, Err(self.shortage(key))));
        }

        for (ticket, decision) in &decided {
            if let Some(id) = self.tickets.get(ticket) {
                self.decide(*id, *decision);
            }
        }
        !decided.is_empty()
    }
}
