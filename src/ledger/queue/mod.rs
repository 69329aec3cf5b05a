//! Requests that wait for rights, and what was decided about them.
//!
//! Each limit has a queue, which is served in the order in which requests came. A request that waits
//! holds nothing. Nothing is known here of rights, nor of how a caller is woken.

pub(super) mod estimate;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use self::estimate::{InBurst, Outlook};
use super::tuning::{MAX_IN_BURST, MAX_PARKED, REVIEW};
use crate::quota::{Claim, ClassNo, Denied, LimitNo, Timestamp, Unit};
use crate::wallet::{Counter, Edge};

/// The name of one parked request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Ticket(u64);

/// What is asked of a limit, and how.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ask {
    pub(crate) claim: Claim,
    /// Of which callers.
    pub(crate) class: ClassNo,
    /// How close to a border between two windows it must fit in both.
    pub(crate) edge: Edge,
    /// How long it may wait. Zero means not at all.
    pub(crate) wait: Duration,
    /// What it may wait for.
    pub(crate) policy: WaitPolicy,
}

/// What a request may wait for, and whether the ledger counts its rejection.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WaitPolicy {
    /// The caller tries only this limit. The request waits for rights of peers, and the ledger counts a rejection.
    Only,
    /// The caller tries another limit next. The request waits briefly for rights of peers.
    Tentative,
    /// The caller has tried all other limits, and counts a rejection itself. The request also waits for refunds and for
    /// the next window.
    Last,
    /// The request may wait longer in a burst. A parked request has this policy only if it does.
    Burst(InBurst),
}

impl WaitPolicy {
    /// Returns whether this is the caller's last attempt after others.
    pub(crate) const fn is_last(self) -> bool {
        matches!(self, Self::Last | Self::Burst(InBurst { is_last: true, .. }))
    }
}

impl Ask {
    /// Returns the terms on which the request waits in a burst, if it may.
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

    /// Returns what the request will most likely use.
    pub(super) fn likely(&self) -> Claim {
        self.burst().map_or(self.claim, |burst| burst.outlook.likely)
    }

    /// Returns what requests in flight will most likely give back, as far as its caller knows.
    pub(super) fn back(&self) -> Claim {
        self.burst().map_or(Claim::NOTHING, |burst| burst.outlook.back)
    }
}

/// A decision.
#[derive(Debug)]
pub(crate) enum Admission {
    /// Reserved at this instant with these counters. Both say which windows were charged.
    Admitted(Timestamp, Arc<[Counter]>),
    /// The request waits. [`Ledger::poll_served`](super::Ledger::poll_served) tells what becomes of it. If that tells this
    /// again, the request's outlook is asked for.
    Parked(Ticket),
    /// Refused, and nothing is charged.
    Denied(Denied),
}

/// A request that waits.
#[derive(Debug)]
pub(super) struct Parked {
    pub(super) ticket: Ticket,
    pub(super) ask: Ask,
    /// The wait ends when the clock leaves `since..deadline`, so a clock that steps back cannot prolong it.
    since: Timestamp,
    deadline: Timestamp,
    /// Whether the last review found no room for it.
    is_doubted: bool,
}

/// The parked requests of one limit.
#[derive(Debug)]
struct Queue {
    parked: VecDeque<Parked>,
    /// When peers are asked for rights again.
    ask_again: Timestamp,
    /// When the requests of a burst are looked at again.
    review: Timestamp,
}

/// All parked requests.
#[derive(Debug)]
pub(super) struct Waiting {
    /// Whether somebody calls [`Ledger::handle_timeout`](super::Ledger::handle_timeout). Otherwise no request waits,
    /// because no wait would end.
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

    /// Returns the limits that requests wait for.
    pub(super) fn limits(&self) -> Vec<LimitNo> {
        self.queues.keys().copied().collect()
    }

    /// Says whether a limit has a queue. It may have become empty a moment ago.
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

    /// Says whether no request waits for a limit.
    pub(super) fn is_empty(&self, limit: LimitNo) -> bool {
        self.len(limit) == 0
    }

    /// Says whether no request of a class waits for a limit.
    pub(super) fn is_empty_of(&self, limit: LimitNo, class: ClassNo) -> bool {
        self.of(limit, class).next().is_none()
    }

    /// Says whether a request is the first of its class in a limit's queue.
    pub(super) fn is_first_of(&self, limit: LimitNo, class: ClassNo, ticket: Ticket) -> bool {
        self.of(limit, class).next().is_some_and(|first| first.ticket == ticket)
    }

    /// Returns the first request of each class that waits for a limit, and its place.
    pub(super) fn firsts(&self, limit: LimitNo) -> Vec<(usize, Ask)> {
        let mut firsts = Vec::<(usize, Ask)>::new();
        for (place, parked) in self.parked(limit).enumerate() {
            if firsts.iter().all(|(_, first)| first.class != parked.ask.class) {
                firsts.push((place, parked.ask));
            }
        }
        firsts
    }

    /// Returns whether another request may wait for a limit that has so many `classes`.
    pub(super) fn has_room(&self, limit: LimitNo, class: ClassNo, classes: usize) -> bool {
        self.has_place(limit, class, classes, MAX_PARKED)
    }

    /// Returns the same for a request in a burst.
    pub(super) fn has_room_in_burst(&self, limit: LimitNo, class: ClassNo, classes: usize) -> bool {
        self.has_place(limit, class, classes, MAX_IN_BURST)
    }

    /// Any class may fill the `places`. In a full queue each class still gets its equal part of them, and the requests
    /// of its heavy callers do not count against its other callers. So a queue stays below three times `places`.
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

    /// Gives a request its new outlook and returns what it asks, if it waits in a burst.
    pub(super) fn revise(&mut self, limit: LimitNo, ticket: Ticket, outlook: Outlook) -> Option<Ask> {
        let parked = &mut self.queues.get_mut(&limit)?.parked;
        let place = parked.binary_search_by_key(&ticket, |parked| parked.ticket).ok()?;
        let ask = &mut parked[place].ask;
        let WaitPolicy::Burst(burst) = &mut ask.policy else { return None };
        burst.outlook = outlook;
        ask.claim = outlook.claim;
        Some(*ask)
    }

    /// Says whether it is time to look at the requests of a burst again.
    pub(super) fn is_review_due(&self, limit: LimitNo, now: Timestamp) -> bool {
        self.queues.get(&limit).is_some_and(|queue| now >= queue.review)
    }

    /// Notes which requests will fit, and returns the places of those that did not twice in a row. Once is not enough, because an
    /// outlook misses the requests that were admitted a moment before it.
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

    /// Takes the request at this place out of a limit's queue.
    pub(super) fn remove(&mut self, limit: LimitNo, place: usize) -> Option<Parked> {
        self.queues.get_mut(&limit)?.parked.remove(place)
    }

    /// Takes the request with this ticket out of a limit's queue, if it still waits.
    pub(super) fn cancel(&mut self, limit: LimitNo, ticket: Ticket) {
        if let Some(queue) = self.queues.get_mut(&limit) {
            queue.parked.retain(|parked| parked.ticket != ticket);
        }
    }

    /// Forgets an empty queue. Returns whether there was one.
    pub(super) fn close(&mut self, limit: LimitNo) -> bool {
        self.queues.remove(&limit).is_some()
    }

    /// Returns the place of the first request whose time is up.
    pub(super) fn first_due(&self, limit: LimitNo, clock: Timestamp) -> Option<usize> {
        self.parked(limit).position(|parked| !(parked.since..parked.deadline).contains(&clock))
    }

    /// Returns when something is due for a limit's queue: a request's time is up, peers are asked again, or a review.
    pub(super) fn next_deadline(&self, limit: LimitNo) -> Option<Timestamp> {
        let deadline = self.parked(limit).map(|parked| parked.deadline).min()?;
        let queue = &self.queues[&limit];
        Some(deadline.min(queue.ask_again).min(queue.review))
    }

    /// Says whether it is time to ask peers for rights again.
    pub(super) fn asks_again(&self, limit: LimitNo, now: Timestamp) -> bool {
        self.queues.get(&limit).is_some_and(|queue| now >= queue.ask_again && !queue.parked.is_empty())
    }

    /// Sets when peers are asked for rights again.
    pub(super) fn ask_again_at(&mut self, limit: LimitNo, at: Timestamp) {
        if let Some(queue) = self.queues.get_mut(&limit) {
            queue.ask_again = at;
        }
    }

    /// Returns how much of a unit the requests of a class wait for, together.
    pub(super) fn amount(&self, limit: LimitNo, class: ClassNo, unit: Unit) -> u64 {
        self.of(limit, class).fold(0, |sum: u64, parked| sum.saturating_add(parked.ask.claim.amount(unit)))
    }

    /// Returns what the requests of a class will most likely use, together.
    pub(super) fn likely(&self, limit: LimitNo, class: ClassNo) -> Claim {
        self.of(limit, class).fold(Claim::NOTHING, |sum, parked| sum.each(parked.ask.likely(), u64::saturating_add))
    }

    /// Returns the widest edge of a limit's requests.
    pub(super) fn edge(&self, limit: LimitNo) -> Edge {
        self.parked(limit).map(|parked| parked.ask.edge).fold(Edge::default(), Edge::or)
    }

    /// Returns for how many milliseconds the first request of a class has waited; `None` if none waits.
    pub(super) fn waited_ms(&self, limit: LimitNo, class: ClassNo, clock: Timestamp) -> Option<u32> {
        let first = self.of(limit, class).next()?;
        Some(clock.since(first.since).as_millis().min(u128::from(u32::MAX)) as u32)
    }

    /// Says whether the first request of a class waits in a burst, for answers that are in flight here.
    pub(super) fn awaits_own_answers(&self, limit: LimitNo, class: ClassNo) -> bool {
        self.of(limit, class).next().is_some_and(|first| first.ask.back() != Claim::NOTHING)
    }

    /// Notes what was decided about a request that waited.
    pub(super) fn decide(&mut self, ticket: Ticket, admission: Admission) {
        self.decided.push_back((ticket, admission));
    }

    /// Returns the next decision that nobody has fetched yet.
    pub(super) fn next_decision(&mut self) -> Option<(Ticket, Admission)> {
        self.decided.pop_front()
    }

    /// Returns the decision about one request, if there is one.
    pub(super) fn decision_of(&mut self, ticket: Ticket) -> Option<Admission> {
        let place = self.decided.iter().position(|(decided, _)| *decided == ticket)?;
        self.decided.remove(place).map(|(_, admission)| admission)
    }

    fn of(&self, limit: LimitNo, class: ClassNo) -> impl Iterator<Item = &Parked> {
        self.parked(limit).filter(move |parked| parked.ask.class == class)
    }

    /// Returns the requests that wait for a limit, in their order.
    pub(super) fn parked(&self, limit: LimitNo) -> impl ExactSizeIterator<Item = &Parked> {
        self.queues.get(&limit).map(|queue| queue.parked.iter()).unwrap_or_default()
    }
}
