//! Rejections by budgets, and their error responses.
//!
//! Invariant: a client is told not to retry only if no refund and no recovery of a pod can make room for its request.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;

use crate::layer::precedence::Need;
use crate::layer::refusal::Refusal;
use crate::layer::response::payer::CallerLabels;
use crate::{BudgetDenied, BudgetReason, Denied, Usd};

/// Retry delay while requests in flight or other pods hold the rest of a budget.
const RETRY: Duration = Duration::from_secs(1);

/// Whose budget an account is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Owner {
    /// One caller's.
    Caller(CallerLabels),
    /// That of the deployments with one budget id.
    Deployment(Arc<str>),
}

/// Why budgets keep a request from a deployment.
#[derive(Debug)]
#[non_exhaustive]
pub enum Blocked {
    /// The model has no token prices.
    UnpricedModel,
    /// The cost of the endpoint's requests does not follow from their tokens.
    UnpricedEndpoint,
    /// A budget has too little left. The amount is what the request would reserve with `max_tokens: 1`.
    Denied(Owner, BudgetDenied, Usd, Box<Need>),
    /// The request's bound does not fit a budget and another of its requests has the turn, or its sender's
    /// older requests can use what is left.
    BehindOwn(Owner, BudgetDenied, Box<Need>),
    /// The request would have to wait, and the caller's queued requests are expected to use the rest of its budget.
    BehindQueued(Owner, BudgetDenied),
    /// The request lets the upstream run this model, which has no price. The name is empty if the upstream chooses.
    UnpricedOther(String),
    /// The owner's debt takes all of its sliding window or bucket for this long.
    InDebt(Owner, BudgetDenied, Duration),
}

impl Blocked {
    /// Returns the owner of the budget that has too little left.
    pub fn owner(&self) -> Option<&Owner> {
        if let Self::Denied(owner, ..)
        | Self::BehindOwn(owner, ..)
        | Self::BehindQueued(owner, _)
        | Self::InDebt(owner, ..) = self
        {
            Some(owner)
        } else {
            None
        }
    }

    /// Counts a final rejection for the silent peers that caused it, if any did.
    pub(in crate::layer) fn attribute(&self, handle: &crate::Handle) {
        if let Self::Denied(_, denied, ..) = self {
            handle.attribute_budget(denied);
        }
    }

    pub(in crate::layer) fn need(&self) -> Option<Need> {
        match self {
            Self::Denied(.., need) | Self::BehindOwn(.., need) if self.awaits_refunds() => Some(**need),
            _ => None,
        }
    }

    /// Returns whether the request may fit once the requests in flight have ended.
    pub(in crate::layer) fn awaits_refunds(&self) -> bool {
        match self {
            Self::Denied(_, denied, ..) => denied.reason() != BudgetReason::Unavailable && self.retry_after().is_some(),
            _ => matches!(self, Self::BehindOwn(..)),
        }
    }

    /// Returns when a retry may succeed, or `None` if the budget is spent or the request has no price.
    pub fn retry_after(&self) -> Option<Duration> {
        let denied = match self {
            Self::Denied(_, denied, ..) => denied,
            Self::BehindOwn(..) => return Some(RETRY),
            Self::BehindQueued(_, denied) => return denied.retry_after(),
            _ => return None,
        };

        let after = denied.retry_after()?;
        let resets_in = denied.standing().resets_in;
        if matches!(denied.inner.denied, Denied::Unreachable { .. }) {
            return Some(after.max(RETRY));
        }
        // A budget gives a retry time before the end of its window only if refunds can make room.
        (denied.reason() == BudgetReason::Unavailable || after < resets_in || resets_in <= RETRY).then_some(RETRY)
    }

    /// Returns the error response for a request to `model`.
    pub fn refusal(&self, model: &str) -> Refusal {
        let (owner, denied) = match self {
            Self::UnpricedModel => {
                return unpriced(&format!("the model `{model}` has no price for its tokens. Use another model, {ASK}"));
            }
            Self::UnpricedEndpoint => {
                return unpriced("the cost of this endpoint cannot be computed from tokens. Use another endpoint");
            }
            Self::UnpricedOther(other) => {
                let other = if other.is_empty() { "another model".into() } else { format!("the model `{other}`") };
                return unpriced(&format!(
                    "it lets the upstream run {other}, which has no price. Use only priced models, {ASK}"
                ));
            }
            Self::Denied(owner, denied, ..)
            | Self::BehindOwn(owner, denied, _)
            | Self::BehindQueued(owner, denied)
            | Self::InDebt(owner, denied, _) => (owner, denied),
        };

        let (label, key, name) = match owner {
            Owner::Caller(labels) => ("limit for each", "each", &labels.each),
            Owner::Deployment(id) => ("budget", "budget", id),
        };
        let retry_after = self.retry_after();
        let cause = self.cause(denied, retry_after.is_some());
        let problem = if retry_after.is_some() { "Rate limit reached" } else { "Budget exceeded" };
        // inspect-ai retries every 429 that lacks OpenAI's words.
        let marker = if retry_after.is_some() { "" } else { " You exceeded your current quota." };

        let budget = denied.standing().budget;
        let amount = budget.amount().dollars();
        let window = budget.window();
        let limit = format!("usd={amount};window={window:?};{key}={name}");
        Refusal::over_budget(format!("{problem} for {model} ({label} {name}): {cause}{marker}"), &limit, retry_after)
    }

    /// Returns the sentences of an error response that explain the rejection by a budget.
    fn cause(&self, denied: &BudgetDenied, may_retry: bool) -> String {
        let standing = denied.standing();
        let budget = standing.budget;
        match (self, denied.reason()) {
            (Self::InDebt(owner, _, time), _) => format!(
                "this {} has a debt, because its earlier requests cost more than expected. Repaying it takes the \
                 budget of {budget} for another {}s.",
                if matches!(owner, Owner::Caller(_)) { "caller" } else { "deployment" },
                time.as_secs() + 1
            ),
            (Self::BehindQueued(..), _) => format!(
                "this caller's queued requests are expected to use the rest of the budget of {budget}. Send fewer at \
                 once."
            ),
            (Self::BehindOwn(..), BudgetReason::Unavailable) => format!(
                "this caller's earlier requests need what is available of the budget of {budget}. Please try again in \
                 1s."
            ),
            (_, BudgetReason::Spent | BudgetReason::TooLarge) if may_retry => {
                format!("requests in flight have reserved the rest of the budget of {budget}. Please try again in 1s.")
            }
            (_, BudgetReason::Spent | BudgetReason::TooLarge) if standing.used < standing.limit => {
                let advice = match self {
                    Self::Denied(.., least, _) if *least > standing.remaining() => {
                        "and its input alone may cost more than is left. Send less text, smaller attachments or no \
                         search tool"
                    }
                    _ => "so a lower max_tokens may still fit",
                };
                format!("{}. A request reserves the most that it can cost, {advice}.", denied.explanation())
            }
            _ => format!("{}.", denied.explanation()),
        }
    }
}

const ASK: &str = "or ask the proxy's operator for a price";

fn unpriced(problem: &str) -> Refusal {
    let message = format!("A budget in dollars applies to this request, but {problem}.");
    Refusal::invalid(StatusCode::BAD_REQUEST, message, Some("model"), Some("model_not_priced"))
}
