//! The host's choices for one request, and what it learns about the result.

use std::fmt;
use std::sync::Arc;

use http::StatusCode;

use super::deployment::Deployment;
use crate::layer::admission::callers::Payers;
use crate::layer::estimate::callers::CallerEstimates;
use crate::layer::price::blocked::Owner;
use crate::layer::price::spend::BudgetPayer;
use crate::layer::refusal::Refusal;
use crate::layer::response::payer::{CallerLabels, Payer};
use crate::{Budgets, Caller, CallerSlots, Callers, Usd};

/// Maximum bytes of a label value that are kept for the status page and the metrics.
const MAX_SHOWN: usize = 256;

/// The deployments, the class and the per-caller limits of one request. See
/// [`LimitLayer::route`](crate::layer::LimitLayer::route).
///
/// Operators see label values on the status page, so identify callers by names and not by their secrets. The values of
/// a limit named `team` also become the `team` label of metrics.
#[derive(Default)]
#[must_use]
pub struct Route {
    pub(super) deployments: Vec<Deployment>,
    pub(super) class: Option<String>,
    pub(super) rejection: Option<Refusal>,
    pub(super) on_usage: Option<OnUsage>,
    /// The callers of all kinds of limit, in the order in which they were added.
    pub(super) labels: Vec<CallerLabels>,
    callers: Vec<(Caller, CallerLabels)>,
    payers: Payers,
}

pub(super) type OnUsage = Box<dyn FnOnce(RequestUsage) + Send>;

/// What an admitted request used. Unless `is_reported`, these are the amounts that were assumed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RequestUsage {
    /// The id of the deployment that admitted it.
    pub deployment: String,
    /// Whether a successful response reported its final usage.
    pub is_reported: bool,
    /// Tokens of the prompt, including cached ones.
    pub input_tokens: u64,
    /// Prompt tokens that were read from the provider's cache.
    pub cached_input_tokens: u64,
    /// Tokens of the output, including reasoning.
    pub output_tokens: u64,
    /// Tokens charged to the deployment's limits, as its provider counts them.
    pub charged_tokens: u64,
    /// `None` if the request was not priced.
    pub cost: Option<Usd>,
}

/// A response extension that says that the request never reached the upstream, so that it is refunded in full.
///
/// Add it after a failure to connect, or to a response from your own cache. The layer's own rejections have it too.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct NotSent;

impl NotSent {
    /// Returns the extension.
    pub const fn new() -> Self {
        Self
    }
}

impl Route {
    /// Returns the route to the layer's own deployment, without per-caller limits.
    pub fn new() -> Self {
        Self::default()
    }

    /// Rejects the request with an error in the API's format, such as a 404 for an unknown model.
    pub fn reject(status: StatusCode, message: impl Into<String>) -> Self {
        Self { rejection: Some(Refusal::invalid(status, message, None, None)), ..Self::default() }
    }

    /// Uses this deployment instead of the layer's own. With several calls, the first one with capacity is used.
    pub fn deployment(mut self, deployment: &Deployment) -> Self {
        self.deployments.push(deployment.clone());
        self
    }

    /// Sets the request's [class](crate::Builder::classes). A deployment without this class uses its default class.
    /// Within a class, fairness applies to the first caller that was added.
    pub fn class(self, class: impl Into<String>) -> Self {
        Self { class: Some(class.into()), ..self }
    }

    /// Charges the request to the caller with these label values, in a limit on tokens or requests.
    pub fn caller<V: AsRef<[u8]>>(mut self, limit: &Callers, values: impl IntoIterator<Item = V>) -> Self {
        let (values, shown) = self.label(limit.name(), values);
        self.callers.push((limit.clone().with_fleet_figures().caller(values), shown));
        self
    }

    /// Charges the request's cost to the budgets of the caller with these label values.
    pub fn budget<V: AsRef<[u8]>>(mut self, budgets: &Budgets, values: impl IntoIterator<Item = V>) -> Self {
        let (values, shown) = self.label(budgets.0.name(), values);
        let account = budgets.caller(values);
        let is_observed = account.0.is_dry_run();
        self.payers.budgets.push(BudgetPayer { account, owner: Owner::Caller(shown), is_observed, estimates: None });
        self
    }

    /// Holds a slot of the caller with these label values until the response ends.
    pub fn slot<V: AsRef<[u8]>>(mut self, limit: &CallerSlots, values: impl IntoIterator<Item = V>) -> Self {
        let (values, shown) = self.label(limit.name(), values);
        self.payers.slots.push((limit.caller(values), shown));
        self
    }

    /// Calls `report` once when an admitted request is settled, however it ends. It must not block.
    pub fn on_usage(self, report: impl FnOnce(RequestUsage) + Send + 'static) -> Self {
        Self { on_usage: Some(Box::new(report)), ..self }
    }

    fn label<V: AsRef<[u8]>>(&mut self, each: &str, values: impl IntoIterator<Item = V>) -> (Vec<V>, CallerLabels) {
        let values: Vec<V> = values.into_iter().collect();
        let texts =
            values.iter().map(V::as_ref).map(|value| String::from_utf8_lossy(&value[..value.len().min(MAX_SHOWN)]));
        let shown = CallerLabels { each: each.into(), who: texts.collect::<Vec<_>>().join(" x ").into() };
        self.labels.push(shown.clone());
        (values, shown)
    }

    /// Takes the per-caller limits. `estimates` tracks which requests of this pod's callers reserve an estimate.
    pub(super) fn take_payers(&mut self, estimates: &Arc<CallerEstimates>) -> Payers {
        for payer in &mut self.payers.budgets {
            payer.estimates = Some(Arc::clone(estimates));
        }

        let payer = |(caller, shown)| Payer { caller, estimates: Arc::clone(estimates), shown };
        let (observed, enforced) = self.callers.drain(..).map(payer).partition(|payer| payer.caller.is_dry_run());
        Payers { enforced, observed, ..std::mem::take(&mut self.payers) }
    }
}

impl fmt::Debug for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let deployments: Vec<&str> = self.deployments.iter().map(Deployment::id).collect();
        f.debug_struct("Route").field("deployments", &deployments).field("class", &self.class).finish_non_exhaustive()
    }
}
