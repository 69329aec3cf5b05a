//! Tests of the protocol, on replicas that are connected by an in-memory network.

mod model;
mod outages;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::message::{Change, Entry, Holding, Id, Key, Message};
use super::peers::{Holder, View};
use super::replica::{Limit, Outcome, Rejection, RequestId, Semaphores};
use crate::quota::Timestamp;

const DEPLOYMENT: Key = Key { limit: 7, caller: 0 };
const ALICE: Key = Key { limit: 7, caller: 9 };
const TICK: Duration = Duration::from_millis(100);
const LONG: Option<Duration> = Some(Duration::from_secs(600));
const NO_QUEUE: Option<Duration> = Some(Duration::ZERO);

const fn limit(slots: u32) -> Limit {
    Limit { slots, is_enforced: true }
}

#[derive(Clone, Hash)]
struct Fleet {
    now: Timestamp,
    replicas: Vec<Semaphores>,
    /// Messages by sender and recipient.
    links: BTreeMap<(usize, usize), VecDeque<Message>>,
    /// Pairs that cannot reach each other, lower index first.
    cut: Vec<(usize, usize)>,
    /// Pairs in which the first replica has skipped the second.
    skipped: Vec<(usize, usize)>,
}

impl Fleet {
    /// Starts replicas whose deployment has this many slots, and waits until they have their spares.
    fn new(size: usize, slots: u32) -> Self {
        let now = Timestamp::from_unix_ms(1_800_000_000_000);
        let mut fleet =
            Self { now, replicas: Vec::new(), links: BTreeMap::new(), cut: Vec::new(), skipped: Vec::new() };
        (0..size).for_each(|_| fleet.add(slots));
        fleet.run(15);
        fleet
    }

    fn add(&mut self, slots: u32) {
        let mut replica = Semaphores::new(0);
        replica.attach(self.replicas.len() as Id);
        replica.configure(&[(DEPLOYMENT, limit(slots))].into(), self.now);
        self.replicas.push(replica);
    }

    fn is_cut(&self, a: usize, b: usize) -> bool {
        self.cut.contains(&(a.min(b), a.max(b)))
    }

    fn isolate(&mut self, replica: usize) {
        self.cut.extend((0..self.replicas.len()).map(|other| (replica.min(other), replica.max(other))));
    }

    fn collect(&mut self) {
        for from in 0..self.replicas.len() {
            while let Some((to, message)) = self.replicas[from].poll_transmit() {
                if !self.is_cut(from, to as usize) {
                    self.links.entry((from, to as usize)).or_default().push_back(message);
                }
            }
        }
    }

    /// Delivers messages until there are none. Returns their number.
    fn deliver(&mut self) -> usize {
        let mut count = 0;
        self.collect();
        while let Some(((from, to), messages)) = self.links.pop_first() {
            for message in messages {
                count += 1;
                self.replicas[to].handle_message(from as Id, &Message::decode(&message.encode()).unwrap(), self.now);
            }
            self.collect();
        }
        count
    }

    fn deliver_link(&mut self, from: usize, to: usize) {
        self.collect();
        for message in self.links.remove(&(from, to)).unwrap_or_default() {
            self.replicas[to].handle_message(from as Id, &message, self.now);
        }
    }

    /// Runs this many ticks. Returns the number of messages.
    fn run(&mut self, ticks: usize) -> usize {
        self.run_every(TICK, ticks)
    }

    fn run_every(&mut self, interval: Duration, ticks: usize) -> usize {
        let tick = |_| {
            self.now = self.now.plus(interval);
            for me in 0..self.replicas.len() {
                let peers = (0..self.replicas.len()).filter(|other| *other != me);
                let peers = peers.map(|it| Holder {
                    id: it as Id,
                    has_share: !self.skipped.contains(&(me, it)),
                    is_retired: false,
                    is_reachable: !self.is_cut(me, it),
                });
                let view =
                    View { peers: peers.collect(), interval, is_discovered: true, has_share: true, ..View::default() };
                self.replicas[me].set_view(&view, self.now);
                self.replicas[me].handle_tick(self.now);
            }
            self.deliver()
        };
        (0..ticks).map(tick).sum()
    }

    fn acquire(&mut self, replica: usize, key: Key, slots: u32, wait: Option<Duration>) -> Outcome {
        self.replicas[replica].acquire(key, limit(slots), wait, self.now)
    }

    /// Requests a slot without queueing, and returns the decision that needs no timer.
    fn probe(&mut self, replica: usize, key: Key, slots: u32) -> Option<Result<(), Rejection>> {
        match self.acquire(replica, key, slots, NO_QUEUE) {
            Outcome::Decided(decision) => Some(decision),
            Outcome::Queued(id) => {
                self.deliver();
                self.replicas[replica].cancel(id, self.now)
            }
        }
    }

    /// Takes slots of the deployment until there are none. Returns their number.
    fn fill(&mut self, replica: usize, slots: u32) -> usize {
        std::iter::from_fn(|| self.probe(replica, DEPLOYMENT, slots)?.ok()).count()
    }

    fn release(&mut self, replica: usize, key: Key) {
        self.replicas[replica].release(key, self.now);
    }

    fn started(&mut self) -> Vec<(usize, RequestId)> {
        let replicas = self.replicas.iter_mut().enumerate();
        let decisions = replicas.flat_map(|(at, it)| std::iter::from_fn(move || Some((at, it.poll_decision()?))));
        decisions.filter(|(_, (_, decision))| decision.is_ok()).map(|(at, (id, _))| (at, id)).collect()
    }
}

#[test]
fn idle_fleet_sends_nothing_and_has_its_shares_as_spares() {
    let mut fleet = Fleet::new(3, 8);
    assert_eq!(fleet.run(300), 0);
    let mut spares = [0, 1, 2].map(|replica| {
        (0..8).take_while(|_| fleet.acquire(replica, DEPLOYMENT, 8, None) == Outcome::Decided(Ok(()))).count()
    });
    spares.sort_unstable();
    assert_eq!(spares, [2, 3, 3]);
}

#[test]
fn one_replica_can_use_all_slots() {
    for (size, slots) in [(3, 8), (10, 1), (10, 64)] {
        assert_eq!(Fleet::new(size, slots).fill(size - 1, slots), slots as usize);
    }
}

#[test]
fn rejected_try_gets_a_spare_for_its_retry() {
    for replica in 0..3 {
        let mut fleet = Fleet::new(3, 1);
        if fleet.acquire(replica, DEPLOYMENT, 1, None) != Outcome::Decided(Ok(())) {
            fleet.run(10);
            assert_eq!(fleet.acquire(replica, DEPLOYMENT, 1, None), Outcome::Decided(Ok(())));
        }
    }
}

#[test]
fn requests_start_in_order_of_arrival_without_waiting_for_a_tick() {
    let mut fleet = Fleet::new(3, 1);
    assert_eq!(fleet.fill(0, 1), 1);
    let arrivals = [0, 0, 2, 0, 1, 2, 1].map(|replica| {
        let Outcome::Queued(id) = fleet.acquire(replica, DEPLOYMENT, 1, LONG) else { panic!("the limit is full") };
        fleet.deliver();
        (replica, id)
    });
    let mut holder = 0;
    for next in arrivals {
        fleet.release(holder, DEPLOYMENT);
        fleet.deliver();
        assert_eq!(fleet.started(), [next]);
        holder = next.0;
    }
}

#[test]
fn sequential_caller_is_never_rejected_and_leaves_no_state() {
    let mut fleet = Fleet::new(3, 1);
    for turn in 0..100 {
        assert_eq!(fleet.probe(turn % 3, ALICE, 1), Some(Ok(())));
        assert_eq!(fleet.probe((turn + 2) % 3, ALICE, 1), Some(Err(Rejection::Full)));
        fleet.release(turn % 3, ALICE);
    }
    fleet.run(2);
    for replica in &fleet.replicas {
        assert!(replica.semaphores.keys().eq([&DEPLOYMENT]) && replica.requests.is_empty());
        assert!(replica.peers.all.values().all(|peer| !peer.holdings.contains_key(&ALICE) && peer.tickets.is_empty()));
    }
}

#[test]
fn request_is_not_rejected_because_another_is_counted_on_two_replicas() {
    let mut fleet = Fleet::new(3, 1);
    assert_eq!(fleet.probe(0, ALICE, 2), Some(Ok(())));
    fleet.now = fleet.now.plus(TICK);
    fleet.acquire(2, ALICE, 2, NO_QUEUE);
    fleet.deliver_link(2, 0);
    fleet.deliver_link(0, 2);
    // The first client's response ends. Its next request gets an older ticket, on a replica whose clock is behind.
    fleet.release(0, ALICE);
    fleet.replicas[1].acquire(ALICE, limit(2), NO_QUEUE, fleet.now.minus(TICK));
    fleet.deliver_link(2, 1);
    fleet.deliver_link(1, 2);
    fleet.deliver();
    assert_eq!(fleet.started().len(), 2);
}

#[test]
fn release_does_not_hide_the_start_of_a_later_request() {
    let mut fleet = Fleet::new(3, 1);
    assert_eq!([1, 2].map(|replica| fleet.probe(replica, ALICE, 2)), [Some(Ok(())); 2]);
    fleet.run(1);
    // One client moves from replica 2 to 0. Replica 1 replies while the other client's request still runs there.
    fleet.release(2, ALICE);
    fleet.acquire(0, ALICE, 2, NO_QUEUE);
    fleet.deliver_link(0, 1);
    fleet.deliver_link(1, 0);
    // The other client moves to replica 2, which then holds as many slots as it last published.
    fleet.now = fleet.now.plus(TICK);
    fleet.release(1, ALICE);
    fleet.acquire(2, ALICE, 2, NO_QUEUE);
    [(2, 1), (1, 2), (2, 0)].into_iter().for_each(|(from, to)| fleet.deliver_link(from, to));
    // After a loss, replica 0 repeats its ticket and its reply in one message.
    fleet.collect();
    fleet.links.remove(&(0, 2));
    fleet.replicas[0].handle_timeout(fleet.now);
    fleet.deliver_link(0, 2);
    fleet.deliver_link(2, 0);
    fleet.deliver();
    assert_eq!(fleet.started().len(), 2);
}

#[test]
fn brief_outage_delays_a_request_but_does_not_reject_it() {
    for stalled in 1..3 {
        let mut fleet = Fleet::new(3, 1);
        fleet.isolate(stalled);
        (1..=20).for_each(|caller| _ = fleet.acquire(0, Key { caller, ..ALICE }, 1, NO_QUEUE));
        fleet.run(25);
        fleet.cut.clear();
        fleet.run(1);
        assert_eq!(fleet.started().len(), 20);
    }
}

#[test]
fn request_without_a_spare_costs_three_messages_per_peer() {
    let mut fleet = Fleet::new(10, 1);
    fleet.acquire(0, ALICE, 1, NO_QUEUE);
    assert_eq!((fleet.deliver(), fleet.started().len()), (3 * 9, 1));
    fleet.release(0, ALICE);
    assert_eq!(fleet.deliver(), 0, "no peer waits, so the release goes out with the next tick");
    assert_eq!(fleet.run(1), 2 * 9);
}

#[test]
fn new_replica_counts_requests_that_are_running() {
    let mut fleet = Fleet::new(2, 6);
    assert_eq!(fleet.fill(0, 6), 6);
    fleet.add(6);
    assert!(matches!(fleet.acquire(2, DEPLOYMENT, 6, LONG), Outcome::Queued(_)));
    fleet.run(100);
    assert_eq!(fleet.started(), []);
    fleet.release(0, DEPLOYMENT);
    fleet.deliver();
    assert_eq!(fleet.started().len(), 1);
}

#[test]
fn dead_replica_costs_its_slots_for_five_seconds_and_then_its_share() {
    let mut fleet = Fleet::new(3, 9);
    assert_eq!(fleet.fill(0, 9), 9);
    fleet.isolate(0);
    fleet.run(48);
    assert_eq!(fleet.fill(1, 9), 0);
    fleet.run(3);
    assert_eq!(fleet.fill(1, 9), 6);
    // Had it only been cut off, it would report what it runs beyond its share.
    assert_eq!(fleet.replicas[0].figures(DEPLOYMENT..=DEPLOYMENT).uncovered, 6);
    (0..6).for_each(|_| fleet.release(0, DEPLOYMENT));
    assert_eq!(fleet.fill(0, 9), 0);
}

#[test]
fn spares_are_released_for_a_peer_that_has_not_skipped_the_lost_replicas() {
    let mut fleet = Fleet::new(4, 100);
    fleet.isolate(0);
    fleet.isolate(1);
    fleet.skipped = vec![(3, 0), (3, 1)];
    fleet.run(120);
    assert_eq!(fleet.fill(2, 100), 25);
}

#[test]
fn request_that_awaits_recovery_outlasts_the_stall_of_the_leader() {
    for (awaits_recovery, ticks, expected) in [(true, 55, Ok(())), (false, 31, Err(Rejection::Unreachable))] {
        let mut fleet = Fleet::new(2, 1);
        fleet.isolate(0);
        let Outcome::Queued(id) = fleet.acquire(1, ALICE, 8, NO_QUEUE) else { panic!("the peer has not replied") };
        if awaits_recovery {
            fleet.replicas[1].await_recovery(id);
        }
        fleet.run(ticks);
        fleet.replicas[1].handle_timeout(fleet.now);
        assert_eq!(fleet.replicas[1].poll_decision(), Some((id, expected)));
    }
}

#[test]
fn only_the_majority_gets_a_single_slot() {
    for dead in 0..3 {
        let (mut fleet, other) = (Fleet::new(3, 1), (dead + 1) % 3);
        fleet.isolate(dead);
        for _ in 0..10 {
            fleet.run(80);
            assert_eq!(fleet.probe(dead, ALICE, 1), Some(Err(Rejection::Unreachable)));
            assert_eq!([0, 1].map(|_| fleet.probe(other, ALICE, 1)), [Some(Ok(())), Some(Err(Rejection::Full))]);
            fleet.release(other, ALICE);
        }
    }
}

#[test]
fn request_is_not_rejected_because_a_newer_one_has_started() {
    let mut fleet = Fleet::new(4, 1);
    assert_eq!(fleet.probe(0, ALICE, 2), Some(Ok(())));
    fleet.acquire(2, ALICE, 2, NO_QUEUE);
    [(2, 0), (0, 2), (2, 1), (2, 3)].into_iter().for_each(|(from, to)| fleet.deliver_link(from, to));
    // The first client moves to replica 1. Replica 2 learns of its new request before it learns of the release.
    fleet.release(0, ALICE);
    fleet.acquire(1, ALICE, 2, NO_QUEUE);
    [(1, 0), (0, 1), (1, 2), (2, 1), (1, 3), (3, 1)].into_iter().for_each(|(from, to)| fleet.deliver_link(from, to));
    fleet.replicas[1].handle_tick(fleet.now);
    [1, 3].into_iter().for_each(|from| fleet.deliver_link(from, 2));
    fleet.deliver();
    assert_eq!(fleet.started().len(), 2);
}

#[test]
fn replicas_that_cannot_reach_each_other_do_not_both_borrow_from_a_third() {
    let mut fleet = Fleet::new(3, 9);
    fleet.cut.push((0, 1));
    fleet.run(60);
    assert_eq!([0, 1, 2].map(|replica| fleet.fill(replica, 9)), [3, 3, 3]);
}

#[test]
fn queue_is_bounded_and_reaches_a_new_replica() {
    let mut fleet = Fleet::new(2, 1);
    assert_eq!(fleet.fill(0, 1), 1);
    let queued = (0..6_000).filter(|_| matches!(fleet.acquire(0, DEPLOYMENT, 1, LONG), Outcome::Queued(_))).count();
    assert_eq!(fleet.acquire(0, DEPLOYMENT, 1, LONG), Outcome::Decided(Err(Rejection::QueueFull)));
    fleet.add(1);
    fleet.run(2);
    assert_eq!((queued, fleet.replicas[2].figures(DEPLOYMENT..=DEPLOYMENT).fleet_waiting), (5_000, 5_000));
}

#[test]
fn encoding_is_stable() {
    let (entry, holding) = (Entry { count: 1, limit: 4, is_spare: true }, Holding { held: 3, running: 2 });
    let changes = vec![
        Change::Reset,
        Change::Wait { key: ALICE, ticket: 5, entry },
        Change::Update { key: ALICE, ticket: 5, holding },
        Change::Synced(6),
        Change::Seen(7),
        Change::View(8),
        Change::Close,
    ];
    let bytes = Message { received: 1, first: 2, changes }.encode();
    let expected = "01000000000000000200000000000000 0100 \
        2201 070000000000000009000000000000000500000000000000 010000000400000001 \
        2102 070000000000000009000000000000000500000000000000 0300000002000000 \
        09030600000000000000 09040700000000000000 09050800000000000000 0106";
    assert_eq!(bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat(), expected.replace(' ', ""));
}

#[test]
fn isolated_replica_waits_for_the_successors_of_its_peers() {
    let mut fleet = Fleet::new(3, 3);
    fleet.isolate(0);
    fleet.run(60);
    let successor = Holder { id: 3, has_share: true, is_retired: false, is_reachable: false };
    for (peers, decision) in [(vec![successor], None), (vec![], Some(Ok(())))] {
        let view = View { peers, is_discovered: true, has_share: true, ..View::default() };
        fleet.replicas[0].set_view(&view, fleet.now);
        assert_eq!(fleet.probe(0, ALICE, 1), decision);
    }
}

#[test]
fn long_gossip_interval_is_not_taken_for_a_pause() {
    for seconds in [1, 2, 10] {
        assert_eq!(Fleet::new(3, 6).run_every(Duration::from_secs(seconds), 3), 0, "{seconds} s");
    }
}
