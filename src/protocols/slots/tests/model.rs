//! Exhaustive check of all orders in which requests arrive, end and are cancelled, and messages are delivered.
//!
//! Each link delivers in order and once, as `stream.rs` ensures. `outages.rs` checks three and four replicas.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use super::{ALICE, DEPLOYMENT, Fleet, LONG, NO_QUEUE};
use crate::protocols::slots::message::{Change, Id, Key};
use crate::protocols::slots::replica::{Outcome, RequestId};

/// The state of each replica's one request.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Client {
    New,
    Waiting(RequestId),
    Running,
    Rejected,
    Ended,
}

#[derive(Clone, Copy)]
struct Setup {
    replicas: usize,
    key: Key,
    slots: u32,
    queues: bool,
    /// A planted bug: replicas do not count the tickets of their peers.
    ignores_tickets: bool,
}

/// Explores every state. Returns their number, or the first violated property.
fn explore(setup: Setup) -> Result<usize, &'static str> {
    let mut pending = vec![(Fleet::new(setup.replicas, setup.slots), [Client::New; 3])];
    let mut seen = BTreeSet::new();
    while let Some((mut fleet, mut clients)) = pending.pop() {
        fleet.collect();
        // Acknowledgements only stop repetitions, which need a timer.
        fleet.links.values_mut().for_each(|link| link.retain(|message| !message.changes.is_empty()));
        fleet.links.retain(|_, link| !link.is_empty());
        for (replica, client) in fleet.replicas.iter_mut().zip(&mut clients) {
            replica.poll_decision().into_iter().for_each(|(_, decision)| *client = decided(decision.is_ok()));
        }
        let mut hasher = DefaultHasher::new();
        (&fleet, clients).hash(&mut hasher);
        if !seen.insert(hasher.finish()) {
            continue;
        }
        let running = clients.iter().filter(|client| **client == Client::Running).count() as u32;
        let waits = clients.iter().any(|client| matches!(client, Client::Waiting(_)));
        let others = clients.iter().filter(|client| !matches!(client, Client::New | Client::Rejected)).count() as u32;
        if running > setup.slots {
            return Err("over the limit");
        } else if fleet.links.is_empty() && waits && (running < setup.slots || !setup.queues) {
            return Err("a request waits for no reason");
        } else if clients.contains(&Client::Rejected) && others < setup.slots {
            return Err("a request is rejected for no reason");
        }
        for (from, to) in fleet.links.keys().copied() {
            let mut next = fleet.clone();
            let mut message = next.links.get_mut(&(from, to)).and_then(|link| link.pop_front()).unwrap();
            message.received = 0;
            for change in &mut message.changes {
                if let (Change::Wait { key, .. }, true) = (change, setup.ignores_tickets) {
                    key.limit += 1;
                }
            }
            next.replicas[to].handle_message(from as Id, &message, next.now);
            pending.push((next, clients));
        }
        for replica in 0..setup.replicas {
            let (mut next, mut clients) = (fleet.clone(), clients);
            clients[replica] = match clients[replica] {
                Client::New => {
                    match next.acquire(replica, setup.key, setup.slots, if setup.queues { LONG } else { NO_QUEUE }) {
                        Outcome::Decided(decision) => decided(decision.is_ok()),
                        Outcome::Queued(id) => Client::Waiting(id),
                    }
                }
                Client::Waiting(id) if replica == 0 => {
                    next.replicas[0].cancel(id, next.now).map_or(Client::Ended, |_| unreachable!())
                }
                Client::Running => {
                    next.release(replica, setup.key);
                    Client::Ended
                }
                _ => continue,
            };
            pending.push((next, clients));
        }
    }
    Ok(seen.len())
}

const fn decided(is_started: bool) -> Client {
    if is_started { Client::Running } else { Client::Rejected }
}

/// Checks deployments, which have spares, and callers. Returns the number of states.
fn check(replicas: usize) -> usize {
    let setups = [(DEPLOYMENT, 2, true), (DEPLOYMENT, 1, false), (ALICE, 2, false), (ALICE, 1, true)];
    let states =
        |(key, slots, queues)| explore(Setup { replicas, key, slots, queues, ignores_tickets: false }).unwrap();
    setups.map(states).iter().sum()
}

#[test]
fn rule_holds_for_two_replicas() {
    assert!(check(2) > 100);
}

#[test]
fn model_finds_a_planted_bug() {
    let setup = Setup { replicas: 2, key: ALICE, slots: 1, queues: true, ignores_tickets: true };
    assert_eq!(explore(setup), Err("over the limit"));
}
