//! Queues of requests that are waiting for quota, and the decisions on them.
//!
//! Each limit has one queue in order of arrival, so a request that has waited for something else gets its place back.
//! A queued request holds no reservation. The ledger decides when it fits, and the limiter wakes its caller.

pub(crate) mod estimate;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use self::estimate::{BurstWait, UsageEstimate};
use super::tuning::{MAX_IN_BURST, MAX_QUEUED, MAX_TRANSFER_WAIT, REVIEW_INTERVAL};
use crate::quota::{Claim, ClassNo, Denied, LimitNo, Timestamp, Unit};
use crate::wallet::{BoundaryGuard, Counter};

/// The id of a queued request. Tickets sort in the order of their queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Ticket {
    /// When the request began to wait. It times out if the clock steps back to before this time, so that such a step
    /// ends the wait instead of prolonging it.
    since: Timestamp,
    number: u64,
    pub(crate) length: WaitLength,
}

/// How long a request may stay queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum WaitLength {
    /// No longer than a transfer from peers can take.
    Brief,
    /// Up to `wait`.
    Ordinary,
    /// Up to `burst_wait`, which is longer.
    Burst,
}

/// A request for admission: its claim and how it may wait.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AdmissionRequest {
    pub(crate) claim: Claim,
    /// The caller's class.
    pub(crate) class: ClassNo,
    /// The margin around a window boundary within which a request is charged to both windows, and must fit in both.
    pub(crate) edge: BoundaryGuard,
    /// How long the request may wait in total. Zero means that it is not queued, except with `is_transfer_only`.
    pub(crate) wait: Duration,
    /// How long it has waited before, in this queue or for something else.
    pub(crate) waited: Duration,
    /// What the request may wait for in the queue: only transfers from peers, or also refunds and the next window.
    pub(crate) policy: WaitPolicy,
    /// Whether its claim follows its usage estimate in every wait, and not only in a burst.
    pub(crate) is_always_revised: bool,
    /// Whether it could be queued, but its deployment's `wait` is zero. It then waits only for a transfer of more than
    /// one replica's share, which it could never get otherwise.
    pub(crate) is_transfer_only: bool,
}

/// What a request may wait for, and whether the ledger counts its rejection in the statistics. Both depend on whether
/// the request can fall back to other limits.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WaitPolicy {
    /// The request has no other limit to fall back to. It waits for quota transfers from peers. With `is_counted`,
    /// the ledger counts a rejection in the statistics.
    Only { is_counted: bool },
    /// If this limit rejects the request, it falls back to another one. So it waits only briefly for transfers from
    /// peers.
    Tentative,
    /// The request has tried all other limits. It waits for transfers from peers, for refunds and for the next window.
    /// The calling code counts a rejection in the statistics, so the ledger does not.
    Last,
    /// The request may wait longer for refunds if it arrives in a sudden burst of traffic. If it is queued for another
    /// reason, it is treated as `Last` if it has no other limit left to try, and as `Tentative` otherwise.
    Burst(BurstWait),
}

impl WaitPolicy {
    /// Returns whether this is the last of several limits that the request tries.
    pub(crate) const fn is_last(self) -> bool {
        matches!(self, Self::Last | Self::Burst(BurstWait { is_last: true, .. }))
    }
}

impl AdmissionRequest {
    /// Returns the request's settings for waiting longer during a sudden burst of traffic, if it may do so.
    pub(crate) const fn burst(&self) -> Option<&BurstWait> {
        match &self.policy {
            WaitPolicy::Burst(burst) => Some(burst),
            _ => None,
        }
    }

    /// Returns whether it is a library's call that can neither wait nor try another deployment, like `try_acquire`.
    pub(crate) const fn fetches_for_later_calls(&self) -> bool {
        self.wait.is_zero() && matches!(self.policy, WaitPolicy::Only { is_counted: true })
    }

    /// Returns whether the request is regularly asked for a new usage estimate while it is queued.
    const fn is_revised(&self) -> bool {
        self.is_always_revised || self.burst().is_some()
    }

    /// Returns the same request, with its wait policy for bursts, if it has one, replaced by the ordinary wait policy.
    pub(crate) const fn outside_burst(self) -> Self {
        match self.policy {
            WaitPolicy::Burst(BurstWait { is_last: true, .. }) => Self { policy: WaitPolicy::Last, ..self },
            WaitPolicy::Burst(_) => Self { policy: WaitPolicy::Tentative, ..self },
            _ => self,
        }
    }

    /// Returns the same request, waiting for `wait` instead of `burst_wait`. Its usage estimate is still revised.
    pub(crate) const fn until_turn(mut self) -> Self {
        if let WaitPolicy::Burst(burst) = &mut self.policy {
            burst.wait = self.wait;
        }
        self
    }

    /// Returns what the request will probably use: its estimate if it may wait in a burst, or else all that it
    /// reserves.
    pub(crate) fn expected_usage(&self) -> Claim {
        self.burst().map_or(self.claim, |burst| burst.estimate.likely)
    }

    /// Returns the estimate, supplied with this request, of what this replica's requests in flight will refund. It is
    /// zero unless the request may wait in a burst.
    pub(crate) fn expected_refunds(&self) -> Claim {
        self.burst().map_or(Claim::NOTHING, |burst| burst.estimate.back)
    }
}

/// The result of an admission attempt.
#[derive(Debug)]
pub(crate) enum Admission {
    /// The request was admitted. Holds the time of the reservation and the counters that it was charged to, which
    /// together identify the charged windows.
    Admitted(Timestamp, Arc<[Counter]>),
    /// This quota would have rejected the request, but it is only observed. Nothing was charged.
    Waived(Timestamp, crate::quota::Quota),
    /// The request is queued, and [`Ledger::poll_served`](crate::ledger::Ledger::poll_served) will return the decision. If that
    /// returns this variant again, the caller should supply a fresh usage estimate.
    Queued(Ticket),
    /// The request was rejected, and nothing was charged.
    Denied(Denied),
}

/// A request in a queue.
#[derive(Debug)]
pub(crate) struct Queued {
    pub(crate) ticket: Ticket,
    pub(crate) request: AdmissionRequest,
    deadline: Timestamp,
    /// Whether the last periodic check of the requests queued in a traffic burst predicted that there will be no quota
    /// for this one. A second such prediction in a row rejects the request.
    failed_review: bool,
}

impl Queued {
    /// Returns the request with the part of its wait that is left.
    pub(crate) fn remaining(&self, clock: Timestamp) -> AdmissionRequest {
        AdmissionRequest { wait: self.request.wait.saturating_sub(clock.since(self.ticket.since)), ..self.request }
    }
}

/// The queued requests of one limit.
#[derive(Debug)]
struct Queue {
    queued: VecDeque<Queued>,
    /// When to ask peers again for quota for the queued requests.
    retry_at: Timestamp,
    /// When to check again whether refunds are still likely to make room for the requests queued during a burst.
    review: Timestamp,
}

/// The request queues of all limits.
#[derive(Debug)]
pub(crate) struct WaitQueues {
    /// Whether a driver calls [`Ledger::handle_timeout`](crate::ledger::Ledger::handle_timeout). Without one, requests are
    /// never queued, because they could not time out.
    pub(crate) is_driven: bool,
    queues: BTreeMap<LimitNo, Queue>,
    /// Decisions that the limiter has not fetched yet.
    decided: VecDeque<(Ticket, Admission)>,
    next_ticket: u64,
}

impl WaitQueues {
    pub(crate) const fn none() -> Self {
        Self { is_driven: false, queues: BTreeMap::new(), decided: VecDeque::new(), next_ticket: 0 }
    }

    /// Returns the limits that have a queue.
    pub(crate) fn limits(&self) -> Vec<LimitNo> {
        self.queues.keys().copied().collect()
    }

    /// Returns whether a limit has a queue. The queue may have just become empty.
    pub(crate) fn contains(&self, limit: LimitNo) -> bool {
        self.queues.contains_key(&limit)
    }

    /// Returns how many requests wait for a limit.
    pub(crate) fn len(&self, limit: LimitNo) -> usize {
        self.queued(limit).len()
    }

    /// Returns how many requests of a class wait for a limit.
    pub(crate) fn count_of(&self, limit: LimitNo, class: ClassNo) -> usize {
        self.of(limit, class).count()
    }

    /// Returns whether no request is queued for a limit.
    pub(crate) fn is_empty(&self, limit: LimitNo) -> bool {
        self.len(limit) == 0
    }

    /// Returns whether no request of a class is queued for a limit.
    pub(crate) fn is_empty_of(&self, limit: LimitNo, class: ClassNo) -> bool {
        self.of(limit, class).next().is_none()
    }

    /// Returns whether a request is the first of its class in a limit's queue.
    pub(crate) fn is_first_of(&self, limit: LimitNo, class: ClassNo, ticket: Ticket) -> bool {
        self.of(limit, class).next().is_some_and(|first| first.ticket == ticket)
    }

    pub(crate) fn first_of(&self, limit: LimitNo, class: ClassNo) -> Option<&AdmissionRequest> {
        self.of(limit, class).next().map(|first| &first.request)
    }

    /// Returns the first queued request of each class, with its index in the queue.
    pub(crate) fn firsts(&self, limit: LimitNo) -> Vec<(usize, AdmissionRequest)> {
        let mut firsts = Vec::<(usize, AdmissionRequest)>::new();
        for (index, queued) in self.queued(limit).enumerate() {
            if firsts.iter().all(|(_, first)| first.class != queued.request.class) {
                firsts.push((index, queued.request));
            }
        }
        firsts
    }

    /// Returns whether the queue can take a request. `classes` is the limit's number of classes. A request that returns
    /// to the queue may use the capacity for bursts, because newer ones may have filled its place.
    pub(crate) fn has_room(&self, limit: LimitNo, request: &AdmissionRequest, classes: usize) -> bool {
        let capacity = if request.waited > MAX_TRANSFER_WAIT { MAX_IN_BURST } else { MAX_QUEUED };
        self.fits_in_queue(limit, request.class, classes, capacity)
    }

    /// Like [`Self::has_room`], with the larger capacity that applies in a burst.
    pub(crate) fn has_room_in_burst(&self, limit: LimitNo, class: ClassNo, classes: usize) -> bool {
        self.fits_in_queue(limit, class, classes, MAX_IN_BURST)
    }

    /// Returns whether the queue can take another request of `class`. Any class may fill the queue to `capacity`.
    /// Beyond that, a class may still queue while it has fewer than `capacity / classes` requests waiting, so that one
    /// class cannot lock out the others. A class's ordinary callers get that allowance even if its busiest callers
    /// (heavy hitters) have used it up. A queue therefore stays below three times `capacity`.
    fn fits_in_queue(&self, limit: LimitNo, class: ClassNo, classes: usize, capacity: usize) -> bool {
        let own = || {
            let light = if class.is_heavy() { self.count_of(limit, ClassNo::from_index(class.index())) } else { 0 };
            self.count_of(limit, class) + light
        };
        self.is_driven && (self.len(limit) < capacity || own() < capacity / classes.max(1))
    }

    /// Adds a request to a limit's queue, behind those that arrived before it.
    pub(crate) fn enqueue(&mut self, limit: LimitNo, request: AdmissionRequest, clock: Timestamp) -> Ticket {
        let wait = request.burst().map_or(request.wait, |burst| burst.wait);
        // With no time left, the request would count as timed out from the moment at which it is queued.
        let left = wait.saturating_sub(request.waited).max(Duration::from_millis(1));
        let length = if left <= MAX_TRANSFER_WAIT {
            WaitLength::Brief
        } else if wait > request.wait {
            WaitLength::Burst
        } else {
            WaitLength::Ordinary
        };
        // Date the ticket back, so that a request that has waited for something else gets its place by arrival.
        let ticket = Ticket { since: clock.minus(request.waited), number: self.next_ticket, length };
        self.next_ticket += 1;

        let queue = self.queues.entry(limit);
        let queue = queue.or_insert_with(|| Queue {
            queued: VecDeque::new(),
            retry_at: Timestamp::NEVER,
            review: Timestamp::NEVER,
        });
        if request.is_revised() {
            queue.review = queue.review.min(clock.plus(REVIEW_INTERVAL));
        }

        let place = queue.queued.partition_point(|queued| queued.ticket < ticket);
        queue.queued.insert(place, Queued { ticket, request, deadline: clock.plus(left), failed_review: false });
        ticket
    }

    /// Updates the usage estimate of a queued request and returns the request, unless its claim is fixed.
    pub(crate) fn revise(
        &mut self,
        limit: LimitNo,
        ticket: Ticket,
        estimate: UsageEstimate,
    ) -> Option<AdmissionRequest> {
        let queued = &mut self.queues.get_mut(&limit)?.queued;
        let index = queued.binary_search_by_key(&ticket, |queued| queued.ticket).ok()?;
        let request = &mut queued[index].request;
        if !request.is_revised() {
            return None;
        }

        if let WaitPolicy::Burst(burst) = &mut request.policy {
            burst.estimate = estimate;
        }
        request.claim = estimate.claim;
        Some(*request)
    }

    /// Returns whether it is time to check again if the requests queued during a burst of traffic can still expect to
    /// get quota.
    pub(crate) fn is_review_due(&self, limit: LimitNo, now: Timestamp) -> bool {
        self.queues.get(&limit).is_some_and(|queue| now >= queue.review)
    }

    /// Records whether each queued request is predicted to get its quota (`fits`), during a burst of traffic. Returns
    /// the queue indices of those whose prediction was negative twice in a row. Once is not enough, because an estimate
    /// of refunds leaves out requests that were admitted just before it was made.
    pub(crate) fn record_review(&mut self, limit: LimitNo, fits: &[bool], now: Timestamp) -> Vec<usize> {
        let mut given_up = Vec::new();
        let Some(queue) = self.queues.get_mut(&limit) else { return given_up };

        // Another review is scheduled only if a request remains whose estimate is revised.
        queue.review = Timestamp::NEVER;
        for (index, (queued, fits)) in queue.queued.iter_mut().zip(fits).enumerate() {
            let has_failed_before = queued.failed_review;
            queued.failed_review = !fits;
            if has_failed_before && !fits {
                given_up.push(index);
            } else if queued.request.is_revised() {
                queue.review = now.plus(REVIEW_INTERVAL);
                // `Queued` asks the request's caller for a new usage estimate.
                self.decided.push_back((queued.ticket, Admission::Queued(queued.ticket)));
            }
        }
        given_up
    }

    /// Removes the request at this index from a limit's queue. The request that is then first in its class is asked
    /// for a new usage estimate, because a stale one would block the class until the next review.
    pub(crate) fn remove(&mut self, limit: LimitNo, index: usize) -> Option<Queued> {
        let removed = self.queues.get_mut(&limit)?.queued.remove(index)?;

        let first = self.of(limit, removed.request.class).next().filter(|first| first.request.is_always_revised);
        // An earlier ticket was already first before this removal.
        if let Some(ticket) = first.map(|first| first.ticket).filter(|ticket| *ticket > removed.ticket) {
            self.decided.push_back((ticket, Admission::Queued(ticket)));
        }
        Some(removed)
    }

    /// Removes the request with this ticket from a limit's queue, if it is still there.
    pub(crate) fn cancel(&mut self, limit: LimitNo, ticket: Ticket) {
        if let Some(queue) = self.queues.get_mut(&limit) {
            queue.queued.retain(|queued| queued.ticket != ticket);
        }
    }

    /// Drops a limit's empty queue. Returns whether there was one.
    pub(crate) fn close(&mut self, limit: LimitNo) -> bool {
        self.queues.remove(&limit).is_some()
    }

    /// Returns the index of the first request that has timed out.
    pub(crate) fn first_expired(&self, limit: LimitNo, clock: Timestamp) -> Option<usize> {
        // A request also times out if the clock has stepped back to before its arrival.
        self.queued(limit).position(|queued| !(queued.ticket.since..queued.deadline).contains(&clock))
    }

    /// Returns when a limit's queue next needs attention: to time out a request, ask peers for quota again, or
    /// re-evaluate the requests that wait in a burst.
    pub(crate) fn next_deadline(&self, limit: LimitNo) -> Option<Timestamp> {
        let deadline = self.queued(limit).map(|queued| queued.deadline).min()?;
        let queue = &self.queues[&limit];
        Some(deadline.min(queue.retry_at).min(queue.review))
    }

    /// Returns whether it is time to ask peers again for quota for a limit's queued requests.
    pub(crate) fn is_retry_due(&self, limit: LimitNo, now: Timestamp) -> bool {
        self.queues.get(&limit).is_some_and(|queue| now >= queue.retry_at && !queue.queued.is_empty())
    }

    /// Sets when to ask peers again for quota for a limit's queued requests.
    pub(crate) fn set_retry_at(&mut self, limit: LimitNo, at: Timestamp) {
        if let Some(queue) = self.queues.get_mut(&limit) {
            queue.retry_at = at;
        }
    }

    /// Returns the total amount of `unit` that a class's queued requests claim.
    pub(crate) fn amount(&self, limit: LimitNo, class: ClassNo, unit: Unit) -> u64 {
        self.of(limit, class).fold(0, |sum: u64, queued| sum.saturating_add(queued.request.claim.amount(unit)))
    }

    /// Returns the total expected usage of a class's queued requests.
    pub(crate) fn expected_usage(&self, limit: LimitNo, class: ClassNo) -> Claim {
        self.of(limit, class)
            .fold(Claim::NOTHING, |sum, queued| sum.zip_with(queued.request.expected_usage(), u64::saturating_add))
    }

    /// Returns the total claim of a class's queued requests that have no usage estimate.
    #[cfg(feature = "tower")]
    pub(crate) fn claims_without_estimate(&self, limit: LimitNo, class: ClassNo) -> Claim {
        let plain = self.of(limit, class).filter(|queued| queued.request.burst().is_none());
        plain.fold(Claim::NOTHING, |sum, queued| sum.zip_with(queued.request.claim, u64::saturating_add))
    }

    /// Returns the total `amount` of the queued requests that would be ahead of `request` in its class.
    pub(crate) fn ahead_of(
        &self,
        limit: LimitNo,
        request: &AdmissionRequest,
        clock: Timestamp,
        amount: impl Fn(&AdmissionRequest) -> Claim,
    ) -> Claim {
        let since = clock.minus(request.waited);
        let ahead = self.of(limit, request.class).take_while(|queued| queued.ticket.since <= since);
        ahead.fold(Claim::NOTHING, |sum, queued| sum.zip_with(amount(&queued.request), u64::saturating_add))
    }

    /// Returns the total expected usage of the other classes' queued requests.
    pub(crate) fn usage_of_rivals(&self, limit: LimitNo, class: ClassNo) -> Claim {
        let rivals = self.queued(limit).filter(|queued| queued.request.class != class);
        rivals.fold(Claim::NOTHING, |sum, queued| sum.zip_with(queued.request.expected_usage(), u64::saturating_add))
    }

    /// Returns the widest boundary guard among a limit's queued requests: the time around a window boundary in which a
    /// request is charged to both windows.
    pub(crate) fn edge(&self, limit: LimitNo) -> BoundaryGuard {
        self.queued(limit).map(|queued| queued.request.edge).fold(BoundaryGuard::default(), BoundaryGuard::or)
    }

    /// Returns how many milliseconds the first queued request of a class has waited, or `None` if there is none.
    pub(crate) fn waited_ms(&self, limit: LimitNo, class: ClassNo, clock: Timestamp) -> Option<u32> {
        let first = self.of(limit, class).next()?;
        Some(clock.since(first.ticket.since).as_millis().min(u128::from(u32::MAX)) as u32)
    }

    /// Returns whether a class's first queued request expects refunds from this replica's requests in flight. Only a
    /// request with the `Burst` wait policy can.
    pub(crate) fn awaits_local_refunds(&self, limit: LimitNo, class: ClassNo) -> bool {
        self.of(limit, class).next().is_some_and(|first| first.request.expected_refunds() != Claim::NOTHING)
    }

    /// Stores whether a queued request was admitted or rejected, until the limiter fetches that result.
    pub(crate) fn decide(&mut self, ticket: Ticket, admission: Admission) {
        self.decided.push_back((ticket, admission));
    }

    /// Removes and returns the oldest result for a queued request that the limiter has not fetched yet.
    pub(crate) fn next_decision(&mut self) -> Option<(Ticket, Admission)> {
        self.decided.pop_front()
    }

    /// Removes and returns the admission or rejection of one queued request, if it has been decided.
    pub(crate) fn decision_of(&mut self, ticket: Ticket) -> Option<Admission> {
        // A `Queued` entry only asks for a new usage estimate.
        let is_decision = |(decided, admission): &(Ticket, Admission)| {
            *decided == ticket && !matches!(admission, Admission::Queued(_))
        };
        let index = self.decided.iter().position(is_decision)?;
        self.decided.remove(index).map(|(_, admission)| admission)
    }

    fn of(&self, limit: LimitNo, class: ClassNo) -> impl Iterator<Item = &Queued> {
        self.queued(limit).filter(move |queued| queued.request.class == class)
    }

    /// Returns a limit's queued requests in arrival order.
    pub(crate) fn queued(&self, limit: LimitNo) -> impl ExactSizeIterator<Item = &Queued> {
        self.queues.get(&limit).map(|queue| queue.queued.iter()).unwrap_or_default()
    }
}
