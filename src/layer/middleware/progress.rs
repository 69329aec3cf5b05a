//! The progress of one request, reported to the host's callback and to the pod's metrics.
//!
//! Invariant: every request is counted once, when the last owner of its progress drops it.

use std::fmt;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use http::StatusCode;
use tokio::time::Instant;

use super::deployment::Deployment;
use super::route::{OnUsage, RequestUsage, Route};
use crate::layer::admission::metrics::{EndedRequest, Metrics};
use crate::layer::response::attempt::AttemptObserver;
use crate::layer::response::settlement::{Outcome, Settlement};
use crate::poison::IgnorePoison;

pub(super) struct Progress {
    metrics: Arc<dyn Metrics>,
    on_usage: Mutex<Option<OnUsage>>,
    team: Option<Arc<str>>,
    arrived: Instant,
    first_choice: Deployment,
    admitted_by: OnceLock<Deployment>,
    /// The response's status, and whether it says that the request was not sent.
    response: OnceLock<(StatusCode, bool)>,
    first_token: OnceLock<Duration>,
    settlement: OnceLock<Settlement>,
}

impl Progress {
    /// Starts tracking a request. `route` has at least one deployment.
    pub(super) fn begin(metrics: &Arc<dyn Metrics>, route: &mut Route) -> Arc<Self> {
        metrics.request_began();
        Arc::new(Self {
            metrics: Arc::clone(metrics),
            on_usage: Mutex::new(route.on_usage.take()),
            team: route.labels.iter().find(|caller| &*caller.each == "team").map(|team| Arc::clone(&team.who)),
            arrived: Instant::now(),
            first_choice: route.deployments[0].clone(),
            admitted_by: OnceLock::new(),
            response: OnceLock::new(),
            first_token: OnceLock::new(),
            settlement: OnceLock::new(),
        })
    }

    pub(super) fn admitted(&self, deployment: &Deployment) {
        self.admitted_by.get_or_init(|| deployment.clone());
    }

    pub(super) fn responded(&self, status: StatusCode, is_unsent: bool) {
        self.response.get_or_init(|| (status, is_unsent));
    }

    fn deployment(&self) -> &Deployment {
        self.admitted_by.get().unwrap_or(&self.first_choice)
    }
}

impl AttemptObserver for Progress {
    fn first_token(&self) {
        self.first_token.get_or_init(|| self.arrived.elapsed());
    }

    fn settled(&self, settlement: Settlement) {
        let Settlement { outcome, tokens, charged, cost, .. } = *self.settlement.get_or_init(|| settlement);
        let Some(report) = self.on_usage.lock().ignore_poison().take() else { return };
        report(RequestUsage {
            deployment: self.deployment().id().to_owned(),
            is_reported: outcome == Outcome::Reported,
            input_tokens: tokens.input,
            cached_input_tokens: tokens.cached_input,
            output_tokens: tokens.output,
            charged_tokens: charged,
            cost: cost.map(|cost| cost.total),
        });
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.metrics.request_ended(&EndedRequest {
            model: self.deployment().model_label(),
            deployment: self.deployment().id(),
            team: self.team.as_deref(),
            status: self.response.get().map(|(status, _)| status.as_u16()),
            settlement: self.settlement.get().copied(),
            is_unsent: self.response.get().is_some_and(|(_, is_unsent)| *is_unsent),
            first_token: self.first_token.get().copied(),
            duration: self.arrived.elapsed(),
        });
    }
}

impl fmt::Debug for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Progress").field("deployment", &self.deployment().id()).finish_non_exhaustive()
    }
}
