//! Charges for usage that had no reservation. They are made even if the limit is spent.

use quotum::layer::Usage;
use quotum::{Claim, Unit};

use super::book::Book;
use super::message::Unreserved;

impl Book {
    /// Charges a deployment one request and its tokens, and callers only the tokens.
    pub(super) fn charge(&self, unreserved: &Unreserved) {
        let [prompt, cached, completion, total] = unreserved.tokens;
        if let Some(deployment) = unreserved.deployment.as_ref().and_then(|id| self.deployment(id))
            // An empty claim is always admitted, unless the pod is leaving.
            && let Ok(permit) = deployment.handle.probe(Claim::tokens(0).with(Unit::Requests, 0))
        {
            permit.settle_claim(deployment.meter.charge_for(Usage { prompt, cached, completion, total }));
        }

        let claim = Claim::prompt_and_output(prompt, completion).with(Unit::Tokens, total).with(Unit::Requests, 0);
        for payer in unreserved.payers.iter().flat_map(|payer| payer.find(&self.limiter(), &self.estimates)) {
            payer.caller.charge(claim);
            self.observer.used_by(&payer.shown.each, &payer.shown.who, claim);
        }
    }
}
