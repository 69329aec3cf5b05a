//! The HTTP response for a request that no deployment admits.

use super::{Candidate, Rejection, Selector, retry};
use crate::layer::admission::deployment::Deployment;
use crate::layer::price::blocked::Owner;
use crate::layer::refusal::{self, Family, Refusal};
use crate::layer::response::settlement::Outcome;
use crate::layer::shortfall::Scope;
use crate::{Claim, Denied, Unit};

impl<'a, C, L, I> Selector<'a, C, L, I>
where
    C: Candidate,
    L: Iterator<Item: IntoIterator<IntoIter = I>>,
    I: ExactSizeIterator<Item = &'a C>,
{
    /// Returns [`Selector::rejection`] as a response to a request for `model`, and counts it.
    pub fn refusal(&mut self, model: &str, family: Family) -> Option<Refusal> {
        let (candidate, rejection) = self.rejection()?;
        let deployment = candidate.deployment();
        let metrics = self.reserver.metrics;
        let id = deployment.handle.deployment();
        let is_callers_budget =
            matches!(&rejection, Rejection::Budget(blocked) if matches!(blocked.owner(), Some(Owner::Caller(_))));
        // A stopping pod delays the retry of a queued request until about when it would have been served.
        let at_turn = |after| retry::turn_after_stop(deployment, &self.reserver).map_or(after, |turn| turn.max(after));

        let mut refusal = match rejection {
            // `Selector::rejection` never returns a cooldown.
            Rejection::Cooldown => return None,
            Rejection::Caller(rejection) => {
                let (rejected, claim) = rejection.finish(metrics);
                let mut refusal = refusal::denied_caller(&rejected, model, claim, family);
                refusal::set_wait(&mut refusal.headers, self.waited());
                return Some(refusal);
            }
            Rejection::Denied(_, claim, denied) => {
                let mut refusal = refusal::denied_in_flight(&denied, model, id, claim, deployment.meter.refundable());
                if let Some(note) = deployment.counting_note(&denied) {
                    refusal.append(note);
                }
                refusal
            }
            Rejection::Budget(blocked) => {
                match blocked.owner() {
                    Some(Owner::Caller(labels)) => metrics.refused_to(&labels.each, &labels.who),
                    Some(_) => metrics.refused(id, "budget"),
                    // A rejection without an owner is for a missing price.
                    _ => metrics.refused(id, "not_priced"),
                }
                blocked.refusal(model)
            }
            Rejection::NoSlot(_, denied) => refusal::no_slot(&denied, model, id, at_turn(denied.retry_after())),
            Rejection::Paused(left) => {
                metrics.refused(id, "upstream_paused");
                refusal::upstream_backoff(model, id, at_turn(left)).recorded(Outcome::Unavailable)
            }
            Rejection::Unreachable(left) => {
                metrics.refused(id, "upstream_unreachable");
                refusal::upstream_unreachable(model, id, left).recorded(Outcome::Unavailable)
            }
        };

        refusal::set_standings(&mut refusal.headers, &deployment.handle.standings(), family);
        // A rejection by the caller's own budget does not concern the deployment, so it names none.
        if !is_callers_budget {
            refusal::set_deployment(&mut refusal.headers, id);
        }
        refusal::set_wait(&mut refusal.headers, self.waited());
        Some(refusal)
    }
}

impl Deployment {
    /// Returns the message of this deployment's 429, for a host that sets `retry-after` from `denied` itself.
    pub fn rejection_message(&self, denied: &Denied, model: &str, claim: Claim) -> String {
        let scope = Scope::Deployment { refundable: self.meter.refundable().amount(denied.by().unit()) };
        let id = self.handle.deployment();

        let mut message = refusal::rate_limit_message(denied, model, scope, id, claim, denied.retry_after());
        message.extend(self.counting_note(denied).into_iter().flat_map(|note| [" ", note]));
        message
    }

    /// Returns a sentence that explains a requested amount which is far above the likely usage.
    fn counting_note(&self, denied: &Denied) -> Option<&'static str> {
        let counts_maximum = denied.by().unit() == Unit::Tokens && self.meter.counts().keeps_unused_output();
        counts_maximum.then_some("All of max_tokens counts against this limit, even if the response is shorter.")
    }
}
