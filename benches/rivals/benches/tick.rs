//! Benchmark of a tick, a pod's periodic gossip work: its total time under the limiter's lock, and the longest time
//! that it holds the lock without a break.
//!
//! `cargo bench -p quotum-bench --bench tick` takes a few seconds. It runs one limiter of a large, busy fleet without
//! sockets. This pod and every peer use every limit, and 10% of the peers' usage reports (rows) change between ticks.
//! Prints a Markdown table, and exits with 1 if a target is missed. Times are the thread's CPU time, so other work on
//! the machine does not count.

use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quotum::ledger::{
    Contact, Directory, Endpoint, Key, LimitId, Member, Message, ReplicaId, RosterMessage, RosterSettings, Row,
    Timestamp, WindowId,
};
use quotum::{Claim, Clock, Limiter, Quota};
use rustix::time::{ClockId, clock_gettime};

/// The clock's initial Unix time in ms, in the middle of a minute.
const NOON: u64 = 1_800_000_000_000 + 30_000;
const MINUTE: u64 = 60_000;
const INTERVAL: Duration = Duration::from_millis(100);

/// Targets with 1,000 limits and 300 peers, in ms: the total time of a tick, and the longest single lock hold.
const MAX_MS: (f64, f64) = (10.0, 1.0);

#[derive(Clone, Debug)]
struct ManualClock(Arc<AtomicU64>);

impl Clock for ManualClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(self.0.load(Ordering::Relaxed))
    }
}

fn main() -> ExitCode {
    println!("| limits in use | peers | case | tick, ms | longest lock hold, ms | target |");
    println!("|---:|---:|---|---:|---:|---|");
    let mut missed = false;
    for (limits, peers) in [(100, 10), (1_000, 30), (1_000, 300)] {
        let is_goal = (limits, peers) == (1_000, 300);
        let mut fleet = Fleet::new(limits, peers);
        for (what, ticks) in [
            ("rows change", fleet.busy(40, 10)),
            ("every limit is short of rights, and peers have some", fleet.short(10)),
            ("the next windows open", fleet.roll()),
        ] {
            let (all, most) = medians(&ticks);
            let met = all <= MAX_MS.0 && most <= MAX_MS.1;
            missed |= is_goal && !met;
            let verdict = if met { "met" } else { "missed" };
            let target = if is_goal { format!("<= {} and {}: {verdict}", MAX_MS.0, MAX_MS.1) } else { String::new() };
            println!("| {limits} | {peers} | {what} | {all:.2} | {most:.2} | {target} |");
        }
    }
    if missed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Returns the median over the ticks of their total time, and of their longest lock hold.
fn medians(ticks: &[Vec<f64>]) -> (f64, f64) {
    let median = |mut all: Vec<f64>| {
        all.sort_unstable_by(f64::total_cmp);
        all[all.len() / 2]
    };
    let most = |parts: &Vec<f64>| parts.iter().copied().fold(0.0, f64::max);
    (median(ticks.iter().map(|parts| parts.iter().sum()).collect()), median(ticks.iter().map(most).collect()))
}

struct Fleet {
    limiter: Limiter,
    clock: ManualClock,
    names: Vec<String>,
    peers: usize,
    version: u64,
}

fn quota() -> Quota {
    Quota::tokens(1_000_000).per_minute()
}

fn id(replica: usize) -> ReplicaId {
    ReplicaId::new(Timestamp::from_unix_ms(NOON - 1_000_000 + replica as u64), replica as u128)
}

fn slot(replica: usize) -> Endpoint {
    let addr = SocketAddr::from(([10, 0, (replica / 250) as u8, (replica % 250) as u8], 7946));
    Endpoint { node: format!("pod-{replica}").into(), addr, exclusive: true }
}

impl Fleet {
    /// Returns a pod that has joined a fleet with this many peers, and whose limits are all in use.
    fn new(limits: usize, peers: usize) -> Self {
        let clock = ManualClock(Arc::new(AtomicU64::new(NOON)));
        let names: Vec<String> = (0..limits).map(|limit| format!("gpt-4o-region-{limit:05}")).collect();
        let builder = Limiter::builder().clock(clock.clone()).seed(1);
        let builder = names.iter().fold(builder, |builder, name| builder.deployment(name, [quota()]));
        let limiter = builder.build().expect("the configuration is valid");
        let settings = RosterSettings { directory: Directory::Static, ..RosterSettings::default() };
        limiter.attach(id(0), slot(0), settings, INTERVAL).expect("it joins once");
        let mut fleet = Self { limiter, clock, names, peers, version: 0 };
        fleet.contact_peers();
        fleet.limiter.with_ledger(|ledger, now| {
            ledger.handle_listing(&(0..=peers).map(|replica| slot(replica).addr).collect::<Vec<_>>(), now);
            let member = |replica| Member {
                id: id(replica),
                slot: slot(replica),
                counts: Timestamp::ZERO,
                gone: None,
                seen: 1 << 20,
            };
            let members: Vec<Member> = (0..=peers).map(member).collect();
            for from in (1..=peers).map(id) {
                let (floor, watermark, members) = (Timestamp::ZERO, Timestamp::ZERO, members.clone());
                let message = RosterMessage { from, revision: 1, floor, watermark, members };
                ledger.handle_message(from, Message::Roster(Arc::new(message)), now);
            }
        });
        fleet.tick();
        assert!(fleet.limiter.status().has_share, "{:?}", fleet.limiter.status().blocked);
        (1..=peers).for_each(|peer| fleet.receive_rows(peer, 100));
        fleet
    }

    /// Simulates an exchange of messages with every peer, so that the pod considers them reachable.
    fn contact_peers(&mut self) {
        let peers = self.peers;
        self.limiter.with_ledger(|ledger, now| {
            for from in (1..=peers).map(id) {
                ledger.handle_contact(Contact { from, sent_at: now, echo: Some(now) }, now);
            }
        });
    }

    /// Feeds the limiter a peer's usage report (a row) for every limit, each with `spendable` tokens left.
    fn receive_rows(&mut self, peer: usize, spendable: i64) {
        self.version += 1;
        let now = self.clock.now().unix_ms();
        let window = WindowId::starting(Timestamp::from_unix_ms(now - now % MINUTE));
        let row = |name: &String| Row {
            replica: id(peer),
            key: Key { limit: LimitId::of(name), quota: quota() },
            window,
            version: self.version,
            reserved: 10 * self.version,
            refunded: 0,
            given: Vec::new(),
            is_settled: false,
            part: None,
            spendable,
            demand: 10,
            typical: 10,
        };
        let rows: Vec<Row> = self.names.iter().map(row).collect();
        self.limiter.with_ledger(|ledger, now| {
            rows.into_iter().for_each(|row| ledger.handle_message(id(peer), Message::Row(row), now));
        });
    }

    fn spend(&self, tokens: u64) {
        for name in &self.names {
            let permit = self.limiter.get(name).expect("configured").try_acquire(Claim::tokens(tokens));
            permit.expect("there are rights").settle(tokens);
        }
    }

    /// Advances the clock by one interval and runs a tick. Returns the duration of each lock hold, in ms.
    fn tick(&mut self) -> Vec<f64> {
        self.clock.0.fetch_add(INTERVAL.as_millis() as u64, Ordering::Relaxed);
        self.contact_peers();
        let mut parts = Vec::new();
        let mut timed = |begun: f64| parts.push(cpu_ms() - begun);
        let begun = cpu_ms();
        let mut tick = Some(self.limiter.with_ledger(|ledger, now| ledger.begin_tick(now)));
        timed(begun);
        while let Some(left) = tick {
            let begun = cpu_ms();
            tick = self.limiter.with_ledger(|ledger, now| ledger.go_on(left, now));
            timed(begun);
        }
        self.limiter.with_ledger(|ledger, _| while ledger.poll_transmit().is_some() {});
        parts
    }

    /// Runs ticks. Before each one, this pod and one in `part` of its peers use every limit.
    fn busy(&mut self, ticks: usize, part: usize) -> Vec<Vec<f64>> {
        let tick = |at| {
            (1..=self.peers).filter(|peer| peer % part == at % part).for_each(|peer| self.receive_rows(peer, 100));
            self.spend(1);
            self.tick()
        };
        (0..ticks).map(tick).collect()
    }

    /// Runs gossip ticks while this pod has almost no quota left of any limit and its peers have plenty.
    fn short(&mut self, ticks: usize) -> Vec<Vec<f64>> {
        (1..=self.peers).for_each(|peer| self.receive_rows(peer, 3_000));
        let standing = self.limiter.get(&self.names[0]).expect("configured").standings()[0];
        self.spend(standing.spendable - 2 * ticks as u64);
        let tick = |_| {
            self.spend(1);
            self.tick()
        };
        (0..ticks).map(tick).collect()
    }

    /// Runs ticks across a window boundary, where the next windows open, and returns the slowest one.
    fn roll(&mut self) -> Vec<Vec<f64>> {
        let now = self.clock.now().unix_ms();
        self.clock.0.store(now - now % MINUTE + MINUTE - 2_000, Ordering::Relaxed);
        let sum = |parts: &Vec<f64>| parts.iter().sum::<f64>();
        let ticks = (0..20).map(|_| self.tick());
        ticks.max_by(|one, other| sum(one).total_cmp(&sum(other))).into_iter().collect()
    }
}

fn cpu_ms() -> f64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec as f64 * 1e3 + time.tv_nsec as f64 / 1e6
}
