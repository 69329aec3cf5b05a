//! Failover, retries and model fallbacks for one request.
//!
//! Invariants: a request that may have been executed is sent again only if the configuration enables retries or
//! fallbacks, and every attempt has its own reservation.

use std::mem::swap;
use std::time::Duration;

use axum::http::{Response, StatusCode};

use super::affinity::Session;
use super::backend::Backend;
use super::models::Models;
use super::select::{Granted, RouteSelector};
use super::weighted::{Levels, Route, Routes};
use crate::layer::Family;
use crate::layer::admission::selector::{Bill, Request};
use crate::layer::parts::Owner;
use crate::layer::parts::refusal::{AWS_ERROR_TYPE, Refusal};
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

/// The failover state of one request: the deployments, retries and fallbacks that are left to try.
pub(in crate::server) struct Failover<'a> {
    models: &'a Models,
    request: Request<'a>,
    /// Its model is the one that `routes` belongs to.
    bill: Bill<'a>,
    telemetry: &'a Telemetry,
    routes: &'a Routes<Backend>,
    search: RouteSelector<'a>,
    /// The selector for the requested model, saved while fallbacks are tried. If they all reject the request, the
    /// caller gets this model's rejection. If its budgets are spent, a fallback that is only full takes its place.
    first: Option<Box<Saved<'a>>>,
    /// The earliest fallback that had no free slot. The request queues there if `first` has no slot to wait for.
    busy: Option<Box<Saved<'a>>>,
    /// Number of retries so far for the current model.
    retried: u32,
    fallbacks: std::slice::Iter<'a, String>,
    session: Option<Session>,
    /// The observed budgets that would have rejected an attempt so far.
    exceeded: Vec<Owner>,
}

/// The failover state of a model that is not being tried at the moment.
struct Saved<'a> {
    routes: &'a Routes<Backend>,
    model: &'a str,
    search: RouteSelector<'a>,
    retried: u32,
}

fn levels(routes: &Routes<Backend>, session: Option<Session>) -> Levels<'_, Backend> {
    session.map_or_else(|| routes.levels(), |session| routes.ranked(|to| session.distance_to(&to.configured.id)))
}

impl<'a> Failover<'a> {
    pub(in crate::server) fn new(
        models: &'a Models,
        routes: &'a Routes<Backend>,
        (fallbacks, session): (&'a [String], Option<Session>),
        (request, bill): (Request<'a>, Bill<'a>),
        telemetry: &'a Telemetry,
    ) -> Self {
        let fallbacks = fallbacks.iter();
        let is_sole_option = fallbacks.len() == 0 && routes.all().nth(1).is_none();
        let search = RouteSelector::new(levels(routes, session), request, Some(telemetry))
            .with_budgets(bill)
            .sole_option(is_sole_option);
        let (first, busy, exceeded) = (None, None, Vec::new());
        Self { models, request, bill, telemetry, routes, search, first, busy, retried: 0, fallbacks, session, exceeded }
    }

    /// Counts and returns the observed budgets that would have rejected this attempt, once for each request.
    pub(in crate::server) fn count_dry_run(&mut self, granted: &Granted<'_>) -> Vec<(Owner, String)> {
        let counts = (&mut self.exceeded, self.telemetry.dry_run());
        granted.candidate.to.count_dry_run((&self.request, self.bill), granted.spend.as_deref(), counts)
    }

    /// Reserves at the first deployment that admits the request. If none does, waits at one that will soon have
    /// capacity.
    pub(in crate::server) async fn begin(&mut self) -> Option<Granted<'a>> {
        if let Some(granted) = self.search.next().await {
            return Some(granted);
        }
        // Boxed, so that this rare path does not enlarge the future of every request.
        Box::pin(self.begin_elsewhere()).await
    }

    async fn begin_elsewhere(&mut self) -> Option<Granted<'a>> {
        if let Some(granted) = self.fall_back().await {
            return Some(granted);
        }
        let prefers_current = self.prefers_current();
        if let Some(first) = self.first.take().filter(|_| !prefers_current) {
            let last = self.switch_to(first);
            self.keep_if_busy(last);
        }
        if let Some(granted) = self.search.wait().await {
            return Some(granted);
        }
        let busy = self.busy.take().filter(|_| !self.search.lacks_slot())?;
        self.first = Some(self.switch_to(busy));
        self.search.wait_for_slot().await
    }

    /// Makes `other` the model that is being tried, and returns the previous one.
    fn switch_to(&mut self, mut other: Box<Saved<'a>>) -> Box<Saved<'a>> {
        swap(&mut self.routes, &mut other.routes);
        swap(&mut self.bill.model, &mut other.model);
        swap(&mut self.search, &mut other.search);
        swap(&mut self.retried, &mut other.retried);
        other
    }

    fn keep_if_busy(&mut self, fallback: Box<Saved<'a>>) {
        if self.busy.is_none() && fallback.search.lacks_slot() {
            self.busy = Some(fallback);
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
        if outcome.is_unexecuted()
            && let Some(granted) = self.search.next().await
        {
            return Some(granted);
        }
        if matches!(outcome, AttemptOutcome::Unavailable | AttemptOutcome::Failed) && self.retried < retries {
            self.retried += 1;
            if let Some(granted) = self.retry(retry_after).await {
                return Some(granted);
            }
        } else if !outcome.is_unexecuted() {
            // The request may only go on to a further fallback, not to a deployment that it has passed over.
            self.busy = None;
            self.search.forget_slots();
            self.first.iter_mut().for_each(|first| first.search.forget_slots());
        }
        if let Some(granted) = self.fall_back().await {
            return Some(granted);
        }
        if let Some(earlier) = self.first.take_if(|first| first.search.lacks_slot()).or_else(|| self.busy.take()) {
            self.switch_to(earlier);
        }
        self.search.wait_for_slot().await
    }

    /// Reserves again at the same deployment, and queues if its slot has gone to another request.
    pub(in crate::server) async fn again(&mut self, route: &'a Route<Backend>) -> Option<Granted<'a>> {
        match self.search.again(route).await {
            Some(granted) => Some(granted),
            None => self.search.wait_for_slot().await,
        }
    }

    /// Reserves again after the window ended before sending, or after the upstream rejected a field that the proxy
    /// added. Tries the same deployment, then the others, and then waits like a new request.
    pub(in crate::server) async fn reserve_again_or_wait(&mut self, route: &'a Route<Backend>) -> Option<Granted<'a>> {
        if let Some(granted) = self.search.again(route).await {
            return Some(granted);
        }
        match self.search.next().await {
            Some(granted) => Some(granted),
            None => self.search.wait_at(route).await,
        }
    }

    /// Reserves at a deployment that has not been tried yet. If there is none, backs off and starts over with all of
    /// them.
    async fn retry(&mut self, retry_after: Option<Duration>) -> Option<Granted<'a>> {
        if let Some(granted) = self.search.next().await {
            return Some(granted);
        }
        let wait = (INITIAL_BACKOFF * (1 << (self.retried - 1).min(4))).min(MAX_BACKOFF);
        tokio::time::sleep(
            retry_after
                .filter(|retry_after| *retry_after <= MAX_RETRY_AFTER)
                .map_or(wait, |retry_after| retry_after.max(wait)),
        )
        .await;
        self.search = RouteSelector::new(levels(self.routes, self.session), self.request, Some(self.telemetry))
            .with_budgets(self.bill);
        self.search.next().await
    }

    /// Reserves at a deployment of the next fallback model that admits the request.
    async fn fall_back(&mut self) -> Option<Granted<'a>> {
        loop {
            let model = self.fallbacks.next()?;
            let Some(routes) = self.models.get(model) else { continue };
            let (bill, is_first) = (Bill { model, ..self.bill }, self.first.is_none() || self.prefers_current());
            let search =
                RouteSelector::new(levels(routes, self.session), self.request, Some(self.telemetry)).with_budgets(bill);
            let before = self.switch_to(Box::new(Saved { routes, model, search, retried: 0 }));
            if is_first {
                self.first = Some(before);
            } else {
                self.keep_if_busy(before);
            }
            if let Some(granted) = self.search.next().await {
                return Some(granted);
            }
        }
    }

    /// Returns whether the saved model is out of budget, while the current one may admit the request later.
    fn prefers_current(&self) -> bool {
        self.first.as_ref().is_some_and(|first| first.search.is_out_of_budget() == Some(true))
            && self.search.is_out_of_budget() == Some(false)
    }

    /// Returns whether [`Failover::refusal`] would report a spent budget or a missing price.
    pub(in crate::server) fn is_out_of_budget(&self) -> bool {
        let first = self.first.as_ref().and_then(|first| first.search.is_out_of_budget());
        !self.prefers_current() && first.or(self.search.is_out_of_budget()) == Some(true)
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
        let retries =
            retries.unwrap_or_else(|| failing.retries_after.values().copied().fold(failing.retries, u32::max));
        let earlier = if self.bill.model == self.request.call.model { earlier } else { 0 };
        self.retried < retries || self.fallbacks.len() > 0 || self.routes.all().nth(earlier + 1).is_some()
    }

    /// Returns the model that is being tried: the requested one or a fallback.
    pub(in crate::server) fn model(&self) -> &'a str {
        self.bill.model
    }

    /// Returns how long the request has waited for rights.
    pub(in crate::server) fn waited(&self) -> Duration {
        self.search.waited() + self.first.as_ref().map_or(Duration::ZERO, |first| first.search.waited())
    }

    /// Returns the error response for a request that no deployment admitted, and counts it. `None` if there was no
    /// rejection.
    pub(in crate::server) fn refusal(&mut self, family: Family) -> Option<Refusal> {
        let refusal = |search: &mut RouteSelector<'a>| search.refusal(&self.request.call.model, family);
        let prefers_current = self.prefers_current();
        let first = self.first.as_mut().filter(|_| !prefers_current);
        first.and_then(|first| refusal(&mut first.search)).or_else(|| refusal(&mut self.search))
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
