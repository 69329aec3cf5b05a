//! Simulated traffic through the proxy's admission path and settlement, at pods with real limiters.

use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quotum::layer::admission::callers::CallerAdmission;
use quotum::layer::admission::choose::BURST_WAIT;
pub use quotum::layer::admission::choose::WAIT;
use quotum::layer::admission::deployment::{Deployment, Settings};
use quotum::layer::admission::selector::{self, Availability, Candidate, Rejection, Selector};
use quotum::layer::admission::wait_time::MaxWaits;
use quotum::layer::parts::{Charge, Demand, Profile, Prompts};
use quotum::layer::{Metering, Reserve, Tokenizer};
use quotum::ledger::{Directory, RosterSettings};
use quotum::{Claim, Quota};

use super::keys::Key;
use super::requests::{Request, Rng};
use super::responses::{Reply, Response};
use super::{Fleet, WakeCount, address, poll};

/// Start time of the minute in which bursts arrive, in milliseconds.
pub const MINUTE: u64 = 120_000;

pub const STEP_MS: u64 = 20;

pub type RequestGenerator = fn(&mut Rng) -> Request;

/// Returns a request's response time in milliseconds.
pub type Latency = fn(&Request) -> f64;

/// A request that is waiting for admission. It is polled again only after a wake-up.
pub struct PendingRequest {
    since: u64,
    request: Request,
    reply: Reply,
    decision: Pin<Box<dyn Future<Output = Result<Admitted, Option<Duration>>>>>,
    wakes: Arc<WakeCount>,
    polled_at: Option<u64>,
}

pub struct Admitted {
    pub charge: Charge,
    /// The reservation without slow start's surcharge.
    pub estimate: Claim,
}

/// A request that has been admitted or rejected. Times are in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Decision {
    pub request: Request,
    pub reply: Reply,
    pub arrived: u64,
    pub admitted: Option<u64>,
}

struct Backend(Deployment);

impl Candidate for Backend {
    fn deployment(&self) -> &Deployment {
        &self.0
    }

    fn availability(&self, _: &selector::Request<'_>, _: &str) -> Availability {
        let handle = &self.0.handle;
        handle.paused_until().map_or(Availability::Available, |until| Availability::Paused(until.since(handle.now())))
    }
}

/// A fleet of pods, with the simulated requests that are waiting or in flight at them.
pub struct Simulation {
    pub fleet: Fleet,
    /// This and the next two settings are read when the first request is sent.
    pub burst_wait: Duration,
    pub reserve: Reserve,
    pub profile: &'static Profile,
    tokenizer: Tokenizer,
    backends: Vec<Rc<Backend>>,
    pub latency: Latency,
    /// The class and the caller of the requests that are sent from now on.
    pub sender: (Option<&'static str>, Option<&'static [u8]>),
    /// The delay that each rejected request was told.
    pub retry_afters: Vec<Duration>,
    waiting: Vec<PendingRequest>,
    in_flight: Vec<Response>,
    pub decisions: Vec<Decision>,
    /// How long each admitted request waited, in milliseconds. The next field has the same for rejected requests.
    pub served: Vec<u64>,
    pub rejected: Vec<u64>,
    /// Total token usage of the admitted requests.
    pub used: u64,
    /// How many messages the pods have sent.
    pub messages: usize,
    /// The key that all requests use, if it has a limit.
    pub key: Option<Key>,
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
        Self {
            fleet,
            burst_wait: BURST_WAIT,
            reserve: Reserve::Auto,
            profile: Profile::none(),
            tokenizer,
            backends: Vec::new(),
            decisions: Vec::new(),
            latency,
            sender: (None, None),
            retry_afters: Vec::new(),
            waiting: Vec::new(),
            in_flight: Vec::new(),
            served: Vec::new(),
            rejected: Vec::new(),
            used: 0,
            messages: 0,
            key: None,
        }
    }

    fn backend(&self, pod: usize) -> Rc<Backend> {
        let Self { reserve, tokenizer, profile, burst_wait, .. } = *self;
        let metering = Metering { reserve, tokenizer, cached_input: profile.cached_input, ..Metering::default() };
        let settings =
            Settings { metering, counting: profile.counting, model: "", burst_wait, profile, inferred: None };
        Rc::new(Backend(Deployment::new(self.fleet.pods[pod].handle.clone(), settings, None)))
    }

    pub fn send(&mut self, pod: usize, request: Request) {
        self.send_for(pod, request, Reply::Whole);
    }

    pub fn send_for(&mut self, pod: usize, request: Request, reply: Reply) {
        let pending = self.begin(pod, request, reply);
        self.poll_request(pending);
    }

    /// Returns a request for a test that polls it and responds to it by itself.
    pub fn begin(&mut self, pod: usize, request: Request, reply: Reply) -> PendingRequest {
        if self.backends.is_empty() {
            self.backends = (0..self.fleet.pods.len()).map(|pod| self.backend(pod)).collect();
        }
        let (backend, (class, caller)) = (Rc::clone(&self.backends[pod]), self.sender);
        let payers = self.key.as_ref().map(|key| Rc::clone(&key.payers[pod])).unwrap_or_default();
        let decision = Box::pin(async move {
            let (call, counted, meter) = (&request.call(), request.prompt as u64 + 8, &backend.0.meter);
            let prompts = match meter.tokenizer_for(call) {
                Tokenizer::Bytes => Prompts::new(call),
                _ => Prompts::found([call.prompt, counted, counted]),
            }
            .reported_early(matches!(reply, Reply::Stream { .. } | Reply::ZeroPrompt | Reply::Disconnect));
            let prompts = &reply.structure(&request, prompts);
            let request =
                selector::Request { call, prompts, class, caller, sender: 0, account: 0, gateway_headers: None };
            let mut callers = CallerAdmission::of(&payers, Demand::new((call, prompts), [&**meter]), Vec::new(), &());
            callers
                .reserve(|| MaxWaits::of([&backend.0]))
                .await
                .map_err(|it| it.finish(&()).0.denied.denied.retry_after())?;
            let mut selector =
                Selector::new([[&*backend]].into_iter(), request, None).with_callers(&callers).sole_option(true);
            match (selector.next().await, selector.rejection()) {
                (Some(granted), _) => {
                    let estimate = meter.without_surcharge(granted.permit.claim(), (call, prompts));
                    let mut charge = Charge::new(granted.permit, Arc::clone(meter), Arc::new(()), (call, prompts));
                    callers.start_attempt(&mut charge);
                    Ok(Admitted { charge, estimate })
                }
                (_, Some((_, Rejection::Denied(.., denied)))) => Err(denied.retry_after()),
                (_, Some((_, Rejection::Paused(left)))) => Err(Some(left)),
                (_, Some((_, Rejection::Caller(it)))) => Err(it.finish(&()).0.denied.denied.retry_after()),
                _ => Err(None),
            }
        });
        PendingRequest { since: self.fleet.now_ms, request, reply, decision, wakes: Arc::default(), polled_at: None }
    }

    /// The error is the retry delay, if a retry can succeed.
    pub fn poll(&self, pending: &mut PendingRequest) -> Poll<Result<Admitted, Option<Duration>>> {
        let wakes = pending.wakes.count();
        if pending.polled_at.replace(wakes) == Some(wakes) {
            return Poll::Pending;
        }
        let _runtime = self.key.as_ref().map(|key| key.runtime.enter());
        poll(&mut pending.decision, &pending.wakes)
    }

    fn poll_request(&mut self, mut pending: PendingRequest) {
        let now = self.fleet.now_ms;
        let Poll::Ready(decision) = self.poll(&mut pending) else { return self.waiting.push(pending) };
        let charge = decision.map_err(|retry_after| self.retry_afters.extend(retry_after)).ok().map(|it| it.charge);
        let PendingRequest { since, request, reply, .. } = pending;
        self.decisions.push(Decision { request, reply, arrived: since, admitted: charge.is_some().then_some(now) });
        let Some(charge) = charge else { return self.rejected.push(now - since) };
        self.served.push(now - since);
        self.used += request.usage().total;
        self.in_flight.push(Response::new(charge, &request, reply, now, (self.latency)(&request) as u64));
    }

    pub fn step(&mut self) {
        self.fleet.settle();
        self.messages += self.fleet.sent.drain(..).count();
        self.fleet.pass(STEP_MS);
        self.key.iter().for_each(|key| key.pass(STEP_MS));
        let now = self.fleet.now_ms;
        self.in_flight.retain_mut(|response| response.read(now));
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
        if now.is_multiple_of(500) {
            self.gossip_learned_limits();
        }
        self.fleet.settle();
        std::mem::take(&mut self.waiting).into_iter().for_each(|pending| self.poll_request(pending));
    }

    fn gossip_learned_limits(&self) {
        let learned = self.fleet.pods.iter().flat_map(|pod| pod.limiter.learned());
        for (limit, unit, learned, _) in learned.filter(|(.., is_own)| *is_own) {
            self.fleet.pods.iter().for_each(|pod| pod.limiter.receive_learned(limit, unit, learned));
        }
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
