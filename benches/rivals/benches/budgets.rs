//! Benchmark of per-caller windows longer than a minute: memory, gossip traffic, and the time of a decision.
//!
//! `cargo bench -p quotum-bench --bench budgets` takes about a minute and prints the Markdown tables for
//! docs/internals/measurements.md. The pods run in one thread with a manual clock, and exchange real datagrams without
//! delay or loss. Exits with 1 if memory or traffic grows faster than the number of accounts.

use std::future::Future;
use std::hint::black_box;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use allocation_counter::measure;
use quotum::cluster::frame::{Frames, KeyRing};
use quotum::cluster::inbox::{Content, Inbox};
use quotum::cluster::outbox::{Outbox, Parcel};
use quotum::ledger::{Directory, Endpoint, ReplicaId, RosterSettings, Timestamp, Zone};
use quotum::{Callers, Claim, Clock, Limiter, Quota};
use quotum_bench::{Contender, Times, race};

const INTERVAL: Duration = Duration::from_millis(100);

/// The load of the traffic measurements: requests per tick over the whole fleet, and the number of ticks.
const PER_TICK: u64 = 100;
const TICKS: u64 = 20;

/// How much a figure per account may grow from 100,000 accounts to a million.
const TOLERANCE: f64 = 1.25;

fn main() -> ExitCode {
    println!(
        "| accounts | memory per pod, MB | a new pod fetches, MB | sent per pod when idle, kB/s | under load, kB/s |"
    );
    println!("|---:|---:|---:|---:|---:|");
    let [few, many] = [100_000, 1_000_000].map(|accounts| {
        let [memory, fetched, idle, busy] = by_accounts(accounts);
        println!("| {accounts} | {:.0} | {:.1} | {:.1} | {:.0} |", memory / 1e6, fetched / 1e6, idle / 1e3, busy / 1e3);
        [memory / accounts as f64, fetched / accounts as f64, idle, busy]
    });
    println!(
        "\n| pods | sent per pod when idle, kB/s | under load, kB/s | memory per account that all pods serve, bytes |"
    );
    println!("|---:|---:|---:|---:|");
    for pods in [3, 10, 30, 100] {
        let [idle, busy, memory] = by_pods(pods);
        println!("| {pods} | {:.1} | {:.0} | {memory:.0} |", idle / 1e3, busy / 1e3);
    }
    print_times();
    let is_linear = few.iter().zip(many).all(|(few, many)| many <= few * TOLERANCE);
    if is_linear { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Returns a pod's memory, what a new pod fetches, and the traffic of three pods when idle and under load.
fn by_accounts(accounts: u64) -> [f64; 4] {
    let mut fleet = Fleet::of(1);
    let memory = measure(|| (0..accounts).for_each(|user| fleet.request(0, user))).bytes_current as f64;
    fleet.grow_to(2);
    let fetched = fleet.bytes as f64;
    fleet.grow_to(3);
    [memory, fetched, fleet.traffic(0, accounts), fleet.traffic(PER_TICK, accounts)]
}

/// Returns a pod's traffic when idle and under load, and its memory for an account that has a row of every pod.
fn by_pods(pods: usize) -> [f64; 3] {
    const USERS: u64 = 100;
    let mut fleet = Fleet::of(pods);
    let (idle, busy) = (fleet.traffic(0, 1), fleet.traffic(PER_TICK, u64::MAX));
    let memory = measure(|| {
        for pod in 0..pods {
            (0..USERS).for_each(|user| fleet.request(pod, u64::MAX - user));
            fleet.tick();
        }
        (0..3).for_each(|_| fleet.tick());
    });
    [idle, busy, memory.bytes_current as f64 / (USERS * pods as u64) as f64]
}

fn print_times() {
    const MINUTE: &str = "a stored handle, per minute";
    let contender = |name, rival, quota: Quota| {
        let limiter = Limiter::builder().build().expect("the configuration is valid");
        let caller = limiter.callers("user", [quota]).expect("the quota is valid").caller(["alice"]);
        Contender::new(name, rival, move |_, n| {
            (0..n).for_each(|_| caller.try_acquire(black_box(Claim::tokens(4))).expect("there is room").settle(4));
        })
    };
    let amount = Quota::tokens(Quota::MAX_AMOUNT);
    let contenders = [
        contender(MINUTE, None, amount.per_minute()),
        contender("a stored handle, per month", Some(MINUTE), amount.per_month(Zone::UTC)),
    ];
    let figures = race(&contenders, 1, Times { rounds: 501, batch: Duration::from_micros(200) });
    println!("\n| `try_acquire` | median, ns | ratio |\n|---|---:|---:|");
    for (contender, own) in contenders.iter().zip(&figures) {
        let [median, ratio] = [own.median(), own.ratio_to(&figures[0])].map(|figure| figure.unwrap_or(f64::NAN));
        println!("| {} | {median:.0} | {ratio:.1} |", contender.name());
    }
}

#[derive(Clone, Debug)]
struct ManualClock(Arc<AtomicU64>);

impl Clock for ManualClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(self.0.load(Ordering::Relaxed))
    }
}

struct Pod {
    limiter: Limiter,
    users: Callers,
    frames: Frames,
    outbox: Outbox,
    inbox: Inbox,
}

struct Fleet {
    clock: ManualClock,
    pods: Vec<Pod>,
    /// The size of all datagrams so far, without their UDP and IP headers.
    bytes: usize,
    requests: u64,
}

fn address(pod: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], pod as u16 + 1))
}

impl Fleet {
    fn of(pods: usize) -> Self {
        let clock = ManualClock(Arc::new(AtomicU64::new(1_800_000_000_000)));
        let mut fleet = Self { clock, pods: Vec::new(), bytes: 0, requests: 0 };
        fleet.grow_to(pods);
        fleet
    }

    /// Starts pods, and waits until each has its share.
    fn grow_to(&mut self, pods: usize) {
        for pod in self.pods.len()..pods {
            let limiter = Limiter::builder().clock(self.clock.clone()).build().expect("the configuration is valid");
            let id = ReplicaId::new(self.clock.now(), pod as u128 + 1);
            let slot = Endpoint { node: format!("pod-{pod}").into(), addr: address(pod), exclusive: true };
            let settings = RosterSettings { directory: Directory::Name, ..RosterSettings::default() };
            limiter.attach(id, slot, settings, INTERVAL).expect("the limiter is new");
            let quota = Quota::tokens(100_000_000).per_month(Zone::UTC);
            let users = limiter.callers("user", [quota]).expect("the quota is valid").at_most(usize::MAX);
            let frames = Frames::new(KeyRing::of([1; 32]), "bench", id);
            let (outbox, inbox) = (Outbox::new(id), Inbox::new(frames.clone()));
            self.pods.push(Pod { limiter, users, frames, outbox, inbox });
        }
        let listed: Vec<SocketAddr> = (0..pods).map(address).collect();
        for _ in 0..30 {
            self.pods.iter().for_each(|pod| pod.limiter.with_ledger(|ledger, now| ledger.handle_listing(&listed, now)));
            self.tick();
        }
        assert!(self.pods.iter().all(|pod| pod.limiter.long_windows().is_some_and(|long| long.has_share)));
    }

    /// Returns the bytes per second that a pod sends. Consecutive requests have different users and pods.
    fn traffic(&mut self, per_tick: u64, users: u64) -> f64 {
        let before = self.bytes;
        for _ in 0..TICKS {
            for _ in 0..per_tick {
                self.requests += 1;
                self.request(self.requests as usize % self.pods.len(), self.requests % users);
            }
            self.tick();
        }
        (self.bytes - before) as f64 / self.pods.len() as f64 / (INTERVAL * TICKS as u32).as_secs_f64()
    }

    /// Reserves 1,000 tokens, waiting for the second copy as the proxy does, and settles at 400.
    fn request(&mut self, pod: usize, user: u64) {
        let caller = self.pods[pod].users.caller([user.to_le_bytes()]);
        let mut acquire = std::pin::pin!(caller.acquire(Claim::tokens(1_000)));
        loop {
            match acquire.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(permit) => return permit.expect("there is room").settle(400),
                Poll::Pending => self.flush(vec![pod]),
            }
        }
    }

    fn tick(&mut self) {
        self.clock.0.fetch_add(INTERVAL.as_millis() as u64, Ordering::Relaxed);
        for pod in 0..self.pods.len() {
            let Pod { limiter, outbox, .. } = &mut self.pods[pod];
            limiter.with_ledger(|ledger, now| {
                ledger.handle_tick(now);
                outbox.set_peers(&ledger.peers());
            });
            self.flush(vec![pod]);
            let heartbeats = self.pods[pod].outbox.tick();
            let receivers = self.deliver(pod, heartbeats);
            self.flush(receivers);
        }
    }

    /// Sends these pods' messages, and the replies to them, until there are no more.
    fn flush(&mut self, mut senders: Vec<usize>) {
        while let Some(pod) = senders.pop() {
            let Pod { limiter, outbox, .. } = &mut self.pods[pod];
            let transmits: Vec<_> = limiter.with_ledger(|ledger, _| {
                while ledger.poll_note().is_some() {}
                if ledger.has_transmits() {
                    outbox.set_peers(&ledger.peers());
                }
                std::iter::from_fn(|| ledger.poll_transmit()).collect()
            });
            let parcels = outbox.pack(transmits);
            senders.extend(self.deliver(pod, parcels));
        }
    }

    /// Delivers datagrams, and returns their receivers.
    fn deliver(&mut self, from: usize, parcels: Vec<Parcel>) -> Vec<usize> {
        let now = self.clock.now();
        let deliver = |parcel: Parcel| {
            let mut datagram = parcel.seal(&self.pods[from].frames, now, [0; 24]);
            self.bytes += datagram.len();
            let to = usize::from(parcel.to.port()) - 1;
            let Pod { limiter, outbox, inbox, .. } = &mut self.pods[to];
            let received = inbox.receive(&mut datagram, now).expect("the datagram is valid");
            let contact = received.contact;
            outbox.heard(contact.from, contact.sent_at);
            limiter.with_ledger(|ledger, now| {
                ledger.handle_contact(contact, now);
                if let Content::Messages(messages) = received.content {
                    messages.into_iter().for_each(|message| ledger.handle_message(contact.from, message, now));
                }
            });
            to
        };
        parcels.into_iter().map(deliver).collect()
    }
}
