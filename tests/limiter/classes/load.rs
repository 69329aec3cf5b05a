//! Load generator in which callers of several classes request more than the fleet's limit.
//!
//! It models request sizes and response times, and leaves assertions to the tests. The same seed gives the same
//! requests.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quotum::ledger::{Directory, Message, RosterSettings};
use quotum::{Claim, Denied, Permit, Quota};

use crate::fleet::{Fleet, Packet, WakeCount, address, poll};

const MINUTE: u64 = 60_000;
pub(crate) const START: u64 = 1_000 * MINUTE;
pub(crate) const LIMIT: u64 = 600_000;
pub(crate) const PODS: usize = 5;

/// Interval at which waiting requests are polled, in milliseconds.
const STEP_MS: u64 = 10;

/// One-way message latency, in milliseconds.
const ONE_WAY_MS: u64 = 2;

/// The longest that a request waits for a quota transfer from other pods. A longer wait means that it was queued for
/// refunds or the next window.
const FETCH_MS: u64 = 260;

/// One request of a class, tracked until its response ends.
struct Request {
    class: &'static str,
    callers: u64,
    reserved: u64,
    used: u64,
    hold_ms: u64,
    since_ms: u64,
}

type PendingAcquire = Pin<Box<dyn Future<Output = Result<Permit<'static>, Denied>>>>;

/// The traffic that the callers of a class send.
#[derive(Clone, Copy)]
pub(crate) struct Demand {
    pub(crate) class: &'static str,
    /// Tokens per minute that the traffic would use if all of it were admitted, as a fraction of the limit.
    pub(crate) load: f64,
    /// Start of the traffic within each minute, in seconds. It lasts until the minute ends.
    pub(crate) from_s: u64,
    /// Whether all requests go to the first pod.
    pub(crate) at_one_pod: bool,
    /// Number of distinct callers.
    pub(crate) callers: u64,
}

impl Demand {
    pub(crate) const fn steady(class: &'static str, load: f64) -> Self {
        Self { class, load, from_s: 0, at_one_pod: false, callers: 50 }
    }
}

/// Outcomes of one class's requests in one window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClassStats {
    pub(crate) served: u64,
    pub(crate) used: u64,
    /// Tokens currently charged: reservations of in-flight requests plus the usage of finished ones.
    pub(crate) charged: i64,
    pub(crate) rejected: u64,
    /// Requests rejected before a quarter of the limit was charged.
    pub(crate) rejected_early: u64,
    /// Requests that waited longer than a quota transfer takes (`FETCH_MS`). The next field counts those that were then
    /// rejected.
    pub(crate) waited: u64,
    pub(crate) rejected_after_wait: u64,
}

/// A planted bug. It must make the results worse, which shows that the tests can detect it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PlantedBug {
    /// Drops the messages in which pods report per-class usage. Each pod then decides from its local usage alone
    /// whether a class's share is unused and can go to other classes.
    DropClassUpdates,
    /// A leaving pod transfers its quota without saying which class it is set aside for, so any class can spend it.
    HandoffWithoutShares,
}

impl PlantedBug {
    fn should_deliver(self, letter: &mut Packet) -> bool {
        let Some(Message::Shares(shares)) = &mut letter.message else { return true };
        if shares.share.is_some_and(|share| share > 0) {
            shares.share = None;
        }
        self == Self::HandoffWithoutShares
    }
}

/// A fleet under load. The same seed gives the same requests.
pub(crate) struct Load {
    pub(crate) fleet: Fleet,
    random: u64,
    pending: Vec<(Request, PendingAcquire)>,
    running: BTreeMap<(u64, u64), (Request, Permit<'static>)>,
    number: u64,
    /// The pods that have left.
    pub(crate) left: Vec<usize>,
    pub(crate) planted_bug: Option<PlantedBug>,
    pub(crate) got: BTreeMap<(u64, &'static str), ClassStats>,
    /// Tokens admitted and requested in the last minute for each traffic source, which is identified by its number of
    /// callers.
    pub(crate) by_caller_count: BTreeMap<u64, (u64, u64)>,
    wakes: Arc<WakeCount>,
}

impl Load {
    pub(crate) fn new(classes: &[(&'static str, u32)]) -> Self {
        Self::waiting(classes, Duration::from_millis(20))
    }

    /// Like `new`, but requests may wait for up to `wait`.
    pub(crate) fn waiting(classes: &[(&'static str, u32)], wait: Duration) -> Self {
        let mut fleet = fleet(classes, LIMIT);
        fleet.policy.wait = wait;
        Self::on(fleet, PODS)
    }

    /// Starts `pods` pods that share the fleet's limits.
    pub(crate) fn on(mut fleet: Fleet, pods: usize) -> Self {
        let list: Vec<_> = (0..pods).map(address).collect();
        for pod in 0..pods {
            let at = fleet.start(pod, Directory::Static, RosterSettings::default());
            fleet.list(at, &list);
        }
        Self::after_start(fleet)
    }

    /// Runs a fleet whose pods are already started until `START`, so that they join.
    pub(crate) fn after_start(mut fleet: Fleet) -> Self {
        fleet.run_until(START);
        let wakes = Arc::new(WakeCount::default());
        let (pending, running, got) = (Vec::new(), BTreeMap::new(), BTreeMap::new());
        Self {
            fleet,
            random: 7,
            pending,
            running,
            number: 0,
            left: Vec::new(),
            planted_bug: None,
            got,
            by_caller_count: BTreeMap::new(),
            wakes,
        }
    }

    pub(crate) fn limit(&self) -> u64 {
        self.fleet.quota.amount()
    }

    /// Returns a random number in `[0, 1)`.
    fn draw(&mut self) -> f64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 11) as f64 / (1_u64 << 53) as f64
    }

    pub(crate) fn run(&mut self, minutes: u64, demands: &[Demand]) {
        self.run_for(minutes * 60, demands);
    }

    pub(crate) fn run_for(&mut self, seconds: u64, demands: &[Demand]) {
        let until = self.fleet.now_ms + seconds * 1_000;
        while self.fleet.now_ms < until {
            if self.fleet.now_ms.is_multiple_of(MINUTE) {
                self.by_caller_count.clear();
            }
            let second = self.fleet.now_ms % MINUTE / 1_000;
            for demand in demands.iter().filter(|demand| demand.from_s <= second) {
                let mean = f64::from(MEAN_USED);
                let length_ms = (MINUTE - demand.from_s * 1_000) as f64;
                let mut requests = demand.load * self.limit() as f64 / mean * STEP_MS as f64 / length_ms;
                while requests > 0.0 {
                    if self.draw() < requests {
                        self.send_request(demand);
                    }
                    requests -= 1.0;
                }
            }
            self.step();
        }
    }

    /// Sends a request with a prompt of 100 to 1,100 tokens and `max_tokens` of 1,024, of which it uses 25% to 75%.
    fn send_request(&mut self, demand: &Demand) {
        let prompt = 100 + (self.draw() * 1_000.0) as u64;
        let output = 256 + (self.draw() * 512.0) as u64;
        let serving: Vec<usize> = (0..self.fleet.pods.len()).filter(|pod| !self.left.contains(pod)).collect();
        let pod = if demand.at_one_pod { 0 } else { serving[(self.draw() * serving.len() as f64) as usize] };
        let hold_ms = 1_000 + (self.draw() * 9_000.0) as u64;
        let all = &self.fleet.pods[pod].handle;
        let handle = all.class(demand.class).unwrap_or_else(|| all.clone());
        let reserved = prompt + 1_024;
        let claim = Claim::tokens(reserved);
        // Include the number of callers in the caller's name, so that different traffic sources do not share callers.
        let caller = (demand.callers, (self.draw() * demand.callers as f64) as u64);
        let name = [caller.0.to_le_bytes(), caller.1.to_le_bytes()].concat();
        let handle = handle.for_caller(name, claim).clone();
        let pending = Box::pin(async move { handle.acquire(claim).wait_for_refunds().await.map(Permit::into_owned) });
        self.pending.push((
            Request {
                class: demand.class,
                callers: demand.callers,
                reserved,
                used: prompt + output,
                hold_ms,
                since_ms: self.fleet.now_ms,
            },
            pending,
        ));
        self.poll_pending();
    }

    /// Polls all waiting requests.
    fn poll_pending(&mut self) {
        let mut waiting = Vec::new();
        for (request, mut pending) in std::mem::take(&mut self.pending) {
            let got = self.got.entry((self.fleet.now_ms / MINUTE, request.class)).or_default();
            let has_waited = u64::from(self.fleet.now_ms - request.since_ms > FETCH_MS);
            let polled = poll(&mut pending, &self.wakes);
            if let Poll::Ready(result) = &polled {
                let (got, requested) = self.by_caller_count.entry(request.callers).or_default();
                *got += if result.is_ok() { request.used } else { 0 };
                *requested += request.used;
            }
            match polled {
                Poll::Pending => waiting.push((request, pending)),
                Poll::Ready(Err(_)) => {
                    got.rejected += 1;
                    got.waited += has_waited;
                    got.rejected_after_wait += has_waited;
                    got.rejected_early += u64::from(got.charged < (LIMIT / 4) as i64 - LARGEST);
                }
                Poll::Ready(Ok(mut permit)) => {
                    permit.start();
                    got.served += 1;
                    got.waited += has_waited;
                    got.used += request.used;
                    got.charged += request.reserved as i64;
                    self.number += 1;
                    self.running.insert((self.fleet.now_ms + request.hold_ms, self.number), (request, permit));
                }
            }
        }
        self.pending = waiting;
    }

    /// Advances time by one step, delivering messages and settling finished responses.
    fn step(&mut self) {
        for _ in 0..STEP_MS / ONE_WAY_MS {
            let mut letters = self.fleet.collect();
            letters.retain_mut(|letter| self.planted_bug.is_none_or(|planted_bug| planted_bug.should_deliver(letter)));
            letters.iter().for_each(|letter| self.fleet.deliver(letter));
            self.fleet.sent.clear();
        }
        self.poll_pending();
        self.fleet.pass(STEP_MS);
        let later = self.running.split_off(&(self.fleet.now_ms, 0));
        for (request, permit) in std::mem::replace(&mut self.running, later).into_values() {
            let got = self.got.entry((permit.reserved_at().unix_ms() / MINUTE, request.class)).or_default();
            got.charged -= request.reserved as i64 - request.used as i64;
            permit.settle(request.used);
        }
        if self.fleet.now_ms.is_multiple_of(100) {
            self.fleet.tick_all();
        } else {
            let pods = self.fleet.pods.iter().filter(|pod| pod.alive);
            pods.for_each(|pod| pod.limiter.with_ledger(|ledger, now| ledger.handle_timeout(now)));
        }
    }

    /// Shuts a pod down gracefully. It transfers its quota to its peers and exits, while `demands` keep sending
    /// traffic.
    pub(crate) fn leave(&mut self, pod: usize, demands: &[Demand]) {
        self.left.push(pod);
        self.fleet.pods[pod].limiter.with_ledger(|ledger, now| ledger.leave(now));
        self.run_for(2, demands);
        self.fleet.kill(pod);
    }

    /// Returns a class's usage in the last full minute, as a fraction of the limit.
    pub(crate) fn part(&self, class: &'static str) -> f64 {
        self.got(class).used as f64 / self.limit() as f64
    }

    pub(crate) fn got(&self, class: &'static str) -> ClassStats {
        let minute = self.fleet.now_ms / MINUTE - 1;
        self.got.get(&(minute, class)).copied().unwrap_or_default()
    }
}

/// Returns a fleet with no pods yet, whose classes share `limit` tokens per minute.
pub(crate) fn fleet(classes: &[(&'static str, u32)], limit: u64) -> Fleet {
    let mut fleet = Fleet::new(Quota::tokens(limit).per_minute(), START - 5_000);
    fleet.policy.wait = Duration::from_millis(20);
    fleet.classes = classes.to_vec();
    fleet
}

/// Class `a` requests far more than the limit, and `b` slightly more than its half.
pub(crate) const BOTH: [Demand; 2] = [Demand::steady("a", 2.4), Demand::steady("b", 0.6)];

/// Largest reservation of any request.
const LARGEST: i64 = 1_100 + 1_024;

/// Mean token usage of a request.
const MEAN_USED: u32 = 600 + 512;

/// Returns a fleet at the start of a window. In the previous window, classes `a` and `b` each requested at least half
/// of the limit.
pub(crate) fn with_prior_demand(pods: usize, limit: u64) -> Load {
    let mut load = Load::on(fleet(&[("a", 1), ("b", 1)], limit), pods);
    for class in ["a", "b"] {
        for pod in 0..pods {
            take(&load, pod, class, limit / pods as u64 / 2);
        }
    }
    load.run(1, &[]);
    load
}

/// Takes `step` tokens at a time for a class at one pod, without waiting, until rejected. Returns the total.
pub(crate) fn take(load: &Load, pod: usize, class: &str, step: u64) -> u64 {
    let handle = load.fleet.pods[pod].handle.class(class).expect("configured");
    let mut taken = 0;
    while let Ok(mut permit) = handle.try_acquire(Claim::tokens(step)) {
        permit.start();
        taken += step;
    }
    taken
}
