//! Simulated traffic against pods with real limiters and meters (token estimators), which are called the way the proxy
//! calls them.

use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quotum::Quota;
use quotum::layer::parts::{Charge, Meter, Prompts};
use quotum::layer::{Metering, Reserve, Tokenizer};
use quotum::ledger::{Directory, RosterSettings};

use super::requests::{Request, Rng};
use super::{Fleet, WakeCount, address, poll};

/// Start time of the minute in which bursts arrive, in milliseconds.
pub const MINUTE: u64 = 120_000;

pub const STEP_MS: u64 = 20;

/// The proxy's default time that a request may wait for quota. The next constant is the same during a burst.
pub const WAIT: Duration = Duration::from_secs(5);
const BURST_WAIT: Duration = Duration::from_secs(50);

pub type RequestGenerator = fn(&mut Rng) -> Request;

/// Returns a request's response time in milliseconds.
pub type Latency = fn(&Request) -> f64;

/// A request that is waiting for admission. It is polled again only after a wake-up.
struct PendingRequest {
    since: u64,
    request: Request,
    decision: Pin<Box<dyn Future<Output = Option<Charge>>>>,
    wakes: Arc<WakeCount>,
    polled_at: Option<u64>,
}

/// A fleet of pods, with the simulated requests that are waiting or in flight at them.
pub struct Simulation {
    pub fleet: Fleet,
    pub burst_wait: Duration,
    meters: Vec<Arc<Meter>>,
    pub latency: Latency,
    waiting: Vec<PendingRequest>,
    /// In-flight requests, with the time at which each response ends.
    in_flight: Vec<(u64, Request, Charge)>,
    /// How long each admitted request waited, in milliseconds. The next field has the same for rejected requests.
    pub served: Vec<u64>,
    pub rejected: Vec<u64>,
    /// Total token usage of the admitted requests.
    pub used: u64,
    /// How many messages the pods have sent.
    pub messages: usize,
}

impl Simulation {
    /// Starts pods that share `limit` tokens per minute, and advances to five seconds into a minute.
    pub fn new(pods: usize, limit: u64, tokenizer: Tokenizer, latency: Latency) -> Self {
        Self::with(pods, Quota::tokens(limit).per_minute(), tokenizer, latency, |_| {})
    }

    /// Like `new`, but takes any quota. `set` adjusts the fleet before the pods start.
    pub fn with(
        pods: usize,
        quota: Quota,
        tokenizer: Tokenizer,
        latency: Latency,
        set: impl FnOnce(&mut Fleet),
    ) -> Self {
        let mut fleet = Fleet::new(quota, MINUTE - 10_000);
        fleet.policy.wait = WAIT;
        set(&mut fleet);
        for slot in 0..pods {
            fleet.start(slot, Directory::Static, RosterSettings::default());
            fleet.list(slot, &(0..pods).map(address).collect::<Vec<_>>());
        }
        fleet.run_until(MINUTE + 5_000);
        let metering = Metering { tokenizer, ..Metering::default() };
        let meters = fleet.pods.iter().map(|pod| Arc::new(Meter::of(&pod.handle, metering))).collect();
        Self {
            fleet,
            burst_wait: BURST_WAIT,
            meters,
            latency,
            waiting: Vec::new(),
            in_flight: Vec::new(),
            served: Vec::new(),
            rejected: Vec::new(),
            used: 0,
            messages: 0,
        }
    }

    /// Replaces each pod's token estimator with a new one that counts prompts by bytes and has this `reserve` setting.
    pub fn set_reserve(&mut self, reserve: Reserve) {
        let metering = Metering { reserve, ..Metering::default() };
        self.meters = self.fleet.pods.iter().map(|pod| Arc::new(Meter::of(&pod.handle, metering))).collect();
    }

    pub fn send(&mut self, pod: usize, request: Request) {
        let (handle, meter) = (self.fleet.pods[pod].handle.clone(), Arc::clone(&self.meters[pod]));
        let burst_wait = self.burst_wait;
        let decision = Box::pin(async move {
            let (call, counted) = (request.call(), request.prompt as u64 + 8);
            let prompts = Prompts::found([call.prompt, counted, counted]);
            let outlook = || meter.outlook(&call, &prompts);
            let permit = handle.acquire(meter.claim(&call, &prompts)).wait_in_burst(burst_wait, &outlook).await.ok()?;
            Some(Charge::new(permit.into_owned(), Arc::clone(&meter), Arc::new(()), (&call, &prompts)))
        });
        self.poll_request(PendingRequest {
            since: self.fleet.now_ms,
            request,
            decision,
            wakes: Arc::default(),
            polled_at: None,
        });
    }

    fn poll_request(&mut self, mut pending: PendingRequest) {
        let (now, wakes) = (self.fleet.now_ms, pending.wakes.count());
        let is_woken = pending.polled_at.replace(wakes) != Some(wakes);
        match if is_woken { poll(&mut pending.decision, &pending.wakes) } else { Poll::Pending } {
            Poll::Pending => self.waiting.push(pending),
            Poll::Ready(None) => self.rejected.push(now - pending.since),
            Poll::Ready(Some(charge)) => {
                self.served.push(now - pending.since);
                self.used += pending.request.usage().total;
                self.in_flight.push((now + (self.latency)(&pending.request) as u64, pending.request, charge));
            }
        }
    }

    pub fn step(&mut self) {
        self.fleet.settle();
        self.messages += self.fleet.sent.drain(..).count();
        self.fleet.pass(STEP_MS);
        let now = self.fleet.now_ms;
        for (_, request, mut charge) in self.in_flight.extract_if(.., |(ends, ..)| *ends <= now) {
            charge.told(request.usage().into());
            charge.settle();
        }
        for pod in &self.fleet.pods {
            pod.limiter.with_ledger(|ledger, now| {
                if ledger.poll_timeout().is_some_and(|due| due <= now) {
                    ledger.handle_timeout(now);
                }
            });
        }
        if now.is_multiple_of(100) {
            self.fleet.tick_all();
        }
        self.fleet.settle();
        std::mem::take(&mut self.waiting).into_iter().for_each(|pending| self.poll_request(pending));
    }

    /// Sends requests that would use `tokens` in total, spread evenly over `ms` and randomly over the first `pods`
    /// pods.
    pub fn offer(&mut self, tokens: u64, ms: u64, pods: usize, generate: RequestGenerator) {
        let (mut rng, mut offered) = (Rng(self.fleet.now_ms), 0);
        for step in 1..=ms / STEP_MS {
            while offered < tokens * step * STEP_MS / ms {
                let request = generate(&mut rng);
                offered += request.usage().total;
                self.send(rng.between(0.0, pods as f64) as usize, request);
            }
            self.step();
        }
    }

    pub fn run_until(&mut self, ms: u64) {
        while self.fleet.now_ms < ms {
            self.step();
        }
    }

    pub fn decide_all(&mut self) {
        while !self.waiting.is_empty() {
            self.step();
        }
    }

    /// Offers twice the limit within half a second, and returns the fraction of the limit that was used.
    pub fn burst(&mut self, pods: usize, generate: RequestGenerator) -> f64 {
        let (limit, before) = (self.fleet.quota.amount(), self.used);
        self.offer(2 * limit, 500, pods, generate);
        self.decide_all();
        (self.used - before) as f64 / limit as f64
    }
}
