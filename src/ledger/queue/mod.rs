//! Queues of requests that are waiting for rights, and the decisions on them.
//!
//! Each limit has one FIFO queue. A queued request holds no reservation. The ledger tracks rights, and the limiter
//! wakes callers.

pub(super) mod estimate;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use self::estimate::{InBurst, Outlook};
use super::tuning::{MAX_IN_BURST, MAX_PARKED, REVIEW};
use crate::quota::{Claim, ClassNo, Denied, LimitNo, Timestamp, Unit};
use crate::wallet::{Counter, Edge};

/// The id of a queued request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Ticket(u64);

/// A request for admission: its claim and how it may wait.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ask {
    pub(crate) claim: Claim,
    /// The caller's class.
    pub(crate) class: ClassNo,
    /// The boundary guard. This close to a window boundary, the request must fit in both windows.
    pub(crate) edge: Edge,
    /// How long it may wait. Zero means not at all.
    pub(crate) wait: Duration,
    /// What it may wait for.
    pub(crate) policy: WaitPolicy,
}

/// What a request may wait for, and whether the ledger counts its rejection.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WaitPolicy {
    /// The caller tries only this limit. The request waits for transfers from peers, and the ledger counts a rejection.
    Only,
    /// The caller tries another limit next. The request waits briefly for transfers from peers.
    Tentative,
    /// The caller has tried all other limits, and counts a rejection itself. The request also waits for refunds and for
    /// the next window.
    Last,
    /// The request may wait longer in a burst. Once queued, it keeps this policy only if it joined one.
    Burst(InBurst),
}

impl WaitPolicy {
    /// Returns whether this is the caller's last attempt after others.
    pub(crate) const fn is_last(self) -> bool {
        matches!(self, Self::Last | Self::Burst(InBurst { is_last: true, .. }))
    }
}

impl Ask {
    /// Returns the request's burst settings, if it may wait in a burst.
    pub(super) const fn burst(&self) -> Option<&InBurst> {
        match &self.policy {
            WaitPolicy::Burst(burst) => Some(burst),
            _ => None,
        }
    }

    /// Returns the same request with the policy that applies outside a burst.
    pub(super) const fn outside_burst(self) -> Self {
        match self.policy {
            WaitPolicy::Burst(InBurst { is_last: true, .. }) => Self { policy: WaitPolicy::Last, ..self },
            WaitPolicy::Burst(_) => Self { policy: WaitPolicy::Tentative, ..self },
            _ => self,
        }
    }

    /// Returns the request's expected usage.
    pub(super) fn likely(&self) -> Claim {
        self.burst().map_or(self.claim, |burst| burst.outlook.likely)
    }

    /// Returns the caller's estimate of what requests in flight will refund.
    pub(super) fn back(&self) -> Claim {
        self.burst().map_or(Claim::NOTHING, |burst| burst.outlook.back)
    }
}

/// The result of an admission attempt.
#[derive(Debug)]
pub(crate) enum Admission {
    /// The claim was reserved at this time on these counters, which together identify the charged windows.
    Admitted(Timestamp, Arc<[Counter]>),
    /// The request is queued, and [`Ledger::poll_served`](super::Ledger::poll_served) will return the decision. If that
    /// returns this variant again, the caller should supply a fresh usage estimate.
    Parked(Ticket),
    /// The request was rejected, and nothing was charged.
    Denied(Denied),
}

/// A request in a queue.
#[derive(Debug)]
pub(super) struct Parked {
    pub(super) ticket: Ticket,
    pub(super) ask: Ask,
    /// The wait ends when the clock leaves `since..deadline`, so a clock that steps back cannot prolong it.
    since: Timestamp,
    deadline: Timestamp,
    /// Whether the last burst review predicted that it will not fit.
    is_doubted: bool,
}

/// The queued requests of one limit.
#[derive(Debug)]
struct Queue {
    parked: VecDeque<Parked>,
    /// When to request rights from peers again.
    ask_again: Timestamp,
    /// When to re-evaluate the requests that wait in a burst.
    review: Timestamp,
}

/// The request queues of all limits.
#[derive(Debug)]
pub(super) struct Waiting {
    /// Whether a driver calls [`Ledger::handle_timeout`](super::Ledger::handle_timeout). Without one, requests are
    /// never queued, because they could not time out.
    pub(super) is_driven: bool,
    queues: BTreeMap<LimitNo, Queue>,
    /// Decisions that the limiter has not fetched yet.
    decided: VecDeque<(Ticket, Admission)>,
    next_ticket: u64,
}

impl Waiting {
    pub(super) const fn none() -> Self {
        Self { is_driven: false, queues: BTreeMap::new(), decided: VecDeque::new(), next_ticket: 0 }
    }

    /// Returns the limits that have a queue.
    pub(super) fn limits(&self) -> Vec<LimitNo> {
        self.queues.keys().copied().collect()
    }

    /// Returns whether a limit has a queue. The queue may have just become empty.
    pub(super) fn contains(&self, limit: LimitNo) -> bool {
        self.queues.contains_key(&limit)
    }

    /// Returns how many requests wait for a limit.
    pub(super) fn len(&self, limit: LimitNo) -> usize {
        self.parked(limit).len()
    }

    /// Returns how many requests of a class wait for a limit.
    pub(super) fn count_of(&self, limit: LimitNo, class: ClassNo) -> usize {
        self.of(limit, class).count()
    }

    /// Returns whether no request is queued for a limit.
    pub(super) fn is_empty(&self, limit: LimitNo) -> bool {
        self.len(limit) == 0
    }

    /// Returns whether no request of a class is queued for a limit.
    pub(super) fn is_empty_of(&self, limit: LimitNo, class: ClassNo) -> bool {
        self.of(limit, class).next().is_none()
    }

    /// Returns whether a request is the first of its class in a limit's queue.
    pub(super) fn is_first_of(&self, limit: LimitNo, class: ClassNo, ticket: Ticket) -> bool {
        self.of(limit, class).next().is_some_and(|first| first.ticket == ticket)
    }

    /// Returns the first queued request of each class, with its index in the queue.
    pub(super) fn firsts(&self, limit: LimitNo) -> Vec<(usize, Ask)> {
        let mut firsts = Vec::<(usize, Ask)>::new();
        for (place, parked) in self.parked(limit).enumerate() {
            if firsts.iter().all(|(_, first)| first.class != parked.ask.class) {
                firsts.push((place, parked.ask));
            }
        }
        firsts
    }

    /// Returns whether the queue can take another request of `class`. `classes` is the limit's number of classes.
    pub(super) fn has_room(&self, limit: LimitNo, class: ClassNo, classes: usize) -> bool {
        self.has_place(limit, class, classes, MAX_PARKED)
    }

    /// Like [`Self::has_room`], with the larger capacity that applies in a burst.
    pub(super) fn has_room_in_burst(&self, limit: LimitNo, class: ClassNo, classes: usize) -> bool {
        self.has_place(limit, class, classes, MAX_IN_BURST)
    }

    /// Any class may fill the queue to `capacity`. In a full queue each class can still use an equal part of
    /// `capacity`, and its heavy hitters' requests do not count against its other callers. So a queue stays below three
    /// times `capacity`.
    fn has_place(&self, limit: LimitNo, class: ClassNo, classes: usize, places: usize) -> bool {
        let own = || {
            let light = if class.is_heavy() { self.count_of(limit, ClassNo::at(class.place())) } else { 0 };
            self.count_of(limit, class) + light
        };
        self.is_driven && (self.len(limit) < places || own() < places / classes.max(1))
    }

    /// Adds a request to the end of a limit's queue.
    pub(super) fn park(&mut self, limit: LimitNo, ask: Ask, clock: Timestamp) -> Ticket {
        let ticket = Ticket(self.next_ticket);
        self.next_ticket += 1;
        let deadline = clock.plus(ask.burst().map_or(ask.wait, |burst| burst.wait).max(Duration::from_millis(1)));
        let queue = self.queues.entry(limit);
        let queue = queue.or_insert_with(|| Queue {
            parked: VecDeque::new(),
            ask_again: Timestamp::NEVER,
            review: Timestamp::NEVER,
        });
        if ask.burst().is_some() {
            queue.review = queue.review.min(clock.plus(REVIEW));
        }
        queue.parked.push_back(Parked { ticket, ask, since: clock, deadline, is_doubted: false });
        ticket
    }

    /// Updates the usage estimate of a request that waits in a burst, and returns the updated request.
    pub(super) fn revise(&mut self, limit: LimitNo, ticket: Ticket, outlook: Outlook) -> Option<Ask> {
        let parked = &mut self.queues.get_mut(&limit)?.parked;
        let place = parked.binary_search_by_key(&ticket, |parked| parked.ticket).ok()?;
        let ask = &mut parked[place].ask;
        let WaitPolicy::Burst(burst) = &mut ask.policy else { return None };
        burst.outlook = outlook;
        ask.claim = outlook.claim;
        Some(*ask)
    }

    /// Returns whether it is time to re-evaluate the requests that wait in a burst.
    pub(super) fn is_review_due(&self, limit: LimitNo, now: Timestamp) -> bool {
        self.queues.get(&limit).is_some_and(|queue| now >= queue.review)
    }

    /// Records which requests are predicted to fit, and returns the indices of those that failed two reviews in a row.
    /// One failure is not enough, because a usage estimate misses requests that were admitted just before it.
    pub(super) fn reviewed(&mut self, limit: LimitNo, fits: &[bool], now: Timestamp) -> Vec<usize> {
        let mut given_up = Vec::new();
        let Some(queue) = self.queues.get_mut(&limit) else { return given_up };
        queue.review = Timestamp::NEVER;
        for (place, (parked, fits)) in queue.parked.iter_mut().zip(fits).enumerate() {
            if std::mem::replace(&mut parked.is_doubted, !fits) && !fits {
                given_up.push(place);
            } else if parked.ask.burst().is_some() {
                queue.review = now.plus(REVIEW);
                self.decided.push_back((parked.ticket, Admission::Parked(parked.ticket)));
            }
        }
        given_up
    }

    /// Removes the request at this index from a limit's queue.
    pub(super) fn remove(&mut self, limit: LimitNo, place: usize) -> Option<Parked> {
        self.queues.get_mut(&limit)?.parked.remove(place)
    }

    /// Removes the request with this ticket from a limit's queue, if it is still there.
    pub(super) fn cancel(&mut self, limit: LimitNo, ticket: Ticket) {
        if let Some(queue) = self.queues.get_mut(&limit) {
            queue.parked.retain(|parked| parked.ticket != ticket);
        }
    }

    /// Drops a limit's empty queue. Returns whether there was one.
    pub(super) fn close(&mut self, limit: LimitNo) -> bool {
        self.queues.remove(&limit).is_some()
    }

    /// Returns the index of the first request that has timed out.
    pub(super) fn first_due(&self, limit: LimitNo, clock: Timestamp) -> Option<usize> {
        self.parked(limit).position(|parked| !(parked.since..parked.deadline).contains(&clock))
    }

    /// Returns the next deadline of a limit's queue: a request timeout, a retry of rights requests, or a burst review.
    pub(super) fn next_deadline(&self, limit: LimitNo) -> Option<Timestamp> {
        let deadline = self.parked(limit).map(|parked| parked.deadline).min()?;
        let queue = &self.queues[&limit];
        Some(deadline.min(queue.ask_again).min(queue.review))
    }

    /// Returns whether it is time to request rights from peers again.
    pub(super) fn asks_again(&self, limit: LimitNo, now: Timestamp) -> bool {
        self.queues.get(&limit).is_some_and(|queue| now >= queue.ask_again && !queue.parked.is_empty())
    }

    /// Sets when to request rights from peers again.
    pub(super) fn ask_again_at(&mut self, limit: LimitNo, at: Timestamp) {
        if let Some(queue) = self.queues.get_mut(&limit) {
            queue.ask_again = at;
        }
    }

    /// Returns the total amount of `unit` that a class's queued requests claim.
    pub(super) fn amount(&self, limit: LimitNo, class: ClassNo, unit: Unit) -> u64 {
        self.of(limit, class).fold(0, |sum: u64, parked| sum.saturating_add(parked.ask.claim.amount(unit)))
    }

    /// Returns the total expected usage of a class's queued requests.
    pub(super) fn likely(&self, limit: LimitNo, class: ClassNo) -> Claim {
        self.of(limit, class).fold(Claim::NOTHING, |sum, parked| sum.each(parked.ask.likely(), u64::saturating_add))
    }

    /// Returns the widest boundary guard among a limit's queued requests.
    pub(super) fn edge(&self, limit: LimitNo) -> Edge {
        self.parked(limit).map(|parked| parked.ask.edge).fold(Edge::default(), Edge::or)
    }

    /// Returns how many milliseconds the first queued request of a class has waited, or `None` if there is none.
    pub(super) fn waited_ms(&self, limit: LimitNo, class: ClassNo, clock: Timestamp) -> Option<u32> {
        let first = self.of(limit, class).next()?;
        Some(clock.since(first.since).as_millis().min(u128::from(u32::MAX)) as u32)
    }

    /// Returns whether the first request of a class is waiting in a burst for refunds from this replica's own requests.
    pub(super) fn awaits_own_answers(&self, limit: LimitNo, class: ClassNo) -> bool {
        self.of(limit, class).next().is_some_and(|first| first.ask.back() != Claim::NOTHING)
    }

    /// Stores the decision on a queued request until the limiter fetches it.
    pub(super) fn decide(&mut self, ticket: Ticket, admission: Admission) {
        self.decided.push_back((ticket, admission));
    }

    /// Removes and returns the oldest decision.
    pub(super) fn next_decision(&mut self) -> Option<(Ticket, Admission)> {
        self.decided.pop_front()
    }

    /// Removes and returns the decision on one request, if there is one.
    pub(super) fn decision_of(&mut self, ticket: Ticket) -> Option<Admission> {
        let place = self.decided.iter().position(|(decided, _)| *decided == ticket)?;
        self.decided.remove(place).map(|(_, admission)| admission)
    }

    fn of(&self, limit: LimitNo, class: ClassNo) -> impl Iterator<Item = &Parked> {
        self.parked(limit).filter(move |parked| parked.ask.class == class)
    }

    /// Returns a limit's queued requests in arrival order.
    pub(super) fn parked(&self, limit: LimitNo) -> impl ExactSizeIterator<Item = &Parked> {
        self.queues.get(&limit).map(|queue| queue.parked.iter()).unwrap_or_default()
    }
}
