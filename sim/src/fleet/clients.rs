//! Simulated clients. They send requests, wait, hang up, retry, and settle, refund or drop their permits.
//!
//! Invariant: the oracle, the simulator's independent count of usage, records every permit that a client gets, and
//! afterwards how that permit ends.

use std::task::Poll;

use quotum::{Claim, Denied, Permit};

use super::queue::Event;
use super::replica::{Flight, Waiting};
use super::world::World;
use crate::Micros;
use crate::canary::Canary;
use crate::classes::class_of;
use crate::oracle::quota_of;
use crate::workload::{End, Request, choose};

impl World {
    /// Sends an arriving request and schedules the next arrival.
    pub(super) fn arrive(&mut self, request: Request) {
        let load = if self.in_calm() { self.plan.calm_load } else { 1.0 };
        let loads = self.plan.http.iter().flat_map(|http| &http.loads);
        let load = loads.rev().find(|it| it.from <= self.at).map_or(load, |it| it.factor);
        let next = self.arrivals.next(load);
        if next.at < self.quiet_from() {
            self.queue.push(next.at, Event::Arrival(Box::new(next)));
        }

        self.offer(request);
    }

    /// Sends a request to one of the serving replicas, chosen by the workload's distribution.
    pub(super) fn offer(&mut self, request: Request) {
        let serves = |number: &usize| {
            let replica = &self.replicas[*number];
            let gets_requests = replica.serves() || self.still_gets_requests(*number);
            let is_ready = self.kubernetes.as_ref().is_none_or(|cluster| cluster.is_ready(*number));
            gets_requests && is_ready && replica.process.as_ref().is_some_and(|process| process.has_deployment)
        };
        let mut serving: Vec<usize> = (0..self.replicas.len()).filter(serves).collect();
        if self.plan.judges_recovery() {
            serving.retain(|replica| self.is_pod_ready(*replica));
        }
        if serving.is_empty() {
            return;
        }

        if self.weights.len() < serving.len() {
            self.weights = crate::workload::zipf_weights(serving.len() * 2);
        }
        let chosen = choose(self.plan.workload.shape, request.position, self.at, serving.len(), &self.weights);
        let replica = serving[chosen];

        self.oracle.figures.offered += 1;
        if self.is_steady() {
            self.replicas[replica].calm_offered += 1;
        }
        self.measure_offer(replica, &request);
        self.send_request(replica, request);
    }

    pub(super) fn send_request(&mut self, replica: usize, request: Request) {
        if self.plan.http.is_some() && self.pods.is_some() {
            return self.send_over_tcp(replica, &request);
        }

        self.set_clock(replica);
        self.next_permit += 1;
        let ticket = self.next_permit;
        let claim = self.claimed(replica, &request);
        let at = self.at;
        let Some(process) = &mut self.replicas[replica].process else { return };

        let handle = match &process.twin {
            Some(twin) if ticket.is_multiple_of(2) => {
                twin.handle(super::DEPLOYMENT).expect("the twin has the same deployment")
            }
            _ => process.handle.clone(),
        };
        let handle = class_of(&self.plan.classes, &request).and_then(|class| handle.class(class)).unwrap_or(handle);

        // Every third request comes from the same caller.
        let caller = if request.number.is_multiple_of(3) { 0 } else { request.number % 50 };
        let handle = handle.for_caller(caller.to_le_bytes(), claim).clone();

        let mut waiting = Waiting::new(&handle, claim, request, at, process.woken.waker(ticket));
        match waiting.poll() {
            Poll::Ready(result) => self.on_decision(replica, ticket, request, at, result),
            Poll::Pending => {
                process.queued.insert(ticket, waiting);
                self.reach("queued");
                if let Some(after) = request.leaves_after {
                    self.queue.push(at + after, Event::HangUp { replica, ticket });
                }
            }
        }

        self.flush(replica);
    }

    /// Returns the tokens to reserve for a request: its prompt and estimated output, unless a planted bug changes that.
    fn claimed(&mut self, replica: usize, request: &Request) -> Claim {
        let mut prompt = request.prompt;
        match self.options.canary {
            Some(Canary::ChargeOffByOne) => prompt = prompt.saturating_sub(1),
            Some(Canary::SilentRefusal) if request.number.is_multiple_of(50) => {
                let process = self.replicas[replica].process.as_ref();
                let standings = process.map(|process| process.handle.standings()).unwrap_or_default();
                if let Some(standing) = standings.iter().find(|standing| standing.spendable >= request.reserved()) {
                    // Planted bug: claim more than is left, so that a request that fits is rejected.
                    prompt = (standing.remaining() + 1).min(standing.quota.amount()).max(prompt);
                }
            }
            _ => {}
        }

        Claim::prompt_and_output(prompt, request.reserved_output)
    }

    /// Polls every queued request whose waker has fired, and handles its admission or rejection.
    pub(super) fn serve_woken(&mut self, replica: usize) {
        loop {
            let Some(process) = &mut self.replicas[replica].process else { return };
            let woken = process.woken.take();
            if woken.is_empty() {
                return;
            }

            for ticket in woken {
                self.poll_job(replica, ticket);

                let Some(process) = &mut self.replicas[replica].process else { return };
                let Some(mut waiting) = process.queued.remove(&ticket) else { continue };
                match waiting.poll() {
                    Poll::Ready(result) => {
                        if result.is_ok() {
                            self.reach("queued and admitted");
                        }
                        self.on_decision(replica, ticket, waiting.request, waiting.since, result);
                    }
                    Poll::Pending => {
                        process.queued.insert(ticket, waiting);
                    }
                }
            }
        }
    }

    /// Cancels a queued request because its client hangs up.
    pub(super) fn hang_up(&mut self, replica: usize, ticket: u64) {
        self.set_clock(replica);
        let Some(process) = &mut self.replicas[replica].process else { return };

        if process.queued.remove(&ticket).is_some() {
            self.trace.note(&[8, replica as u64, ticket]);
            self.reach("a caller left while queued");
            self.flush(replica);
        }
    }

    fn on_decision(
        &mut self,
        replica: usize,
        ticket: u64,
        request: Request,
        since: Micros,
        result: Result<Permit<'static>, Denied>,
    ) {
        self.trace.note(&[9, replica as u64, request.number, u64::from(result.is_ok())]);

        match result {
            _ if self.plan.buckets.is_some() => self.decide_in_bucket(replica, ticket, request, result),
            Ok(permit) if self.plan.days.is_some() => self.admit_in_day(replica, ticket, request, permit),
            Err(denied) if self.plan.days.is_some() => self.line(Some(replica), || format!("rejects: {denied}")),
            Ok(permit) => {
                if self.at > since {
                    self.waits.push(self.at - since);
                }
                self.on_admitted(replica, ticket, request, permit);
            }
            Err(denied) => {
                self.on_rejected(replica, request, since, &denied);
            }
        }
    }

    fn on_admitted(&mut self, replica: usize, ticket: u64, request: Request, mut permit: Permit<'static>) {
        let reserved_ms = permit.reserved_at().unix_ms();
        self.line(Some(replica), || format!("admits request {} for {}", request.number, request.reserved()));
        self.oracle.admitted(self.at, replica, ticket, &request, reserved_ms);
        if self.oracle.charged_windows(reserved_ms).len() > self.plan.quotas.len() {
            self.reach("boundary guard");
        }

        if request.end != End::Cancelled {
            permit.start();
        }

        let behind = self.plan.upstream_behind.as_micros() as u64;
        let arrived_ms = (self.true_ms() * 1_000 + request.transit - behind) / 1_000;
        let window = self.plan.quotas[0].window().ms().get();
        if self.plan.has_fixed_windows() && arrived_ms / window > reserved_ms / window {
            self.reach("upstream window crossed");
        }
        if self.plan.has_fixed_windows() && arrived_ms / window < reserved_ms / window {
            self.reach("upstream window before");
        }

        let Some(process) = &mut self.replicas[replica].process else { return };
        let ends = self.at + request.hold;
        process.flights.insert(ticket, Flight { permit, request, arrived_ms, ends });
        self.queue.push(ends, Event::End { replica, permit: ticket });
    }

    fn on_rejected(&mut self, replica: usize, request: Request, since: Micros, denied: &Denied) {
        let local = self.replicas[replica].local_ms(self.at, self.plan.phase);
        let asked_ms = self.replicas[replica].local_ms(since, self.plan.phase);
        let at = self.at;
        let decided_ms = asked_ms.max(local);
        let wrongful = self.oracle.rejected(&request, decided_ms);

        let verdict = if wrongful { "UNNECESSARILY" } else { "correctly" };
        self.line(Some(replica), || {
            let waited = (at - since) / 1_000;
            format!(
                "rejects {verdict}, after {waited} ms, request {} for {}: {denied}",
                request.number,
                request.reserved()
            )
        });

        self.measure_rejection(wrongful);
        if wrongful && self.is_steady() && self.oracle.fits_class(&request, decided_ms) {
            self.replicas[replica].calm_wrongful += 1;
        }

        self.reach("refused");
        if !self.plan.classes.is_empty() {
            self.reach("a class is short");
        }
        self.check_rejection(replica, &request, since, denied);

        if let Some(after) = denied.retry_after()
            && request.retries > 0
        {
            let retry = Request { retries: request.retries - 1, ..request };
            let at = self.at + after.as_micros() as Micros;
            if at < self.quiet_from() {
                self.queue.push(at, Event::Retry(Box::new(retry)));
            }
        }
    }

    /// Finishes an admitted request: settles, refunds or drops its permit.
    pub(super) fn end(&mut self, replica: usize, ticket: u64) {
        if self.at >= self.quiet_from() {
            return; // Nothing is settled at the end of a run, so that the replicas can converge.
        }

        let local = self.set_clock(replica);
        let Some(process) = &mut self.replicas[replica].process else { return };
        let Some(flight) = process.flights.remove(&ticket) else { return };
        self.trace.note(&[10, replica as u64, ticket]);

        let Flight { permit, request, arrived_ms, .. } = flight;
        let grid = self.plan.quotas[0].grid();
        if grid.window_at(permit.reserved_at()).end().unix_ms() <= local {
            self.reach("late settlement");
        }

        // Record the end in the simulator's own count first, because the refund can admit queued requests.
        if self.plan.days.is_some() {
            self.settle_in_day(replica, &request, &permit);
        } else if self.plan.buckets.is_some() {
            self.settle_in_bucket(ticket, &request);
        } else {
            self.end_permit(ticket, request.end, arrived_ms);
        }

        let end = request.end;
        self.line(Some(replica), || {
            format!("ends request {}: {end:?}, {} of {} used", request.number, request.actual(), request.reserved())
        });
        self.finish_permit(permit, &request);
        if request.end == End::Settled && request.output > request.reserved_output {
            self.note_debt(replica);
        }
        self.flush(replica);
    }

    fn finish_permit(&mut self, mut permit: Permit<'static>, request: &Request) {
        let canary = self.options.canary;
        match request.end {
            End::Cancelled if canary == Some(Canary::LeaksRefund) => {
                permit.start();
                drop(permit);
            }
            End::Cancelled if request.number.is_multiple_of(2) => drop(permit),
            End::Cancelled => permit.refund(),
            End::Unsettled => drop(permit),
            End::Settled => {
                let mut output = request.output;
                if canary == Some(Canary::DoubleSettle) && output < request.reserved_output {
                    output = output.saturating_sub(request.reserved_output - output);
                }
                if canary == Some(Canary::DebtForgotten) {
                    output = output.min(request.reserved_output);
                }
                permit.settle_claim(Claim::prompt_and_output(request.prompt, output));
            }
        }
    }

    fn note_debt(&mut self, replica: usize) {
        let Some(process) = &self.replicas[replica].process else { return };
        let has_debt = process.handle.standings().iter().any(|standing| standing.debt > 0);
        if has_debt && quota_of(&self.plan.quotas, quotum::Unit::Tokens).is_some() {
            self.reach("debt");
        }
    }
}

impl World {
    /// Returns the time at which clients stop sending, so that all updates reach every replica before the run ends.
    pub(super) fn quiet_from(&self) -> Micros {
        if let Some(http) = &self.plan.http {
            return http.quiet_from;
        }
        // Leave time for queued requests to be served.
        let waits = self.plan.wait.as_micros() as Micros + 1_000_000;
        if self.plan.recovers { self.plan.end - QUIET.max(waits) } else { self.plan.end }
    }
}

/// The period without requests or settlements at the end of a run, in which the last updates reach all replicas.
const QUIET: Micros = 1_500_000;
