//! A LiteLLM request's reservation in its caller's limits, which is made before its deployment is known.

use std::sync::Arc;
use std::time::Duration;

use quotum::layer::admission::callers::{CallerAdmission, Payers};
use quotum::layer::admission::selector::Rejection;
use quotum::layer::parts::{self, CallerEstimates, Charge, Demand, Rejected};
use quotum::{Limiter, Unit};

use super::book::{Book, WORKER_EXITED};
use super::context::{Payment, refusal};
use super::message::{Counts, End, Payer, Refusal, Reply, Request};

impl Book {
    /// Reserves against the per-caller limits of all `payers`, or none. The estimate is based on the deployments in
    /// `request.levels`, any of which may serve the request.
    pub(crate) async fn reserve_for_callers(&self, mut request: Request, payers: Vec<Payer>, worker: u64) -> Reply {
        let limiter = self.limiter();
        if let Some(refusal) = self.callers_blocked() {
            return Reply::Refused(refusal);
        }
        let counts = payers.first().map_or(Counts::Total, |payer| payer.counts);
        // If the limit counts only input or only output tokens, do not reserve the other kind. The LiteLLM callback
        // also omits it when it settles.
        match counts {
            Counts::Input => request.cap = Some(0),
            Counts::Output if !request.prompts.are_only_counted() => request.prompts = parts::Prompts::default(),
            Counts::Output | Counts::Total => {}
        }
        let found = payers.iter().map(|payer| payer.find(&limiter, &self.estimates)).collect::<Result<Vec<_>, _>>();
        let payers = match found {
            Ok(enforced) => Payers { enforced, ..Payers::default() },
            Err(why) => return Reply::Wrong(why),
        };
        let call = request.call();
        let candidates = self.candidates(&request);
        let meters = candidates.iter().flatten().map(|candidate| &*candidate.deployment.meter);
        let demand = Demand::new((&call, &request.prompts), meters);
        match parts::reserve(&payers.enforced, &demand, &*self.observer).await {
            Ok(paid) => {
                let charge = Charge::of_callers(paid, self.observer.clone(), (&call, &request.prompts));
                self.insert_charge(charge, None, Some(Arc::new(Payment { payers, demand })), worker)
                    .map_or_else(|| Reply::Wrong(WORKER_EXITED.to_owned()), |id| Reply::Paid { id })
            }
            Err((rejected, _)) => self.refuse_callers(&payers, &rejected),
        }
    }

    /// Reserves at the first deployment that admits the request. Its caller's reservation is empty while it is queued.
    pub(crate) async fn reserve(&self, request: Request, worker: u64) -> Reply {
        let Some(id) = request.paid else { return self.select(&request, None, worker, refusal).await };
        let Some((payment, reservations)) = self.with_payment(id, Charge::take_callers) else { return unpaid() };
        let callers = CallerAdmission::of(&payment.payers, payment.demand, reservations, &());
        let reply = self.select(&request, Some(&callers), worker, |rejection| match rejection {
            Some((_, Rejection::Caller(it))) => self.refuse_callers(&payment.payers, &it.finish(&*self.observer).0),
            other => refusal(other),
        });
        let reply = reply.await;
        let is_open = self.with_payment(id, |charge| charge.attach_callers(callers.take_reservations())).is_some();
        match reply {
            Reply::Granted { id, slot, .. } if !is_open => {
                self.settle(id, End::Refund);
                slot.inspect(|slot| self.slot_table().release(*slot));
                unpaid()
            }
            reply => reply,
        }
    }

    fn refuse_callers(&self, payers: &Payers, rejected: &Rejected) -> Reply {
        payers.count_rejection(&*self.observer);
        let mut refusal = Refusal::of_caller(&rejected.denied);
        refusal.message.extend(rejected.explanation.iter().flat_map(|explanation| [". ", *explanation]));
        Reply::Refused(refusal)
    }
}

/// Tells a worker to reserve in its caller's limits again. That reservation has expired, or an earlier owner made it.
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
        let wrong = |why: &dyn std::fmt::Display| format!("the limits of each {}: {why}", self.each);
        let written = [(Unit::Tokens, self.tpm), (Unit::Requests, self.rpm)].into_iter();
        let written = written.filter_map(|(unit, amount)| Some((unit, amount?)));
        let window = Duration::from_secs(self.seconds.unwrap_or(60));
        let quotas = written.map(|(unit, amount)| quotum::Quota::new(unit, amount, window));
        let quotas = quotas.collect::<Result<Vec<_>, _>>().map_err(|error| wrong(&error))?;
        let callers = limiter.callers(&self.each, quotas.iter().copied()).map_err(|error| wrong(&error))?;
        let shown = parts::CallerLabels { each: self.each.as_str().into(), who: self.shown.as_str().into() };
        Ok(parts::Payer {
            caller: callers.with_fleet_figures().caller(&self.values),
            estimates: Arc::clone(estimates),
            shown,
        })
    }
}
