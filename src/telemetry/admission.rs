//! The events of admission and of the middleware, recorded as metrics.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::dry_run::DryRun;
use super::requests::CLIENT_LEFT;
use super::upstreams::UpstreamOutcome;
use super::{DECISION_SAMPLE, DECISIONS, Telemetry};
use crate::Quota;
use crate::layer::admission::metrics::{EndedRequest, Metrics};
use crate::layer::parts::{Outcome, Owner};
use crate::poison::IgnorePoison;

impl Metrics for Telemetry {
    fn decided(&self, took: Duration) {
        let number = self.decisions.fetch_add(1, Ordering::Relaxed);
        if !number.is_multiple_of(DECISION_SAMPLE) {
            return;
        }

        let ns = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        let mut ring = self.decision_ns.lock().ignore_poison();
        let index = usize::try_from(number / DECISION_SAMPLE).unwrap_or(0) % DECISIONS;
        // The ring grows to `DECISIONS` samples, and then each new one replaces the oldest.
        match ring.get_mut(index) {
            Some(oldest) => *oldest = ns,
            None => ring.push(ns),
        }
    }

    fn waited(&self, wait: Duration) {
        self.waits.observe(wait.as_secs_f64());
    }

    fn refused(&self, deployment: &str, why: &'static str) {
        let mut refused = self.refused.lock().ignore_poison();
        *refused.entry((deployment.to_owned(), why)).or_default() += 1;
    }

    fn late(&self) {
        self.late.inc();
    }

    fn would_refuse(&self, owner: &Owner, quota: Option<Quota>) {
        self.dry_run.count(owner, &DryRun::of(quota));
    }

    fn budget_would_refuse(&self, owner: &Owner, quota: Quota) {
        self.dry_run.count(owner, &DryRun::name("usd", quota));
    }

    fn request_began(&self) {
        self.requests.in_flight.inc();
    }

    fn request_ended(&self, request: &EndedRequest<'_>) {
        let route = self.requests.route(request.model, request.deployment);
        let team = request.team.map(|team| self.requests.team(team));
        let is_abandoned = request.settlement.is_some_and(|settlement| settlement.is_abandoned);
        let status = if is_abandoned { CLIENT_LEFT } else { request.status.unwrap_or(CLIENT_LEFT) };

        for series in [&route].into_iter().chain(&team) {
            series.count(status);
            if let Some(time) = request.first_token {
                series.observe_first_token(time);
            }
            if let Some(settlement) = request.settlement {
                series.observe_duration(request.duration);
                series.add_tokens(settlement.tokens);
            }
        }

        if let Some((team, cost)) = team.zip(request.settlement.and_then(|settlement| settlement.cost)) {
            team.add_cost(cost.total);
        }

        if let Some(outcome) = upstream_outcome(request) {
            self.answered(request.deployment, outcome.name());
        }

        self.requests.in_flight.dec();
    }
}

/// Returns the outcome of a request at its upstream, or `None` if it has none.
fn upstream_outcome(request: &EndedRequest<'_>) -> Option<UpstreamOutcome> {
    let settlement = request.settlement?;
    let outcome = UpstreamOutcome::of(request.status?);

    if request.is_unsent {
        // Any other response came from a cache or from another limit.
        return (outcome == UpstreamOutcome::ServerError).then_some(UpstreamOutcome::Unreachable);
    }
    // A response that was cut because the client left is no failure of the upstream.
    if settlement.outcome == Outcome::Cut && !settlement.is_abandoned {
        return Some(UpstreamOutcome::Cut);
    }
    Some(outcome)
}
