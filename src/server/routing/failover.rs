//! Failover, retries and model fallbacks for one request.
//!
//! Invariants: a request that may have been executed is sent again only if the configuration enables retries or
//! fallbacks, and every attempt has its own reservation.

use std::time::Duration;

use axum::http::{Response, StatusCode};

use super::affinity::Session;
use super::backend::Backend;
use super::models::Models;
use super::select::{Granted, RouteSelector};
use super::weighted::{Levels, Route, Routes};
use crate::layer::Family;
use crate::layer::admission::callers::CallerAdmission;
use crate::layer::admission::selector::{Bill, Model, Rejection, Request};
use crate::layer::parts::Owner;
use crate::layer::parts::refusal::{AWS_ERROR_TYPE, Refusal};
use crate::server::settings_version::SettingsVersion;
use crate::server::upstream::error::Failure;
use crate::telemetry::Telemetry;

/// Initial delay before a retry. It doubles each time, up to `MAX_BACKOFF`. A longer `retry-after` takes precedence.
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(8);

/// Longest `retry-after` that a retry waits for, because the caller is waiting too.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);

/// Classification of an attempt's result, which decides whether to fail over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) enum AttemptOutcome {
    /// The response is final and goes to the caller.
    Final,
    /// The upstream rejected the request's content. A fallback model may accept it.
    Rejected,
    /// The upstream rejected the proxy's API key or does not know the model. The request was not executed.
    Misconfigured,
    /// Only another deployment can serve the request, though this one is healthy. The request was not executed.
    WrongDeployment,
    /// The upstream is rate limited or unreachable. The request was not executed.
    Unavailable,
    /// The request failed, and may have been executed.
    Failed,
}

impl AttemptOutcome {
    /// Classifies a status or failure. `was_written` is whether any bytes of the request may have been sent.
    pub(in crate::server) fn of(sent: Result<StatusCode, &Failure>, was_written: bool) -> Self {
        let status = match sent {
            Ok(status) => status.as_u16(),
            Err(Failure::Unprocessed) => return Self::Unavailable,
            Err(_) if !was_written => return Self::Unavailable,
            Err(_) => return Self::Failed,
        };
        // A 408 may be a gateway's timeout, behind which the model has run.
        match status {
            401..=404 => Self::Misconfigured,
            429 => Self::Unavailable,
            408 | 409 | 500..=599 => Self::Failed,
            400..=499 => Self::Rejected,
            _ => Self::Final,
        }
    }

    /// Classifies the two errors that Bedrock advises to retry, although their status is that of a bad request.
    pub(in crate::server) fn of_aws_error<B>(response: &Response<B>) -> Option<Self> {
        let name = response.status().is_client_error().then(|| response.headers().get(AWS_ERROR_TYPE))??;
        // The header has the form `namespace#Name:details`, in which only the name is required.
        match name.to_str().ok()?.split(':').next()?.rsplit('#').next()? {
            "ServiceQuotaExceededException" => Some(Self::Unavailable),
            "ModelStreamErrorException" => Some(Self::Failed),
            _ => None,
        }
    }

    /// Returns whether the request was certainly not executed.
    pub(in crate::server) fn is_unexecuted(self) -> bool {
        matches!(self, Self::Misconfigured | Self::WrongDeployment | Self::Unavailable)
    }
}

/// The part of a request's failover state that outlasts a reload.
#[derive(Debug, Default)]
pub(in crate::server) struct Progress {
    waited: Duration,
    time_in_burst: Duration,
    was_queued: bool,
    /// The rank of the model of each retry so far. The requested model has rank 0, and its fallbacks count from 1.
    retries: Vec<usize>,
    /// The models before this rank may have executed the request, and have no retries left.
    first_rank: usize,
    /// The observed budgets that would have rejected an attempt so far.
    exceeded: Vec<Owner>,
}

/// The failover state of one request: the deployments, retries and fallbacks that are left to try.
pub(in crate::server) struct Failover<'a> {
    models: &'a Models,
    version: SettingsVersion<'a>,
    request: Request<'a>,
    bill: Bill<'a>,
    telemetry: &'a Telemetry,
    /// The deployments of the requested model.
    routes: &'a Routes<Backend>,
    search: RouteSelector<'a>,
    fallbacks: &'a [String],
    tried_fallbacks: usize,
    session: Option<Session>,
    progress: Progress,
    /// Whether a reload has ended a wait.
    pub(in crate::server) is_interrupted: bool,
}

/// The models that a request may try, in one version of the settings.
pub(in crate::server) struct Choices<'a> {
    pub(in crate::server) models: &'a Models,
    /// The deployments of the requested model.
    pub(in crate::server) routes: &'a Routes<Backend>,
    pub(in crate::server) fallbacks: &'a [String],
    /// Orders the deployments of a model that has session affinity.
    pub(in crate::server) session: Option<Session>,
    pub(in crate::server) version: SettingsVersion<'a>,
}

fn levels(routes: &Routes<Backend>, session: Option<Session>) -> Levels<'_, Backend> {
    match session {
        Some(session) => routes.ranked(|backend| session.distance_to(&backend.configured.id)),
        None => routes.levels(),
    }
}

impl<'a> Failover<'a> {
    pub(in crate::server) fn new(
        Choices { models, routes, fallbacks, session, version }: Choices<'a>,
        request: Request<'a>,
        bill: Bill<'a>,
        callers: &'a CallerAdmission<'a>,
        progress: Progress,
        telemetry: &'a Telemetry,
    ) -> Self {
        let mut search = RouteSelector::new(levels(routes, session), request, Some(telemetry))
            .with_budgets(bill)
            .with_callers(callers)
            .after_burst(progress.time_in_burst)
            .after(progress.waited.saturating_sub(progress.time_in_burst), progress.was_queued)
            .with_fallbacks(!fallbacks.is_empty())
            .sole_option(fallbacks.is_empty() && routes.all().nth(1).is_none());
        search.skip_to(progress.first_rank);

        // The fallback at index `i` has rank `i + 1`, so the first one to try is the one with `first_rank`.
        let tried_fallbacks = progress.first_rank.saturating_sub(1);
        Self {
            models,
            version,
            request,
            bill,
            telemetry,
            routes,
            search,
            fallbacks,
            tried_fallbacks,
            session,
            progress,
            is_interrupted: false,
        }
    }

    pub(in crate::server) fn into_progress(self) -> Progress {
        Progress {
            waited: self.search.waited(),
            time_in_burst: self.search.time_in_burst(),
            was_queued: self.search.was_queued(),
            ..self.progress
        }
    }

    /// Counts and returns the observed budgets that would have rejected this attempt, once for each request.
    pub(in crate::server) fn count_dry_run(&mut self, granted: &Granted<'_>) -> Vec<(Owner, String)> {
        let bill = Bill { model: self.model(), ..self.bill };
        let counted = &mut self.progress.exceeded;
        granted.candidate.to.count_dry_run(
            &self.request,
            bill,
            granted.spend.as_deref(),
            counted,
            self.telemetry.dry_run(),
        )
    }

    /// Reserves at the first untried deployment or fallback that admits the request. If none does, waits at all that
    /// have rejected it, until a reload.
    pub(in crate::server) async fn reserve(&mut self) -> Option<Granted<'a>> {
        let version = self.version;
        tokio::select! {
            biased;
            granted = self.search_all() => return granted,
            () = version.outdated() => {}
        }
        self.is_interrupted = true;
        None
    }

    /// Tries the remaining deployments and fallbacks, then waits, and as a last resort uses a hung deployment.
    async fn search_all(&mut self) -> Option<Granted<'a>> {
        loop {
            if let Some(granted) = self.search.next().await {
                return Some(granted);
            }
            let Some(name) = self.fallbacks.get(self.tried_fallbacks) else { break };
            self.tried_fallbacks += 1;
            self.switch_to(Model { name, rank: self.tried_fallbacks });
        }

        // Boxed, so that this rare path does not enlarge the future of every request.
        match Box::pin(self.search.wait()).await {
            None => Box::pin(self.search.try_hung()).await,
            granted => granted,
        }
    }

    fn switch_to(&mut self, model: Model<'a>) {
        if let Some(routes) = self.models.get(model.name) {
            self.search.switch_to(model, levels(routes, self.session));
        }
    }

    /// Reserves for the next attempt after a failure, or returns `None` if there is nothing left to try. `retries` is
    /// the number of retries allowed for this model, and `retry_after` is the backoff that the upstream requested.
    pub(in crate::server) async fn next_attempt(
        &mut self,
        outcome: AttemptOutcome,
        retries: u32,
        retry_after: Option<Duration>,
    ) -> Option<Granted<'a>> {
        let model = self.search.model();
        let retried = self.retried();
        if matches!(outcome, AttemptOutcome::Unavailable | AttemptOutcome::Failed) && retried < retries {
            // A retry first goes to a deployment that has not been tried yet, which needs no backoff.
            let granted = self.search.next().await;
            // Moving a request that was not executed to an untried deployment is not a retry.
            if granted.is_none() || !outcome.is_unexecuted() {
                self.progress.retries.push(model.rank);
            }
            if granted.is_some() {
                return granted;
            }

            // Four doublings reach `MAX_BACKOFF`, and the cap keeps the shift from overflowing.
            let backoff = (INITIAL_BACKOFF * (1 << retried.min(4))).min(MAX_BACKOFF);
            let requested = retry_after.filter(|delay| *delay <= MAX_RETRY_AFTER).unwrap_or_default();
            tokio::time::sleep(requested.max(backoff)).await;
            // Switching to the same model makes all its deployments eligible again.
            self.switch_to(model);
        } else if !outcome.is_unexecuted() {
            // The request may only go on to a further fallback, not to a deployment that it has passed over.
            self.progress.first_rank = model.rank + 1;
            self.search.skip_to(model.rank + 1);
        }

        self.reserve().await
    }

    /// Reserves again for a request that its deployment has not processed. Tries that deployment first.
    pub(in crate::server) async fn again(&mut self, route: &'a Route<Backend>) -> Option<Granted<'a>> {
        match self.search.again(route).await {
            None => self.reserve().await,
            granted => granted,
        }
    }

    /// See [`RouteSelector::keep_waiting`].
    pub(in crate::server) fn keep_waiting(&mut self, route: &'a Route<Backend>, why: Rejection<'a>, took: Duration) {
        self.search.keep_waiting(route, why, took);
    }

    pub(in crate::server) fn was_queued(&self) -> bool {
        self.search.was_queued()
    }

    /// Returns the number of retries so far at the current model.
    fn retried(&self) -> u32 {
        self.progress.retries.iter().filter(|rank| **rank == self.search.model().rank).count() as u32
    }

    /// Returns the rejection that [`Failover::refusal`] would report.
    pub(in crate::server) fn rejection(&self) -> Option<&Rejection<'a>> {
        self.search.peek_rejection()
    }

    /// Returns whether a failure at `route` may be followed by another attempt. `retries` are the request's own, and
    /// `earlier` counts its attempts at the requested model.
    pub(in crate::server) fn has_another_attempt(
        &self,
        route: &Route<Backend>,
        retries: Option<u32>,
        earlier: usize,
    ) -> bool {
        let failing = &route.to.configured.failing;
        let model = self.search.model();
        // The status of the failure is not known yet, so assume the one that allows the most retries.
        let retries =
            retries.unwrap_or_else(|| failing.retries_after.values().copied().fold(failing.retries, u32::max));
        // Attempts at a fallback are not counted, so any second deployment of it is taken to be untried.
        let (routes, earlier) =
            if model.rank == 0 { (Some(self.routes), earlier) } else { (self.models.get(model.name), 0) };

        self.retried() < retries
            || model.rank < self.fallbacks.len()
            || routes.is_some_and(|routes| routes.all().nth(earlier + 1).is_some())
    }

    /// Returns the model that is being tried: the requested one or a fallback.
    pub(in crate::server) fn model(&self) -> &'a str {
        self.search.model().name
    }

    /// Returns how long the request has been queued.
    pub(in crate::server) fn waited(&self) -> Duration {
        self.search.waited()
    }

    /// Returns the error response for a request that no deployment admitted, and counts it. `None` if there was no
    /// rejection.
    pub(in crate::server) fn refusal(&mut self, family: Family) -> Option<Refusal> {
        self.search.refusal(&self.request.call.model, family)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcomes_distinguish_executed_from_unexecuted() {
        let of = |status: u16| AttemptOutcome::of(Ok(StatusCode::from_u16(status).unwrap()), true);
        let fates =
            [200, 307, 400, 413, 401, 402, 403, 404, 429, 408, 409, 500, 503, 529].map(|status| (status, of(status)));
        for (status, outcome) in fates {
            let expected = match status {
                200 | 307 => AttemptOutcome::Final,
                400 | 413 => AttemptOutcome::Rejected,
                401..=404 => AttemptOutcome::Misconfigured,
                429 => AttemptOutcome::Unavailable,
                _ => AttemptOutcome::Failed,
            };
            assert_eq!(outcome, expected, "{status}");
        }
        let broken = Failure::Broken("x".into());
        assert_eq!(
            [true, false].map(|written| AttemptOutcome::of(Err(&broken), written)),
            [AttemptOutcome::Failed, AttemptOutcome::Unavailable]
        );
        assert_eq!(AttemptOutcome::of(Err(&Failure::Unprocessed), true), AttemptOutcome::Unavailable);
    }
}
