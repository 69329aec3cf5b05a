//! A request, the deployments that may serve it, and their decisions.

use std::time::Duration;

use http::HeaderMap;

use super::deployment::Deployment;
use crate::layer::dialect::{Bulk, Call};
use crate::layer::estimate::prompt_bound::Prompts;
use crate::layer::price::blocked::Blocked;
use crate::layer::price::spend::{BudgetPayer, Spend};
use crate::layer::response::caller_rejection::CallerRejection;
use crate::{Claim, Denied, Handle, Permit, Slot, SlotDenied, Slots};

/// The parts of a request that admission needs.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    pub call: &'a Call,
    pub prompts: &'a Prompts,
    /// The caller's class, if it has one.
    pub class: Option<&'a str>,
    /// The caller's identity within its class.
    pub caller: Option<&'a [u8]>,
    /// The identity to which candidates attribute this request's upstream failures, if they track health per sender.
    pub sender: u64,
    /// The provider account whose credential the request brings, for candidates that pass it on.
    pub account: u64,
    /// The request's headers, if its sender is a gateway that may name a class in them.
    pub gateway_headers: Option<&'a HeaderMap>,
}

/// The parts of a request that budgets need.
#[derive(Clone, Copy, Debug)]
pub struct Bill<'a> {
    /// The accounts of the caller's budgets.
    pub payers: &'a [BudgetPayer],
    /// The model name that selected the candidates: the requested one, or a fallback.
    pub model: &'a str,
    /// The endpoint, relative to the API's base URL.
    pub path: &'a str,
    /// The long values of the request's body.
    pub bulk: &'a Bulk,
}

/// Whether an upstream should get requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Availability {
    Available,
    /// The upstream has been returning errors. It is used only as a last resort.
    Cooldown,
    /// The upstream asked for a pause. Holds the remaining time.
    Paused(Duration),
    /// It cannot be reached, and is tried again after this time.
    Unreachable(Duration),
}

/// A deployment that may serve a request. The default methods suit implementations that do not track upstream health.
pub trait Candidate {
    fn deployment(&self) -> &Deployment;

    /// Returns whether the upstream has the API of a dialect's path.
    fn serves(&self, _path: &str) -> bool {
        true
    }

    /// Returns the request's class at this deployment.
    fn class<'r>(&self, request: &Request<'r>) -> Option<&'r str> {
        request.class
    }

    /// Returns the accounts of the deployment's own budgets.
    fn budgets(&self) -> &[BudgetPayer] {
        &[]
    }

    /// Prices a request. Returns `None` if no budget is charged for it.
    ///
    /// # Errors
    /// If a budget applies and the request has no price.
    fn quote(&self, _request: &Request<'_>, _bill: Bill<'_>) -> Result<Option<Box<Spend>>, Box<Blocked>> {
        Ok(None)
    }

    /// Returns the upstream's availability for the `model` that selected it. Called before reserving.
    fn availability(&self, _request: &Request<'_>, _model: &str) -> Availability {
        Availability::Available
    }

    /// Returns whether the upstream has been silent for so long that a fallback is better than its cooldown.
    fn is_hung(&self) -> bool {
        false
    }

    /// Checks availability again after reserving, and may claim a circuit breaker's single probe. `has_waited` is true
    /// if the request has been queued, so that the result of [`Candidate::availability`] may be stale.
    fn enter(&self, _request: &Request<'_>, _model: &str, _has_waited: bool) -> Availability {
        Availability::Available
    }
}

/// A reservation, and the deployment that it is for.
#[derive(Debug)]
#[non_exhaustive]
pub struct Granted<'a, C> {
    pub candidate: &'a C,
    /// The handle of the request's class.
    pub handle: &'a Handle,
    pub permit: Permit<'static>,
    /// The reservations in budgets, if any applies.
    pub spend: Option<Box<Spend>>,
    /// The deployment's slot, if it limits requests in flight. Keep it until the upstream request has ended.
    pub slot: Option<Slot>,
}

/// Why a deployment does not admit a request.
#[derive(Debug)]
#[non_exhaustive]
pub enum Rejection<'a> {
    /// The deployment's limits have no capacity for this claim in this handle's class.
    Denied(&'a Handle, Claim, Denied),
    /// See [`Availability::Paused`].
    Paused(Duration),
    /// See [`Availability::Unreachable`].
    Unreachable(Duration),
    /// A budget of the deployment or the caller does not admit the request.
    Budget(Box<Blocked>),
    /// The deployment has its maximum number of requests in flight.
    NoSlot(Slots, SlotDenied),
    /// A caller's limit on tokens or requests does not admit the request.
    Caller(Box<CallerRejection<'a>>),
    /// See [`Availability::Cooldown`]. It is never the final rejection.
    Cooldown,
}

impl Rejection<'_> {
    /// Returns when the obstacle is expected to end, which is [`Duration::MAX`] if it never does.
    pub(super) fn ends_in(&self) -> Duration {
        match self {
            Self::Denied(_, _, denied) => denied.retry_after().unwrap_or(Duration::MAX),
            Self::Paused(left) | Self::Unreachable(left) => *left,
            Self::Budget(blocked) => blocked.retry_after().unwrap_or(Duration::MAX),
            Self::NoSlot(_, denied) => denied.retry_after(),
            Self::Caller(rejection) => rejection.denied().retry_after().unwrap_or(Duration::MAX),
            Self::Cooldown => Duration::ZERO,
        }
    }

    /// Returns whether requests in flight hold what the request needs of a budget or a caller's limit.
    pub(super) fn awaits_refunds(&self) -> bool {
        match self {
            Self::Budget(blocked) => blocked.awaits_refunds(),
            Self::Caller(rejection) => rejection.awaits_refunds(),
            _ => false,
        }
    }

    /// Returns whether a budget is spent, or needs a price that is missing.
    pub fn is_out_of_budget(&self) -> bool {
        matches!(self, Self::Budget(blocked) if blocked.retry_after().is_none())
    }
}
