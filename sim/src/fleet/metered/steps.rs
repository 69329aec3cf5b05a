//! Arrivals, admissions and settlements of the metered clients.

use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use quotum::layer::parts::refusal::Refusal;
use quotum::layer::parts::{Charge, Counted, Prompts};
use quotum::layer::{Call, Usage};
use quotum::{Permit, Unit};

use super::{Attempt, Backend, Job, Served, Step};
use crate::Micros;
use crate::fleet::queue::Event;
use crate::fleet::world::World;
use crate::rng::Rng;
use crate::traffic::{Clients, MEASURED_WINDOWS, Tokens, Traffic};
use crate::workload::{End, Request, choose};

impl World {
    /// Schedules the first requests, for a time at which all pods run.
    pub(in crate::fleet) fn start_metered(&mut self, traffic: &Traffic) {
        let mut rng = Rng::stream(self.plan.seed, "first requests");
        let count = match traffic.clients {
            Clients::Workers { count } => count,
            Clients::Parallel { count } => return self.schedule_batch(count),
            _ => 1,
        };
        for _ in 0..count {
            self.schedule_metered(self.plan.start_spread + rng.below(traffic.response_time), Step::Arrive);
        }
    }

    /// Schedules requests for one moment, at which the limit has been idle for over a window.
    fn schedule_batch(&mut self, count: u64) {
        let (window, mut rng) = (self.plan.window(), Rng::stream(self.plan.seed ^ self.at, "batch"));
        let after = self.plan.start_spread + 2 * window + rng.below(window);
        (0..count).for_each(|_| self.schedule_metered(after + rng.below(20_000), Step::Arrive));
    }

    pub(super) fn schedule_metered(&mut self, after: Micros, step: Step) {
        self.queue.push(self.at + after, Event::Metered(Box::new(step)));
    }

    pub(in crate::fleet) fn run_metered_step(&mut self, step: Step) {
        let Some(traffic) = self.plan.traffic else { return };
        let traffic = &traffic;
        match step {
            Step::Arrive => {
                self.metered.jobs += 1;
                let number = self.metered.jobs;
                let mut rng = Rng::stream(crate::rng::mix(self.plan.seed) ^ number, "request");
                let retries = match traffic.clients {
                    Clients::Workers { .. } | Clients::Single | Clients::Parallel { .. } => u64::MAX,
                    Clients::Poisson { per_second, retries } => {
                        self.schedule_metered(rng.exponential(1e6 / per_second) as Micros, Step::Arrive);
                        retries
                    }
                };
                self.send_job(
                    traffic,
                    Job { number, tokens: traffic.draw(&mut rng), retries, rng, attempt: Attempt::First },
                );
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
        // The oracle's own attempt must not lengthen the client's backlog.
        let caller = matches!(job.attempt, Attempt::Early).then_some(&b"oracle"[..]);
        let admission = Box::pin(Rc::clone(backend).admit(parse(traffic, job.tokens), class, caller));
        self.line(Some(replica), || format!("gets request {} of class {class:?}: {:?}", job.number, job.tokens));
        self.oracle.figures.offered += 1;
        self.next_permit += 1;
        self.metered.waiting.insert(self.next_permit, (job, admission));
        self.poll_job(replica, self.next_permit);
        self.flush(replica);
    }

    /// Polls the request with this ticket, if it belongs to these clients, and handles its admission or rejection.
    pub(in crate::fleet) fn poll_job(&mut self, replica: usize, ticket: u64) {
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
        self.check_admitted_retry(job);
        self.metered.admitted += 1;
        self.metered.started.insert(replica, self.at);
        if let Clients::Parallel { count } = traffic.clients
            && self.metered.admitted.is_multiple_of(count)
        {
            self.schedule_batch(count);
        }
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
            Some(ms) if matches!(traffic.clients, Clients::Single) => {
                self.check_rejected_retry(replica, job, ms * 1_000)
            }
            Some(ms) if matches!(traffic.clients, Clients::Parallel { .. }) => {
                self.check_parallel_retry(traffic, replica, job, ms * 1_000)
            }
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
        self.end_permit(ticket, End::Settled, sent_ms);
        charge.told(Usage { prompt, cached: 0, completion: output, total: prompt + output }.into());
        charge.settle();
        self.metered.settled.insert(replica, self.at);
        self.flush(replica);
        self.continue_worker(traffic, 1_000);
    }

    fn continue_worker(&mut self, traffic: &Traffic, after: Micros) {
        if matches!(traffic.clients, Clients::Workers { .. } | Clients::Single) {
            self.schedule_metered(after, Step::Arrive);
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
