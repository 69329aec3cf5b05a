//! The event queue, ordered by virtual time.
//!
//! Invariant: events with the same time are returned in insertion order.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::net::SocketAddr;

use super::budgets::Step;
use super::in_flight;
use super::kubernetes::Action;
use super::metered;
use super::network::Datagram;
use crate::Micros;
use crate::workload::Request;

/// A scheduled event.
#[derive(Debug)]
pub(super) enum Event {
    /// A process starts at address number `slot`.
    Start {
        slot: usize,
    },
    /// A replica runs its periodic gossip round.
    Tick {
        replica: usize,
    },
    /// A timer that a replica set for `at_ms` on its own clock expires.
    Timeout {
        replica: usize,
        at_ms: u64,
    },
    /// A replica runs a discovery lookup.
    Lookup {
        replica: usize,
    },
    /// A datagram arrives.
    Datagram(Box<Datagram>),
    /// The workload's next client request arrives.
    Arrival(Box<Request>),
    /// A rejected client retries.
    Retry(Box<Request>),
    /// An admitted request's response ends, so its permit is settled or dropped.
    End {
        replica: usize,
        permit: u64,
    },
    /// The client of a queued request hangs up.
    HangUp {
        replica: usize,
        ticket: u64,
    },
    /// A fault begins or ends.
    Begin {
        fault: usize,
    },
    Finish {
        fault: usize,
    },
    /// A rolling update replaces the process at the first of the remaining address numbers, `slots`.
    Roll {
        slots: Vec<usize>,
        pause: Micros,
        same_slot: bool,
    },
    /// The process at address number `slot` gets this version of the limits.
    Reconfigure {
        slot: usize,
        version: usize,
    },
    /// An address is removed from the headless Service.
    Delist {
        addr: SocketAddr,
    },
    /// An action of the clients of a budget.
    Budget(Box<Step>),
    /// An action of the clients of limits on requests in flight.
    Slots(Box<in_flight::Step>),
    /// An action of the clients whose requests take the proxy's admission path.
    Metered(Box<metered::Step>),
    /// A client that takes the rest of a day sends its next request.
    Burst,
    /// An action of the operator or the client of the scenario `bucket-life`.
    Bucket(super::buckets::Step),
    /// An action of the operator or the clients of the scenario `life`.
    Life(Box<super::life::Step>),
    /// An action of the Kubernetes cluster.
    Kubernetes(Action),
    /// One more replica is killed and restarted shortly before the end of the run, to test that its usage is not
    /// forgotten.
    Finale,
    /// The periodic invariant check runs.
    Check,
}

#[derive(Debug)]
struct Entry {
    at: Micros,
    order: u64,
    event: Event,
}

/// A priority queue of events.
#[derive(Debug, Default)]
pub(super) struct Queue {
    heap: BinaryHeap<Entry>,
    order: u64,
}

impl Queue {
    pub(super) fn push(&mut self, at: Micros, event: Event) {
        self.order += 1;
        self.heap.push(Entry { at, order: self.order, event });
    }

    pub(super) fn len(&self) -> usize {
        self.heap.len()
    }

    /// Removes and returns the next event if it is due before `until`.
    pub(super) fn pop_before(&mut self, until: Micros) -> Option<(Micros, Event)> {
        if self.heap.peek()?.at < until { self.pop() } else { None }
    }

    pub(super) fn pop(&mut self) -> Option<(Micros, Event)> {
        self.heap.pop().map(|entry| (entry.at, entry.event))
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Entry {}

impl PartialOrd for Entry {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Entry {
    // Reversed, so that the max-heap returns the earliest event first.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.order).cmp(&(self.at, self.order))
    }
}
