//! One semaphore on one replica: its own slots, the fleet's queue of tickets, and the rule for starting a request.

use std::collections::BTreeMap;

use super::message::{Entry, Holding, Id, Ticket};
use crate::quota::Timestamp;

#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone, Hash))]
pub(super) struct Semaphore {
    /// The limit on this replica. It is 0 if only peers use the semaphore.
    pub(super) limit: u32,
    pub(super) own: Holding,
    /// The value of `own` that was last sent to peers.
    pub(super) published: Holding,
    /// Whether this replica keeps its share as spares. Only deployments do, because most callers are idle.
    pub(super) keeps_share: bool,
    /// Until this time, the replica keeps one more spare, because a request that could not wait found none.
    pub(super) extra_spare_until: Timestamp,
    /// This replica's ticket for spares.
    pub(super) spare_ticket: Option<Ticket>,
    /// The number of this replica's requests that wait, with or without a ticket.
    pub(super) waiting: u32,
    /// This replica's tickets that leave the queue as soon as it is certain that they do not fit, each with the
    /// ticket that peers must have seen by then.
    pub(super) expired: BTreeMap<Ticket, Ticket>,
    queue: BTreeMap<(Ticket, Id), Entry>,
    /// The slots that all tickets ask for.
    queued: u64,
    /// The number of tickets for spares.
    spare_tickets: usize,
}

impl Semaphore {
    pub(super) fn enqueue(&mut self, ticket: Ticket, id: Id, entry: Entry) {
        self.dequeue(ticket, id);
        self.queue.insert((ticket, id), entry);
        self.queued += u64::from(entry.count);
        self.spare_tickets += usize::from(entry.is_spare);
    }

    pub(super) fn dequeue(&mut self, ticket: Ticket, id: Id) -> Option<Entry> {
        let entry = self.queue.remove(&(ticket, id))?;
        self.queued -= u64::from(entry.count);
        self.spare_tickets -= usize::from(entry.is_spare);
        Some(entry)
    }

    pub(super) fn entry(&self, ticket: Ticket, id: Id) -> Option<Entry> {
        self.queue.get(&(ticket, id)).copied()
    }

    /// The rule: returns the tickets that fit, oldest first. A ticket fits if the slots that are held, plus those that
    /// it and all older tickets ask for, are within the limit. `taken` is what peers hold.
    pub(super) fn fitting(&self, taken: u64) -> impl Iterator<Item = (Ticket, Id)> {
        let free = u64::from(self.limit).saturating_sub(taken + u64::from(self.own.held));
        self.queue.iter().scan(free, |free, (position, entry)| {
            *free = free.checked_sub(entry.count.into())?;
            Some(*position)
        })
    }

    /// Returns the number of slots that are neither held nor asked for. `None` if some ticket does not fit, by this
    /// replica's limit or by that of the newest ticket's replica, or if more slots are held than the limit allows.
    pub(super) fn free(&self, taken: u64) -> Option<u64> {
        let limit = self.queue.last_key_value().map_or(self.limit, |(_, entry)| entry.limit.min(self.limit));
        u64::from(limit).checked_sub(taken + u64::from(self.own.held) + self.queued)
    }

    pub(super) fn is_newest(&self, ticket: Ticket, id: Id) -> bool {
        self.queue.last_key_value().is_some_and(|(position, _)| *position == (ticket, id))
    }

    /// Returns whether a peer has asked for spares. It withdraws that ticket if a newer one does not fit.
    pub(super) const fn has_spare_tickets_of_peers(&self) -> bool {
        self.spare_tickets > self.spare_ticket.is_some() as usize
    }

    /// Returns whether a peer has a request in the queue.
    pub(super) fn has_requests_of_peers(&self) -> bool {
        self.queued_requests() > self.waiting as usize
    }

    /// Returns whether a peer has a ticket.
    pub(super) fn is_awaited(&self) -> bool {
        // The right side counts this replica's own tickets.
        self.queue.len() > self.waiting as usize + usize::from(self.spare_ticket.is_some())
    }

    /// Returns the number of requests in the queue, on all replicas.
    pub(super) fn queued_requests(&self) -> usize {
        self.queue.len() - self.spare_tickets
    }

    /// Returns whether the semaphore can be deleted.
    pub(super) fn is_unused(&self) -> bool {
        let is_empty = self.own.held == 0 && self.published.held == 0 && self.waiting == 0 && self.queue.is_empty();
        is_empty && !self.keeps_share
    }
}
