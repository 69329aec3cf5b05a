//! Clients whose requests take the proxy's admission path: the token meter, the selector and the settlement.
//!
//! Invariant: the safety oracle records every reservation, and served traffic is counted as the provider counts it.

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use quotum::layer::admission::choose::BURST_WAIT;
use quotum::layer::admission::deployment::{Deployment, Settings};
use quotum::layer::admission::selector::{self, Candidate, Rejection, Selector};
use quotum::layer::parts::refusal::{self, Refusal};
use quotum::layer::parts::{Charge, Counted, Prompts};
use quotum::layer::{Call, Metering, Usage};
use quotum::{Handle, Permit, Unit};

use super::queue::Event;
use super::world::World;
use crate::Micros;
use crate::rng::Rng;
use crate::traffic::{Clients, MEASURED_WINDOWS, Tokens, Traffic};
use crate::workload::{End, Request, choose};

/// An action of the clients.
#[derive(Debug)]
pub(super) enum Step {
    /// A new request is sent.
    Arrive,
    Retry(Job),
    /// The response to the request with this ticket ends.
    End(u64),
}

/// One request, over all its attempts.
#[derive(Debug)]
pub(super) struct Job {
    number: u64,
    tokens: Tokens,
    retries: u64,
    /// Chooses the pod and the delay of each attempt.
    rng: Rng,
}

/// The tokens that the provider counted in the measured windows.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Served {
    pub(crate) total: u64,
    pub(crate) largest_request: u64,
}

type Admission = Pin<Box<dyn Future<Output = Result<Permit<'static>, Refusal>>>>;

/// The clients' state, and each pod's meter.
#[derive(Default)]
pub(super) struct MeteredClients {
    backends: BTreeMap<usize, Rc<Backend>>,
    waiting: BTreeMap<u64, (Job, Admission)>,
    /// The replica, the tokens and the charge of each request in flight.
    in_flight: BTreeMap<u64, (usize, Tokens, Charge)>,
    jobs: u64,
    pub(super) served: Served,
}

impl fmt::Debug for MeteredClients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MeteredClients").field("served", &self.served).finish_non_exhaustive()
    }
}

struct Backend(Deployment);

impl Candidate for Backend {
    fn deployment(&self) -> &Deployment {
        &self.0
    }
}

impl Backend {
    fn new(handle: &Handle, traffic: &Traffic) -> Self {
        let (profile, Traffic { reserve, tokenizer, .. }) = (traffic.profile(), *traffic);
        let settings = Settings {
            metering: Metering { reserve, tokenizer, cached_input: profile.cached_input, ..Metering::default() },
            counting: profile.counting,
            model: "",
            burst_wait: BURST_WAIT,
            profile,
        };
        Self(Deployment::new(handle.clone(), settings, None))
    }

    async fn admit(self: Rc<Self>, parsed: (Call, Prompts), class: Option<&str>) -> Result<Permit<'static>, Refusal> {
        let (call, prompts) = &parsed;
        let request = selector::Request { call, prompts, class, caller: None, sender: 0, gateway_headers: None };
        let mut selector = Selector::new([[&*self]].into_iter(), request, None).sole_option(true);
        match (selector.next().await, selector.rejection()) {
            (Some(granted), _) => Ok(granted.permit),
            (_, Some((_, Rejection::Denied(_, claim, denied)))) => Err(refusal::denied(&denied, "model", "sim", claim)),
            _ => unreachable!("only the deployment's limits can reject a request"),
        }
    }
}

/// Returns what the proxy reads from a request with four bytes of text per token.
fn parse(traffic: &Traffic, tokens: Tokens) -> (Call, Prompts) {
    let (bytes, counted) = (4 * tokens.prompt, tokens.prompt + tokens.prompt / 16);
    let (model, body) = Default::default();
    let call = Call { model, prompt: bytes, cap: traffic.max_tokens, choices: 1, body, hide_usage: false };
    (call, Prompts::found([bytes, counted, counted]))
}

impl World {
    /// Schedules the first requests, for a time at which all pods run.
    pub(super) fn start_metered(&mut self, traffic: &Traffic) {
        let mut rng = Rng::stream(self.plan.seed, "first requests");
        let count = if let Clients::Workers { count } = traffic.clients { count } else { 1 };
        for _ in 0..count {
            self.schedule_metered(self.plan.start_spread + rng.below(traffic.response_time), Step::Arrive);
        }
    }

    fn schedule_metered(&mut self, after: Micros, step: Step) {
        self.queue.push(self.at + after, Event::Metered(Box::new(step)));
    }

    pub(super) fn run_metered_step(&mut self, step: Step) {
        let Some(traffic) = self.plan.traffic else { return };
        let traffic = &traffic;
        match step {
            Step::Arrive => {
                self.metered.jobs += 1;
                let number = self.metered.jobs;
                let mut rng = Rng::stream(crate::rng::mix(self.plan.seed) ^ number, "request");
                let retries = match traffic.clients {
                    Clients::Workers { .. } => u64::MAX,
                    Clients::Poisson { per_second, retries } => {
                        self.schedule_metered(rng.exponential(1e6 / per_second) as Micros, Step::Arrive);
                        retries
                    }
                };
                self.send_job(traffic, Job { number, tokens: traffic.draw(&mut rng), retries, rng });
            }
            Step::Retry(job) => self.send_job(traffic, job),
            Step::End(ticket) => self.end_job(traffic, ticket),
        }
    }

    fn send_job(&mut self, traffic: &Traffic, mut job: Job) {
        let replica = choose(self.plan.workload.shape, job.rng.unit(), self.at, self.replicas.len(), &self.weights);
        self.set_clock(replica);
        let Some(process) = &self.replicas[replica].process else { return };
        let backend = self.metered.backends.entry(replica);
        let backend = backend.or_insert_with(|| Rc::new(Backend::new(&process.handle, traffic)));
        // Cycle through the classes, plus one request without a class.
        let class = self.plan.classes.get(job.number as usize % (self.plan.classes.len() + 1)).map(|(name, _)| *name);
        let admission = Box::pin(Rc::clone(backend).admit(parse(traffic, job.tokens), class));
        self.line(Some(replica), || format!("gets request {} of class {class:?}: {:?}", job.number, job.tokens));
        self.oracle.figures.offered += 1;
        self.next_permit += 1;
        self.metered.waiting.insert(self.next_permit, (job, admission));
        self.poll_job(replica, self.next_permit);
        self.flush(replica);
    }

    /// Polls the request with this ticket, if it belongs to these clients, and handles its admission or rejection.
    pub(super) fn poll_job(&mut self, replica: usize, ticket: u64) {
        let (Some(traffic), Some(process)) = (self.plan.traffic, &self.replicas[replica].process) else { return };
        let Some((job, mut admission)) = self.metered.waiting.remove(&ticket) else { return };
        match admission.as_mut().poll(&mut Context::from_waker(&Waker::from(process.woken.waker(ticket)))) {
            Poll::Pending => _ = self.metered.waiting.insert(ticket, (job, admission)),
            Poll::Ready(Ok(permit)) => self.start_job(&traffic, replica, ticket, &job, permit),
            Poll::Ready(Err(refusal)) => self.retry_job(&traffic, replica, job, &refusal),
        }
    }

    fn start_job(&mut self, traffic: &Traffic, replica: usize, ticket: u64, job: &Job, permit: Permit<'static>) {
        let (reserved, counted) = (permit.claim().amount(Unit::Tokens), traffic.counted(job.tokens));
        self.trace.note(&[9, replica as u64, job.number, reserved]);
        self.line(Some(replica), || format!("admits request {} for {reserved}, which counts {counted}", job.number));
        self.waits.push(permit.waited().as_micros() as Micros);
        let is_final = matches!(traffic.profile().counting.counted, Counted::Asked | Counted::Larger);
        let request = Request::of_tokens(reserved, if is_final { reserved } else { counted });
        self.oracle.admitted(self.at, replica, ticket, &request, permit.reserved_at().unix_ms());
        if self.at + MEASURED_WINDOWS * self.plan.window() >= self.plan.end {
            let served = &mut self.metered.served;
            *served = Served { total: served.total + counted, largest_request: served.largest_request.max(counted) };
        }
        let (call, prompts) = parse(traffic, job.tokens);
        let meter = Arc::clone(&self.metered.backends[&replica].0.meter);
        let mut charge = Charge::new(permit, meter, Arc::new(()), (&call, &prompts));
        charge.start();
        self.metered.in_flight.insert(ticket, (replica, job.tokens, charge));
        self.schedule_metered(traffic.duration(job.tokens), Step::End(ticket));
    }

    fn retry_job(&mut self, traffic: &Traffic, replica: usize, mut job: Job, refusal: &Refusal) {
        self.oracle.figures.rejected += 1;
        self.reach("refused");
        self.line(Some(replica), || format!("rejects request {}: {refusal:?}", job.number));
        let retry_after_ms = refusal.headers.get("retry-after-ms").and_then(|ms| ms.to_str().ok()?.parse::<u64>().ok());
        match retry_after_ms.filter(|_| job.retries > 0) {
            Some(ms) => {
                let own_delay = traffic.retry_delay.map(|delay| job.rng.between(delay * 3 / 4, delay));
                let delay = own_delay.unwrap_or(ms * 1_000) + job.rng.between(500, 5_000);
                self.schedule_metered(delay, Step::Retry(Job { retries: job.retries - 1, ..job }));
            }
            None => self.continue_worker(traffic, traffic.response_time),
        }
    }

    fn end_job(&mut self, traffic: &Traffic, ticket: u64) {
        let Some((replica, Tokens { prompt, output }, mut charge)) = self.metered.in_flight.remove(&ticket) else {
            return;
        };
        self.set_clock(replica);
        let sent_ms = self.true_ms() - traffic.duration(Tokens { prompt, output }) / 1_000;
        // The oracle comes first, because the refund can admit queued requests.
        self.oracle.ended(self.at, ticket, End::Settled, sent_ms);
        charge.told(Usage { prompt, cached: 0, completion: output, total: prompt + output }.into());
        charge.settle();
        self.flush(replica);
        self.continue_worker(traffic, 1_000);
    }

    fn continue_worker(&mut self, traffic: &Traffic, after: Micros) {
        if matches!(traffic.clients, Clients::Workers { .. }) {
            self.schedule_metered(after, Step::Arrive);
        }
    }
}
