//! Benchmark of per-caller limits in a fleet: utilization, waiting and message cost.
//!
//! `cargo bench -p quotum-bench --bench spread` runs 30 pods and 100,000 callers in virtual time, with a round trip of
//! 2 ms. `-- --quick` uses 10,000 callers. Prints a Markdown table, and exits with 1 if a target is missed.
//!
//! Requests come from random callers, and go either to a random pod or always to the same pod for each caller. Each
//! reserves a prompt of 500 to 1,500 tokens plus `max_tokens` of 2,000, and settles 1 to 5 s later with 100 to 900
//! output tokens. The baseline is a central store without delay that gets the same requests. The third minute is
//! measured.

mod network;

use std::collections::{BTreeMap, HashMap};
use std::process::ExitCode;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quotum::cluster::Cluster;
use quotum::cluster::inbox::{Content, Inbox};
use quotum::ledger::{CallerOp, CallerUpdate, Message};
use quotum::{Caller, Callers, Claim, Clock, Limiter, Quota, Unit};
use tokio::time::{Instant, sleep};

use self::network::{START_MS, SimulatedNet, Virtual};

const PODS: usize = 30;
const MINUTE_MS: u64 = 60_000;

/// The mean usage of a request.
const MEAN: Claim = Claim::tokens(1_500);

/// The minute that is measured, counted from the Unix epoch. The load starts in the minute after the pods start.
const MEASURED: u64 = START_MS / MINUTE_MS + 3;

/// One row of the table.
#[derive(Clone, Copy)]
struct Case {
    quota: Quota,
    /// The offered load, as a multiple of each caller's limit.
    load: f64,
    is_sticky: bool,
    callers: u64,
}

/// The counters for the measured minute.
#[derive(Default)]
struct Count {
    requests: u64,
    admitted: u64,
    waited: u64,
    queries: u64,
    /// The amount reserved and not refunded, by caller: in the fleet, and in the central store.
    fleet: HashMap<u64, u64>,
    store: HashMap<u64, u64>,
    /// The number of reservations that exceeded a caller's limit.
    over: u64,
}

#[derive(Clone, Copy)]
struct Request {
    caller: u64,
    reserved: Claim,
    used: Claim,
    takes_ms: u64,
}

struct Fleet {
    clock: Virtual,
    net: SimulatedNet,
    pods: Vec<(Callers, Cluster, Inbox)>,
    count: Arc<Mutex<Count>>,
    /// The central store's pending refunds, by due time.
    refunds: BTreeMap<u64, Vec<(u64, u64)>>,
    random: u64,
}

fn main() -> ExitCode {
    let callers = if std::env::args().any(|argument| argument == "--quick") { 10_000 } else { 100_000 };
    let requests = Case { quota: Quota::requests(10).per_minute(), load: 0.5, is_sticky: false, callers };
    let tokens = Case { quota: Quota::tokens(20_000).per_minute(), ..requests };
    let sticky = [requests, tokens].map(|case| Case { is_sticky: true, ..case });
    println!(
        "| limit per caller | callers | offered | pods per caller | over | used, % of a central store | waited, \
         % | queries per request | kB/s per pod | targets |"
    );
    println!("|---|---:|---:|---|---:|---:|---:|---:|---:|---|");
    let mut are_met = true;
    for case in [requests, tokens, Case { load: 3.0, callers: callers / 10, ..tokens }].into_iter().chain(sticky) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        are_met &= runtime.expect("a runtime without I/O can be built").block_on(measure(case));
    }
    if are_met { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Prints a row, and returns whether its targets are met.
async fn measure(case: Case) -> bool {
    let mut fleet = Fleet::start(case.quota).await;
    let idle = Case { load: 0.0, ..case };
    fleet.run(idle, (MEASURED - 2) * MINUTE_MS - 20_000).await;
    let gossip = fleet.run(idle, (MEASURED - 2) * MINUTE_MS).await;
    fleet.run(case, MEASURED * MINUTE_MS).await;
    let sent = fleet.run(case, (MEASURED + 1) * MINUTE_MS).await;
    fleet.run(idle, (MEASURED + 1) * MINUTE_MS + 6_000).await;
    let count = lock(&fleet.count);
    let used = 100.0 * count.fleet.values().sum::<u64>() as f64 / count.store.values().sum::<u64>() as f64;
    let waits = 100.0 * count.waited as f64 / count.admitted as f64;
    let questions = count.queries as f64 / count.requests as f64;
    let is_met = count.over == 0
        && used >= if case.quota.unit() == Unit::Requests { 99.5 } else { 99.0 }
        && if case.is_sticky { waits < 1.0 } else { questions <= 1.15 }
        && sent - gossip <= 150.0;
    println!(
        "| {} | {} | {} x | {} | {} | {used:.1} | {waits:.1} | {questions:.2} | {gossip:.0} + {:.0} | {} |",
        case.quota,
        case.callers,
        case.load,
        if case.is_sticky { "one" } else { "all" },
        count.over,
        sent - gossip,
        if is_met { "met" } else { "missed" },
    );
    is_met
}

impl Fleet {
    async fn start(quota: Quota) -> Self {
        let clock = Virtual(Instant::now());
        let net = SimulatedNet::new(clock, 1);
        let mut pods = Vec::new();
        for number in 0..PODS {
            let limiter =
                Limiter::builder().clock(clock).seed(number as u64 + 1).build().expect("the configuration is valid");
            let callers = limiter.callers("user", [quota]).expect("the limit is valid");
            let (cluster, inbox) = net.join(&limiter, number, PODS).await;
            pods.push((callers, cluster, inbox));
            // No two pods tick at the same instant.
            sleep(Duration::from_millis(3)).await;
        }
        Self { clock, net, pods, count: Arc::default(), refunds: BTreeMap::new(), random: 1 }
    }

    /// Offers a load until `until_ms`. Returns the mean traffic per pod, in kB/s.
    async fn run(&mut self, case: Case, until_ms: u64) -> f64 {
        let a_minute = case.load * (case.callers * case.quota.amount()) as f64 / MEAN.amount(case.quota.unit()) as f64;
        let length_ms = until_ms - self.clock.now_ms();
        let mut bytes = 0;
        let mut due = 0.0;
        while self.clock.now_ms() < until_ms {
            bytes += self.deliver();
            for (caller, unused) in self.refunds.remove(&self.clock.now_ms()).unwrap_or_default() {
                *lock(&self.count).store.entry(caller).or_default() -= unused;
            }
            due += a_minute / MINUTE_MS as f64;
            (0..due as u64).for_each(|_| self.request(case));
            due = due.fract();
            sleep(Duration::from_millis(1)).await;
        }
        bytes as f64 / (length_ms * PODS as u64) as f64
    }

    /// Delivers the datagrams that are due and counts the requests for a caller's quota in them. Returns their total
    /// size.
    fn deliver(&mut self) -> usize {
        let mut bytes = 0;
        for (pod, mut datagram) in self.net.deliver() {
            bytes += datagram.len();
            if self.clock.now_ms() / MINUTE_MS == MEASURED
                && let Ok(received) = self.pods[pod].2.receive(&mut datagram, self.clock.now())
                && let Content::Messages(messages) = received.content
            {
                let questions = messages.iter().filter(|message| {
                    matches!(
                        message,
                        Message::Totals(CallerUpdate { say: CallerOp::Ask { .. } | CallerOp::Recall, .. })
                    )
                });
                lock(&self.count).queries += questions.count() as u64;
            }
        }
        bytes
    }

    /// Sends a request to the fleet and to the central store.
    fn request(&mut self, case: Case) {
        let prompt = 500 + self.below(1_001);
        let request = Request {
            caller: self.below(case.callers),
            reserved: Claim::tokens(prompt + 2_000),
            used: Claim::tokens(prompt + 100 + self.below(801)),
            takes_ms: 1_000 + self.below(4_001),
        };
        let pod = if case.is_sticky { request.caller % PODS as u64 } else { self.below(PODS as u64) };
        let caller = self.pods[pod as usize].0.caller([request.caller.to_le_bytes()]);
        let is_measured = self.clock.now_ms() / MINUTE_MS == MEASURED;
        tokio::spawn(send_request(
            caller,
            request,
            case.quota,
            if is_measured { self.count.clone() } else { Arc::default() },
        ));
        if is_measured {
            let [reserved, used] = [request.reserved, request.used].map(|claim| claim.amount(case.quota.unit()));
            let mut count = lock(&self.count);
            count.requests += 1;
            let stored = count.store.entry(request.caller).or_default();
            if *stored + reserved <= case.quota.amount() {
                *stored += reserved;
                self.refunds
                    .entry(self.clock.now_ms() + request.takes_ms)
                    .or_default()
                    .push((request.caller, reserved - used));
            }
        }
    }

    /// Returns a random number below `bound`, from the high bits of Knuth's linear congruential generator.
    fn below(&mut self, bound: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        ((self.random >> 32) * bound) >> 32
    }
}

async fn send_request(caller: Caller, request: Request, quota: Quota, count: Arc<Mutex<Count>>) {
    let [reserved, used] = [request.reserved, request.used].map(|claim| claim.amount(quota.unit()));
    let begun = Instant::now();
    let Ok(permit) = caller.acquire(request.reserved).await else { return };
    {
        let count = &mut *lock(&count);
        count.admitted += 1;
        count.waited += u64::from(!begun.elapsed().is_zero());
        let all = count.fleet.entry(request.caller).or_default();
        *all += reserved;
        count.over += u64::from(*all > quota.amount());
    }
    sleep(Duration::from_millis(request.takes_ms)).await;
    *lock(&count).fleet.entry(request.caller).or_default() -= reserved - used;
    permit.settle_claim(request.used);
}

fn lock(count: &Mutex<Count>) -> MutexGuard<'_, Count> {
    count.lock().expect("the lock is not poisoned")
}
