//! Benchmark of gossip cost and propagation delay in fleets of up to 100 pods.
//!
//! Run it with `cargo bench -p quotum-bench --bench fleet [-- --quick | 50x200 ...]`. It prints a Markdown table, and
//! exits with 1 if a datagram is too large or a pod exceeds the traffic target (50 pods, 200 accounts). An account is
//! one deployment's limit, and a row is the usage of one account that a pod gossips to its peers.
//!
//! Each pod has a limiter and the production gossip loop with its membership library, chitchat. The simulated network
//! has a delay of 1 to 5 ms and no loss. All pods share one thread and a virtual clock that is paused while any of them
//! works, so only the CPU figure depends on the machine. Every pod reserves on every account just before each gossip
//! tick, ten times a second. Every row therefore changes at every tick, which is the worst case.
//!
//! - Bytes and datagrams come from each pod's `ClusterStats`. The network records the largest datagram.
//! - CPU per pod is the thread's time, including the runtime but not the benchmark's own network, callers and
//!   bookkeeping. It lacks the kernel's cost for real sockets, which the `idle` benchmark includes.
//! - Staleness is the age of a pod's copy of a peer's row, over time and over all rows, measured at the first ten pods.
//!   Rows that arrive through chitchat are ignored, so it is an upper bound.

mod network;

use std::collections::HashMap;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant as Stopwatch};

use quotum::cluster::frame::MAX_DATAGRAM;
use quotum::cluster::inbox::{Content, Inbox};
use quotum::cluster::{Cluster, ClusterStats};
use quotum::ledger::{LimitId, Message, ReplicaId, Row};
use quotum::{Claim, Clock, Handle, Limiter, Permit, Quota};
use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

use self::network::{START_MS, SimulatedNet, Virtual};

/// The cases, as (pods, deployments in use, seconds measured). The last one is checked against the traffic target.
const CELLS: [(usize, usize, u64); 13] = [
    (3, 1, 20),
    (3, 100, 20),
    (3, 1_000, 20),
    (10, 1, 20),
    (10, 100, 20),
    (10, 1_000, 20),
    (30, 1, 20),
    (30, 100, 20),
    (30, 1_000, 10),
    (100, 1, 10),
    (100, 100, 5),
    (100, 1_000, 5),
    TARGET,
];
const QUICK: [(usize, usize, u64); 4] = [(3, 1, 5), (10, 100, 5), (30, 100, 5), (TARGET.0, TARGET.1, 5)];
const TARGET: (usize, usize, u64) = (50, 200, 10);

/// Maximum traffic of a pod in the [`TARGET`] case, in MB/s.
const MAX_TRAFFIC: f64 = 1.0;

/// The production default for the gossip interval.
const INTERVAL_MS: u64 = 100;

/// Tokens per reservation. It is constant, so the total that a pod gossips shows how many reservations it has made.
const TOKENS: u64 = 10;

/// How often each pod exhausts its quota on an extra deployment, to measure how long it waits for a transfer.
const PROBE_EVERY: Duration = Duration::from_millis(500);
const PROBE: &str = "probe";

/// The number of pods at which the age of peers' usage reports is measured. The other figures use all pods.
const OBSERVERS: usize = 10;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let quick = arguments.iter().any(|argument| argument == "--quick");
    let named = |cell: &&(usize, usize, u64)| arguments.contains(&format!("{}x{}", cell.0, cell.1));
    let mut cells: Vec<_> = CELLS.iter().filter(named).collect();
    if cells.is_empty() {
        cells = if quick { QUICK.iter().collect() } else { CELLS.iter().collect() };
    }
    println!(
        "| pods | accounts | rows, kB/s | chitchat, kB/s | busiest pod, kB/s | datagrams/s | largest, B \
        | CPU per pod, % | staleness p50 / p99 / max, ms | wait for rights p50 / p99 / max, ms | target |"
    );
    println!("|---:|---:|---:|---:|---:|---:|---:|---:|---:|---:|---|");
    let mut missed = false;
    for cell in cells {
        let begun = Stopwatch::now();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        let found = runtime.expect("a runtime without I/O can be built").block_on(measure(*cell));
        missed |= !found.print(*cell);
        eprintln!("fleet: {} pods x {} accounts took {:.1?}", cell.0, cell.1, begun.elapsed());
    }
    if missed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// The results of one case. Traffic and CPU are per pod and per second.
struct Results {
    direct: f64,
    chitchat: f64,
    /// The traffic of the busiest pod, sent or received.
    busiest: f64,
    frames: f64,
    largest: usize,
    cpu: f64,
    stale: Ages,
    /// The sorted wait times, in ms, of the test requests that got quota from a peer. `rejected` counts those that did
    /// not.
    rights: Vec<u64>,
    rejected: usize,
}

impl Results {
    /// Prints a row of the table. Returns whether all targets are met.
    fn print(&self, (pods, accounts, _): (usize, usize, u64)) -> bool {
        let is_target = (pods, accounts) == (TARGET.0, TARGET.1);
        let met = self.largest <= MAX_DATAGRAM && (!is_target || self.busiest <= MAX_TRAFFIC * 1e6);
        let target = match (is_target, met) {
            (true, true) => "<= 1 MB/s: met",
            (true, false) => "<= 1 MB/s: missed",
            (false, true) => "",
            (false, false) => "a datagram is too large",
        };
        let stale = [0.5, 0.99, 1.0].map(|part| self.stale.quantile(part).to_string()).join(" / ");
        println!(
            "| {pods} | {accounts} | {:.1} | {:.1} | {:.1} | {:.0} | {} | {:.2} | {stale} | {} | {target} |",
            self.direct / 1e3,
            self.chitchat / 1e3,
            self.busiest / 1e3,
            self.frames,
            self.largest,
            self.cpu * 100.0,
            self.waits(),
        );
        met
    }

    fn waits(&self) -> String {
        let last = self.rights.len().max(1) - 1;
        let at = |part: usize| self.rights.get((self.rights.len() * part / 100).min(last));
        let waits = [50, 99, 100].map(|part| at(part).map_or("-".to_owned(), ToString::to_string)).join(" / ");
        match self.rejected {
            0 => waits,
            some => format!("{waits}, {some} of {} rejected", some + self.rights.len()),
        }
    }
}

/// A histogram of how old pods' copies of their peers' usage are, weighted by time, with 1 ms buckets.
struct Ages {
    /// The histogram as a difference array: each entry is a bucket's count minus that of the previous bucket.
    steps: Vec<i64>,
}

impl Ages {
    fn new() -> Self {
        Self { steps: vec![0; 65_537] }
    }

    /// Records a value whose age grew from `from` to `until` ms.
    fn add(&mut self, from: u64, until: u64) {
        let [from, until] = [from, until].map(|age| age.min(65_536) as usize);
        self.steps[from] += 1;
        self.steps[until.max(from)] -= 1;
    }

    fn quantile(&self, part: f64) -> usize {
        let counts: Vec<i64> = self.steps.iter().scan(0, |count, step| Some((*count += step, *count).1)).collect();
        let total: i64 = counts.iter().sum();
        let mut sum = 0;
        let reached = |count: &i64| {
            sum += count;
            sum as f64 >= total as f64 * part
        };
        counts.iter().position(reached).unwrap_or(0)
    }
}

struct Pod {
    limiter: Limiter,
    cluster: Cluster,
    accounts: Vec<Handle>,
    /// Decodes a copy of each incoming datagram, to measure how old the pod's view of its peers' usage is.
    inbox: Inbox,
    /// The offset of the pod's gossip ticks within the gossip interval, in ms.
    phase: u64,
    /// The number of reservations that the pod has made so far on each deployment.
    loads: u64,
    /// The time of the first reservation.
    loaded_ms: u64,
}

impl Pod {
    async fn join(number: usize, pods: usize, names: &[String], net: &SimulatedNet, clock: Virtual) -> Self {
        let quota = Quota::tokens(1_000_000_000).per_minute();
        let builder = Limiter::builder().clock(clock).seed(number as u64 + 1);
        let builder = builder.deployment(PROBE, [Quota::tokens(10_000_000).per_minute()]);
        let builder = names.iter().fold(builder, |builder, name| builder.deployment(name, [quota]));
        let limiter = builder.build().expect("the configuration is valid");
        let phase = clock.now_ms() % INTERVAL_MS;
        let (cluster, inbox) = net.join(&limiter, number, pods).await;
        Self {
            accounts: names.iter().map(|name| limiter.handle(name).expect("configured")).collect(),
            inbox,
            limiter,
            cluster,
            phase,
            loads: 0,
            loaded_ms: u64::MAX,
        }
    }

    /// Makes one reservation on each deployment, once the load has started.
    fn reserve(&mut self, now_ms: u64) {
        if self.loaded_ms > now_ms {
            return;
        }
        if self.loads == 0 {
            self.loaded_ms = now_ms;
        }
        self.loads += 1;
        for account in &self.accounts {
            account.try_acquire(Claim::tokens(TOKENS)).expect("the quota is large enough").settle(TOKENS);
        }
    }
}

/// A peer's latest usage report for one deployment: the number of reservations, and when the report arrived.
#[derive(Clone, Copy, Default)]
struct RowCopy {
    loads: u32,
    since_ms: u32,
}

struct Fleet {
    clock: Virtual,
    net: SimulatedNet,
    /// The size of the largest datagram so far, in bytes.
    largest: usize,
    pods: Vec<Pod>,
    by_id: HashMap<ReplicaId, usize>,
    by_limit: HashMap<u64, usize>,
    /// The latest usage report that each pod has from each peer, indexed by observing pod, observed pod and account.
    known: Vec<RowCopy>,
    stale: Ages,
    measuring: bool,
    /// The CPU time used by the benchmark's own code.
    own_cpu: Duration,
}

async fn measure((pods, accounts, seconds): (usize, usize, u64)) -> Results {
    let mut fleet = Fleet::start(pods, accounts).await;
    fleet.settle().await;
    let probes: Arc<Mutex<(Vec<u64>, usize)>> = Arc::default();
    let probing = fleet.pods.iter().enumerate().map(|(number, pod)| {
        // Stagger the tasks that exhaust each pod's quota, so that some pods always have quota to transfer.
        let first = PROBE_EVERY * (number as u32 * 41 % 500) / 500;
        tokio::spawn(probe(pod.limiter.clone(), first, Arc::clone(&probes)))
    });
    let probing: Vec<_> = probing.collect();
    fleet.begin();
    let (cpu_before, own_before, before) = (cpu(), fleet.own_cpu, fleet.stats());
    fleet.run(seconds * 1_000).await;
    let spent = (cpu() - cpu_before).saturating_sub(fleet.own_cpu - own_before);
    let after = fleet.stats();
    probing.iter().for_each(tokio::task::JoinHandle::abort);
    fleet.end();
    let sent: Vec<_> = before.iter().zip(&after).map(|(before, after)| Sent::between(before, after)).collect();
    let per_pod = 1.0 / (seconds as f64 * pods as f64);
    let sum = |of: fn(&Sent) -> u64| sent.iter().map(of).sum::<u64>() as f64 * per_pod;
    let (mut rights, refused) = std::mem::take(&mut *probes.lock().expect("the lock is not poisoned"));
    rights.sort_unstable();
    Results {
        direct: sum(|sent| sent.bytes - sent.chitchat),
        chitchat: sum(|sent| sent.chitchat),
        busiest: sent.iter().map(|sent| sent.bytes.max(sent.received)).max().unwrap_or(0) as f64 / seconds as f64,
        frames: sum(|sent| sent.frames),
        largest: fleet.largest,
        cpu: spent.as_secs_f64() * per_pod,
        stale: fleet.stale,
        rights,
        rejected: refused,
    }
}

/// One pod's traffic during the measurement.
struct Sent {
    bytes: u64,
    chitchat: u64,
    frames: u64,
    received: u64,
}

impl Sent {
    fn between(before: &ClusterStats, after: &ClusterStats) -> Self {
        Self {
            bytes: after.bytes_sent - before.bytes_sent,
            chitchat: after.chitchat_bytes_sent - before.chitchat_bytes_sent,
            frames: after.frames_sent - before.frames_sent,
            received: after.bytes_received - before.bytes_received,
        }
    }
}

impl Fleet {
    async fn start(count: usize, accounts: usize) -> Self {
        let clock = Virtual(Instant::now());
        let names: Vec<String> = (0..accounts).map(|number| format!("account-{number}")).collect();
        let mut fleet = Self {
            clock,
            by_id: HashMap::new(),
            by_limit: names.iter().enumerate().map(|(index, name)| (LimitId::of(name).bits(), index)).collect(),
            known: vec![RowCopy::default(); count.min(OBSERVERS) * count * accounts],
            stale: Ages::new(),
            measuring: false,
            own_cpu: Duration::ZERO,
            pods: Vec::new(),
            net: SimulatedNet::new(clock, 5),
            largest: 0,
        };
        for number in 0..count {
            // Spread the starts over one interval, so that no two pods tick at the same instant.
            let due = START_MS + number as u64 * INTERVAL_MS / count as u64;
            fleet.run(due.saturating_sub(clock.now_ms())).await;
            let pod = Pod::join(number, count, &names, &fleet.net, clock).await;
            fleet.by_id.insert(pod.cluster.me(), number);
            fleet.pods.push(pod);
        }
        fleet
    }

    /// Waits for the pods to join, starts the load, and runs until the fleet reaches a steady state.
    async fn settle(&mut self) {
        while !self.pods.iter().all(|pod| pod.limiter.status().has_share) {
            self.run(INTERVAL_MS).await;
            assert!(self.clock.now_ms() < START_MS + 25_000, "the fleet did not join in time");
        }
        let now_ms = self.clock.now_ms();
        eprintln!("fleet: joined after {} ms", now_ms - START_MS);
        self.pods.iter_mut().for_each(|pod| pod.loaded_ms = now_ms);
        while self.known.iter().enumerate().any(|(index, known)| known.loads == 0 && !self.is_own(index)) {
            self.run(INTERVAL_MS).await;
            assert!(self.clock.now_ms() < START_MS + 45_000, "some rows did not arrive in time");
        }
        self.run(1_000).await;
    }

    fn begin(&mut self) {
        self.measuring = true;
        let since_ms = (self.clock.now_ms() - START_MS) as u32;
        self.known.iter_mut().for_each(|known| known.since_ms = since_ms);
    }

    fn end(&mut self) {
        assert!(self.clock.now_ms() < START_MS + 58_900, "the measurement ran past the end of the window");
        for index in 0..self.known.len() {
            if !self.is_own(index) {
                self.age(index);
            }
        }
    }

    fn stats(&self) -> Vec<ClusterStats> {
        self.pods.iter().map(|pod| pod.cluster.stats()).collect()
    }

    /// Advances virtual time, delivering datagrams and making reservations when they are due.
    async fn run(&mut self, ms: u64) {
        for _ in 0..ms {
            tokio::time::sleep(Duration::from_millis(1)).await;
            let begun = cpu();
            let now_ms = self.clock.now_ms();
            self.deliver(now_ms);
            for pod in &mut self.pods {
                if (now_ms + 1) % INTERVAL_MS == pod.phase {
                    pod.reserve(now_ms);
                }
            }
            self.own_cpu += cpu() - begun;
        }
    }

    fn deliver(&mut self, now_ms: u64) {
        for (pod, mut datagram) in self.net.deliver() {
            self.largest = self.largest.max(datagram.len());
            if pod >= self.pods.len().min(OBSERVERS) {
                continue;
            }
            let received = self.pods[pod].inbox.receive(&mut datagram, self.clock.now());
            let Ok(Content::Messages(messages)) = received.map(|received| received.content) else { continue };
            for message in messages {
                if let Message::Row(row) = message {
                    self.observe(pod, &row, now_ms);
                }
            }
        }
    }

    /// Records a peer's usage report (a row) that a pod has just received.
    fn observe(&mut self, pod: usize, row: &Row, now_ms: u64) {
        let Some(account) = self.by_limit.get(&row.key.limit.bits()) else { return };
        let Some(about) = self.by_id.get(&row.replica).filter(|about| **about != pod) else { return };
        let index = (pod * self.pods.len() + about) * self.by_limit.len() + account;
        let loads = (row.reserved / TOKENS) as u32;
        if loads > self.known[index].loads {
            if self.measuring {
                self.age(index);
            }
            self.known[index] = RowCopy { loads, since_ms: (now_ms - START_MS) as u32 };
        }
    }

    /// Adds the ages that the usage report `known[index]` has had since it arrived to the staleness histogram.
    fn age(&mut self, index: usize) {
        let known = self.known[index];
        let about = &self.pods[index / self.by_limit.len() % self.pods.len()];
        let as_of = about.loaded_ms + u64::from(known.loads.max(1) - 1) * INTERVAL_MS;
        let learnt = START_MS + u64::from(known.since_ms);
        self.stale.add(learnt.saturating_sub(as_of), self.clock.now_ms().saturating_sub(as_of));
    }

    fn is_own(&self, index: usize) -> bool {
        let pair = index / self.by_limit.len();
        pair / self.pods.len() == pair % self.pods.len()
    }
}

/// Repeatedly spends all of a pod's quota, makes one more request, and records how long it waits for a transfer.
async fn probe(limiter: Limiter, first: Duration, probes: Arc<Mutex<(Vec<u64>, usize)>>) {
    let handle = limiter.handle(PROBE).expect("configured");
    tokio::time::sleep(first).await;
    loop {
        let emptied: Vec<Permit<'_>> =
            (0..27).rev().filter_map(|bit| handle.try_acquire(Claim::tokens(1 << bit)).ok()).collect();
        let since = Instant::now();
        let asked = handle.acquire(Claim::tokens(1_000)).await;
        let waited = since.elapsed().as_millis() as u64;
        drop(emptied);
        {
            let mut probes = probes.lock().expect("the lock is not poisoned");
            match asked {
                Ok(permit) => {
                    permit.refund();
                    probes.0.push(waited);
                }
                Err(_) => probes.1 += 1,
            }
        }
        tokio::time::sleep_until(since + PROBE_EVERY).await;
    }
}

/// Returns the CPU time that this thread has used.
fn cpu() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
}
