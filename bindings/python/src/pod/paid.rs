//! A LiteLLM request's reservation in its caller's limits, which is made before its deployment is known.

use std::sync::Arc;
use std::time::Duration;

use quotum::layer::admission::callers::{CallerAdmission, Payers};
use quotum::layer::admission::deployment::Deployment;
use quotum::layer::admission::metrics::Metrics;
use quotum::layer::admission::selector::{Rejection, Selector};
use quotum::layer::admission::wait_time::MaxWaits;
use quotum::layer::parts::{self, CallerEstimates, Charge, Demand, Meter};
use quotum::layer::refusal::caller_message;
use quotum::layer::{Reserve, Tokenizer};
use quotum::pod::terms::Terms;
use quotum::{CallerDenied, Limiter, Mode, Unit};
use serde_json::json;

use super::book::{Book, WORKER_EXITED, unlimited};
use super::context::{Candidate, Payment, refusal};
use super::message::{Counts, End, Payer, Refusal, Reply, Request, Target, Template};
use crate::quota::{Limit, Quota};

impl Book {
    /// Reserves against the per-caller limits of all `payers`, or none. The estimate is based on the deployments in
    /// `request.levels`, any of which may serve the request.
    pub(crate) async fn reserve_for_callers(&self, request: Request, payers: Vec<Payer>, worker: u64) -> Reply {
        self.recent.record(&payers);
        let limiter = self.limiter();
        if let Some(refusal) = self.callers_blocked() {
            return Reply::Refused(refusal);
        }

        let counts = payers.first().map_or(Counts::Total, |payer| payer.counts);
        let declared_output = payers.first().and_then(|payer| payer.output);
        // If the limit counts only input or only output tokens, do not reserve the other kind. The LiteLLM callback
        // also omits it when it settles.
        let mut call = request.call();
        let mut prompts = request.prompts;
        match counts {
            Counts::Input => call.cap = Some(0),
            Counts::Output if !prompts.are_only_counted() => {
                prompts = parts::Prompts::default();
                call.prompt = prompts.by(Tokenizer::Bytes);
            }
            Counts::Output | Counts::Total => {}
        }

        let found = payers.iter().map(|payer| payer.find(&limiter, &self.estimates)).collect::<Result<Vec<_>, _>>();
        let payers = match found {
            Ok(observed) if limiter.is_dry_run() => Payers { observed, ..Payers::default() },
            Ok(enforced) => Payers { enforced, ..Payers::default() },
            Err(why) => return Reply::Wrong(why),
        };

        let meters = self.meters(&request);
        let demand = Demand::new((&call, &prompts), meters.iter().map(|(meter, _)| &**meter));
        let demand = declared_output.map_or(demand, |output| demand.with_declared_output(output));
        let is_strict = meters.iter().any(|(_, is_strict)| *is_strict);

        // A probe that fails is repeated as a request, which must count once. In a dry run, none fails.
        let is_repeatable = request.is_probe && !limiter.is_dry_run();
        let metrics: &dyn Metrics = if is_repeatable { &() } else { &*self.metrics };
        let mut callers = CallerAdmission::of(&payers, demand, Vec::new(), metrics);
        let refuse = |rejection: Rejection<'_>| self.refuse_callers(&payers, rejection, &request);
        // A request that was queued before resumes through a selector, which needs a deployment. The stand-in has no
        // limits, so only the caller's limits decide.
        let refused = match self.stand_in_after_queue(&request) {
            Some(stand_in) => resume(&request, &callers, stand_in, refuse).await,
            None => {
                let max = || MaxWaits::of(self.waiting_at(&request).iter().map(Arc::as_ref));
                callers.reserve(max).await.err().map(Rejection::Caller).map(refuse)
            }
        };

        let paid = callers.take_reservations();
        drop(callers);
        if let Some(reply) = refused {
            return reply;
        }

        // Attached afterwards, because a reserved bound would otherwise pass for a stopped stream's likely prompt.
        let mut charge = Charge::of_callers(Vec::new(), self.observer.clone(), (&call, &prompts));
        charge.attach_callers(paid);
        let payment = Arc::new(Payment { payers, demand, is_strict });
        match self.insert_charge(charge, None, Some(payment), worker) {
            Some(id) => Reply::Paid { id },
            None => Reply::Wrong(WORKER_EXITED.to_owned()),
        }
    }

    /// Returns the meter of each deployment that may serve a request, and whether it has `reserve: bound`. Invalid
    /// settings of an undeclared one are ignored.
    fn meters(&self, request: &Request) -> Vec<(Arc<Meter>, bool)> {
        let meter = |candidate: Candidate<'_>| {
            let Some((model, terms)) = request.undeclared.get(candidate.id) else {
                return (Arc::clone(&candidate.deployment.meter), self.reserves_bound(candidate.id));
            };
            let terms = Terms::read(terms).unwrap_or_default().with_preset(self.limiter().preset().unwrap_or_default());
            // Workers run only the tokenizers of declared deployments.
            let metering = terms.metering(Tokenizer::Bytes);
            let meter = Meter::new(metering, Mode::Strict, Vec::new()).counting(terms.counting([model.as_str()]).0);
            (Arc::new(meter.at_provider(terms.profile()).of_model(model)), metering.reserve == Reserve::Bound)
        };
        self.candidates(request).into_iter().flatten().map(meter).collect()
    }

    /// Returns the deployments whose waits apply to a request. Invalid waits of an undeclared one are ignored.
    fn waiting_at(&self, request: &Request) -> Vec<Arc<Deployment>> {
        if !request.waits {
            return Vec::new();
        }

        let undeclared = |id| unlimited(request.undeclared_waits.get(id)?.clone()).ok().map(Arc::new);
        let candidates = self.candidates(request).into_iter().flatten();
        candidates.map(|candidate| undeclared(candidate.id).unwrap_or(candidate.deployment)).collect()
    }

    /// Returns a deployment without limits that has the longest waits of a request, if that has been queued before.
    fn stand_in_after_queue(&self, request: &Request) -> Option<Arc<Deployment>> {
        if request.waited.is_zero() {
            return None;
        }

        let deployments = self.waiting_at(request);
        let wait = deployments.iter().map(|deployment| deployment.handle.policy().wait).max()?;
        let mut stand_in = unlimited(json!({ "wait": format!("{}ms", wait.as_millis()) })).ok()?;
        stand_in.burst_wait = deployments.iter().map(|deployment| deployment.burst_wait).max()?;
        Some(Arc::new(stand_in))
    }

    /// Reserves at the first deployment that admits the request. Its caller's reservation is empty while it is queued.
    pub(crate) async fn reserve(&self, request: Request, worker: u64) -> Reply {
        let Some(id) = request.paid else {
            return self.select(&request, None, worker, |rejection| refusal(&request, rejection)).await;
        };
        let Some((payment, reservations)) = self.with_payment(id, Charge::take_callers) else { return unpaid() };

        // The selector holds the caller's reservations while it chooses, so that it can release them in the queue.
        let callers = CallerAdmission::of(&payment.payers, payment.demand, reservations, &*self.metrics);
        let reply = self.select(&request, Some(&callers), worker, |rejection| match rejection {
            Some((_, rejection @ Rejection::Caller(_))) => self.refuse_callers(&payment.payers, rejection, &request),
            other => refusal(&request, other),
        });
        let reply = reply.await;

        // The caller's reservation may have ended during the wait. A grant without it is undone.
        let is_open = self.with_payment(id, |charge| charge.attach_callers(callers.take_reservations())).is_some();
        match reply {
            Reply::Granted { id, slot, .. } if !is_open => {
                self.settle(id, End::Refund);
                if let Some(slot) = slot {
                    self.slot_table().release(slot);
                }
                unpaid()
            }
            reply => reply,
        }
    }

    /// Returns whether an observed limit of a request's caller would have rejected it.
    pub(super) fn is_waived(&self, request: &Request) -> bool {
        let is_waived = |id: &u64| self.with_payment(*id, |charge| charge.is_waived());
        self.limiter().is_dry_run() && request.payments.iter().filter_map(is_waived).any(|(_, is_waived)| is_waived)
    }

    /// Refunds what a request that would have been rejected holds in its caller's observed limits.
    pub(super) fn waive(&self, request: &Request) {
        for id in &request.payments {
            self.with_payment(*id, Charge::waive);
        }
    }

    /// Counts a rejection by a caller's limit, and returns the reply. A probe gets an empty list and is not counted.
    fn refuse_callers(&self, payers: &Payers, rejection: Rejection<'_>, request: &Request) -> Reply {
        let Rejection::Caller(mut rejection) = rejection else { return refusal(request, None) };
        if request.is_probe {
            return Reply::Room(Vec::new());
        }

        // A retry is useless until one of the request's deployments has room too.
        let call = request.call();
        let candidates = self.candidates(request);
        let delays =
            candidates.iter().flatten().map(|candidate| candidate.deployment.full_for(&call, &request.prompts));
        rejection.not_before(delays.min().unwrap_or_default());

        let (rejected, claim) = rejection.finish(&*self.observer);
        payers.count_rejection(&*self.observer);

        let mut message = caller_message(&rejected, request.shown_model(), claim);
        if let Some(name) = rejected_caller(payers, &rejected.denied) {
            message = format!("{message} Caller: {name}.");
        }
        Reply::Refused(Refusal { message, ..Refusal::of_caller(&rejected.denied) })
    }
}

/// Returns the name of the caller whose limit has rejected a request. A request with several tags can have several
/// callers with the same limit, which the rejection does not tell apart.
fn rejected_caller(payers: &Payers, denied: &CallerDenied) -> Option<String> {
    let of_kind = payers.enforced.iter().filter(|payer| payer.shown.each == denied.template);
    let (mut found, others): (Vec<_>, Vec<_>) =
        of_kind.partition(|payer| payer.caller.quotas().any(|quota| quota == denied.denied.by()));
    if found.is_empty() {
        found = others;
    }

    let names: Vec<&str> = found.iter().map(|payer| &*payer.shown.who).collect();
    (!names.is_empty()).then(|| names.join(" or "))
}

/// Reserves for a request that has been queued before, and returns the reply if that fails. Unlike a new request, it
/// keeps its deadline and its place, and a long queue does not reject it.
async fn resume(
    request: &Request,
    callers: &CallerAdmission<'_>,
    stand_in: Arc<Deployment>,
    refuse: impl FnOnce(Rejection<'_>) -> Reply,
) -> Option<Reply> {
    let levels = [vec![Candidate { id: "", deployment: stand_in }]];
    let call = request.call();
    let selector = Selector::new(levels.iter(), request.for_selector(&call), None).with_callers(callers);
    let mut selector = selector.after_burst(request.waited).after(Duration::ZERO, true);

    if selector.next().await.is_some() || selector.wait().await.is_some() {
        return None;
    }
    Some(selector.rejection().map_or_else(|| refusal(request, None), |(_, rejection)| refuse(rejection)))
}

/// Makes a worker reserve in its caller's limits again. That reservation has expired, or an earlier owner made it.
fn unpaid() -> Reply {
    let refusal = Refusal::blocked("the caller's reservation is unknown", Duration::ZERO);
    Reply::Refused(Refusal { reason: "unpaid".to_owned(), ..refusal })
}

impl Payer {
    /// Looks this caller up in the limiter.
    ///
    /// # Errors
    /// If one of its limits is invalid.
    pub(super) fn find(&self, limiter: &Limiter, estimates: &Arc<CallerEstimates>) -> Result<parts::Payer, String> {
        let callers = limiter.callers(&self.each, self.quotas()?).map_err(|error| self.error_message(error))?;
        let shown = parts::CallerLabels { each: self.each.as_str().into(), who: self.shown.as_str().into() };
        Ok(parts::Payer { caller: callers.caller(&self.values), estimates: Arc::clone(estimates), shown })
    }

    pub(super) fn target(self) -> Result<Target, String> {
        let quotas = self.quotas()?.into_iter().map(|quota| Quota::from(Limit::Count(quota))).collect();
        Ok(Target::Caller(
            Template { each: self.each, quotas, max_parallel_requests: None, at_most: None },
            self.values,
        ))
    }

    fn quotas(&self) -> Result<Vec<quotum::Quota>, String> {
        let window = Duration::from_secs(self.seconds.unwrap_or(60));
        let written = [(Unit::Tokens, self.tpm), (Unit::Requests, self.rpm)].into_iter();
        let quotas = written.filter_map(|(unit, amount)| Some(quotum::Quota::new(unit, amount?, window)));
        quotas.collect::<Result<_, _>>().map_err(|error| self.error_message(error))
    }

    fn error_message(&self, why: impl std::fmt::Display) -> String {
        format!("the limits of each {}: {why}", self.each)
    }
}
