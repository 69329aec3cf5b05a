//! Exhaustive check of outages that are too short for a peer to be forgotten. Each replica can lose and regain any peer
//! at any moment, whatever that peer believes. Messages between live peers arrive before the next step.

use std::collections::BTreeSet;

use super::{ALICE, DEPLOYMENT, Fleet};
use crate::protocols::slots::message::{Id, Key};
use crate::protocols::slots::peers::State;
use crate::protocols::slots::replica::Semaphores;
use crate::quota::Timestamp;

/// Returns all that decides a replica's later steps. It leaves out the numbers of tickets and messages, which only grow.
fn summary(replica: &Semaphores, key: Key) -> Vec<u64> {
    let own = replica.semaphores.get(&key).map(|semaphore| semaphore.own).unwrap_or_default();
    let peers = replica.peers.all.values().flat_map(|peer| match peer.state {
        State::Live => [1, peer.digest, peer.holdings.get(&key).map_or(0, |it| it.held.into())],
        _ => [0, 0, peer.holdings.get(&key).map_or(0, |it| it.held.into())],
    });
    peers.chain([own.held.into(), own.running.into(), replica.peers.returned_until.unix_ms()]).collect()
}

fn toggle(replica: &mut Semaphores, peer: usize) {
    let digest = replica.peers.digest();
    replica.set_state(peer as Id, if replica.is_live(peer as Id) { State::Unreachable } else { State::Live });
    replica.announce_view(digest);
    replica.serve_all();
}

/// Returns the number of states, or `None` if one is over the limit. `tamper` plants a bug.
fn explore(size: usize, key: Key, slots: u32, is_symmetric: bool, tamper: fn(&mut Semaphores)) -> Option<usize> {
    let (mut pending, mut seen) = (vec![Fleet::new(size, slots)], BTreeSet::new());
    while let Some(fleet) = pending.pop() {
        let running = |replica: usize| fleet.replicas[replica].figures(key..=key).running;
        if (0..size).map(running).sum::<u64>() > slots.into() {
            return None;
        }
        let mut step = |change: &dyn Fn(&mut Fleet)| {
            let mut next = fleet.clone();
            change(&mut next);
            next.replicas.iter_mut().for_each(|replica| replica.handle_tick(fleet.now));
            next.deliver();
            next.replicas.iter_mut().for_each(tamper);
            if seen.insert(Vec::from_iter(next.replicas.iter().flat_map(|replica| summary(replica, key)))) {
                pending.push(next);
            }
        };
        for me in 0..size {
            step(&|next| _ = next.probe(me, key, slots));
            if running(me) > 0 {
                step(&|next| next.release(me, key));
            }
            for other in (0..size).filter(|other| *other > me || (*other < me && !is_symmetric)) {
                step(&|next| {
                    toggle(&mut next.replicas[me], other);
                    if is_symmetric {
                        toggle(&mut next.replicas[other], me);
                    }
                });
            }
        }
    }
    Some(seen.len())
}

#[test]
fn rule_holds_in_short_runs() {
    assert!(explore(3, ALICE, 1, true, |_| {}) > Some(100));
}

#[test]
#[ignore = "too slow for a debug build"]
fn rule_holds_in_long_runs() {
    assert!(explore(3, DEPLOYMENT, 3, true, |_| {}) > Some(1_000));
    for (size, key, slots) in [(3, ALICE, 1), (3, ALICE, 3), (3, DEPLOYMENT, 2), (4, ALICE, 1)] {
        println!("{size} replicas, {slots} slots: {} states", explore(size, key, slots, size > 3, |_| {}).unwrap());
    }
}

#[test]
fn model_finds_a_planted_bug() {
    assert_eq!(explore(3, ALICE, 1, true, |replica| replica.peers.returned_until = Timestamp::ZERO), None);
}
