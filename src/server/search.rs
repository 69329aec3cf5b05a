//! Looking for a deployment that takes a request.
//!
//! Knows which deployments are passed over: those whose upstream asked for a pause or cannot be reached. One whose upstream
//! answers badly comes last. Must not know how a request is sent. The invariant it keeps: a request that no deployment takes
//! is refused once, counted once, and told the earliest moment at which one of them may take it.

use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use crate::layer::parts::Prompts;
use crate::layer::parts::refusal::{self, Refusal};
use crate::layer::{Call, Family};
use crate::pod::choose::{Soonest, Step, Steps};
use crate::{Acquire, Claim, Denied, Handle, Limiter, Permit};
use axum::http::HeaderMap;
use tokio::time::Instant;

use super::callers::Asker;
use super::routing::{InTurn, Level, Route, Routes};
use super::served::Served;
use crate::telemetry::Telemetry;

/// A reservation, and where the request goes with it.
pub(super) struct Granted<'a> {
    pub(super) route: &'a Route<Served>,
    pub(super) permit: Permit<'static>,
}

/// A request that a deployment is looked for.
#[derive(Clone, Copy)]
pub(super) struct Asked<'a> {
    pub(super) call: &'a Call,
    pub(super) prompts: &'a Prompts,
    pub(super) headers: &'a HeaderMap,
    pub(super) asker: &'a Asker,
}

/// The search of one request. It may go on after an upstream has refused the request.
pub(super) struct Search<'a> {
    asked: Asked<'a>,
    limiter: &'a Limiter,
    telemetry: &'a Telemetry,
    steps: Steps<std::slice::Iter<'a, Level<Served>>, InTurn<'a, Served>>,
    /// The first deployment whose upstream answers badly: it is asked if no other could be.
    unwell: Option<&'a Route<Served>>,
    soonest: Soonest<(&'a Route<Served>, No<'a>)>,
    /// The deployments whose limits have refused it.
    full: Vec<(&'a Route<Served>, &'a Handle)>,
    waited: Duration,
    /// Whether there is one deployment to ask and no fallback: a request waits there as long as is worth it at once.
    pub(super) is_only: bool,
}

/// Why a deployment does not take a request.
enum No<'a> {
    /// Its limits, of which this handle would have reserved.
    Denied(&'a Handle, Claim, Denied),
    /// Its upstream asked for a pause, which lasts this much longer.
    Paused(Duration),
    /// Its upstream cannot be reached, and is tried again after this.
    Down(Duration),
}

impl<'a> Search<'a> {
    pub(super) fn new(
        routes: &'a Routes<Served>,
        asked: Asked<'a>,
        limiter: &'a Limiter,
        telemetry: &'a Telemetry,
    ) -> Self {
        Self {
            asked,
            limiter,
            telemetry,
            steps: Steps::new(routes.levels()),
            unwell: None,
            soonest: Soonest::default(),
            full: Vec::new(),
            waited: Duration::ZERO,
            is_only: false,
        }
    }

    /// Returns how long the request has waited for rights so far.
    pub(super) fn waited(&self) -> Duration {
        self.waited
    }

    /// Reserves what the call may use at the next deployment that takes it; `None` if no
    /// further one does.
    pub(super) async fn next(&mut self) -> Option<Granted<'a>> {
        while let Some(step) = self.steps.next() {
            let (Step::Ask(route) | Step::Wait(route)) = step;
            if !self.is_open(route) {
                continue;
            }
            let claim = route.to.meter.claim(self.asked.call, self.asked.prompts);
            let handle = self.handle(route, claim);
            let decision = match step {
                Step::Ask(_) => self.probe(handle, claim),
                Step::Wait(_) if self.is_only => self.at_last(route, handle, claim).await,
                Step::Wait(_) => self.acquire(handle.acquire(claim).tentative()).await,
            };
            match decision {
                Ok(permit) if self.enter(route) => return Some(Granted { route, permit }),
                // Dropped, the reservation gives itself back.
                Ok(_) => {}
                Err(denied) if self.steps.refused(step, &denied) => {
                    self.full.push((route, handle));
                    self.no(route, No::Denied(handle, claim, denied));
                }
                Err(_) => {}
            }
        }
        self.last().await
    }

    /// Reserves at a deployment whose upstream answers badly, unless a better one takes the request later.
    async fn last(&mut self) -> Option<Granted<'a>> {
        let route = self.unwell.take()?;
        if self.soonest.get().is_some_and(|(_, no)| !matches!(no, No::Down(_))) {
            return None;
        }
        self.again(route).await
    }

    /// Reserves once more at a deployment that was asked before.
    pub(super) async fn again(&mut self, route: &'a Route<Served>) -> Option<Granted<'a>> {
        let claim = route.to.meter.claim(self.asked.call, self.asked.prompts);
        let handle = self.handle(route, claim);
        match self.acquire(handle.acquire(claim).tentative()).await {
            Ok(permit) => Some(Granted { route, permit }),
            Err(denied) => {
                self.no(route, No::Denied(handle, claim, denied));
                None
            }
        }
    }

    /// The same, and waits for answers to end.
    pub(super) async fn once_more(&mut self, route: &'a Route<Served>) -> Option<Granted<'a>> {
        let claim = route.to.meter.claim(self.asked.call, self.asked.prompts);
        let handle = self.handle(route, claim);
        let decision = self.at_last(route, handle, claim).await;
        decision
            .map_err(|denied| self.no(route, No::Denied(handle, claim, denied)))
            .ok()
            .map(|permit| Granted { route, permit })
    }

    /// Waits where a request that nobody takes now is served first. If it is refused there, it goes on to the other full
    /// deployments as long as their `burst_wait` allows, so that a burst fills all of them.
    pub(super) async fn wait(&mut self) -> Option<Granted<'a>> {
        let (first, No::Denied(handle, _, denied)) = self.soonest.get()? else { return None };
        if self.is_only || matches!(denied, Denied::TooLarge { .. }) {
            return None;
        }
        let (first, handle, others) = (*first, *handle, std::mem::take(&mut self.full));
        self.soonest.take();
        if let Some(granted) = self.wait_at(first, handle).await {
            return Some(granted);
        }
        for (route, handle) in others.into_iter().filter(|(route, _)| !std::ptr::eq(*route, first)) {
            if self.waited + route.to.configured.wait < route.to.configured.burst_wait
                && let Some(granted) = self.wait_at(route, handle).await
            {
                return Some(granted);
            }
        }
        None
    }

    async fn wait_at(&mut self, route: &'a Route<Served>, handle: &'a Handle) -> Option<Granted<'a>> {
        let claim = route.to.meter.claim(self.asked.call, self.asked.prompts);
        match self.at_last(route, handle, claim).await {
            Ok(permit) => self.enter(route).then_some(Granted { route, permit }),
            Err(denied) => {
                self.no(route, No::Denied(handle, claim, denied));
                None
            }
        }
    }

    /// Returns the handle that reserves for this request at a deployment.
    fn handle(&self, route: &'a Route<Served>, claim: Claim) -> &'a Handle {
        route.to.handle_for(self.asked.asker, self.asked.headers, claim)
    }

    /// Returns whether a deployment's upstream gets requests now; if not, notes why.
    fn is_open(&mut self, route: &'a Route<Served>) -> bool {
        if self.is_paused(route) {
            return false;
        }
        if let Some(left) = route.health.down() {
            self.no(route, No::Down(left));
        } else if route.health.rests() {
            self.unwell.get_or_insert(route);
        } else {
            return true;
        }
        false
    }

    /// Returns whether a deployment's upstream has asked for a pause, and notes it if so.
    fn is_paused(&mut self, route: &'a Route<Served>) -> bool {
        // Providers limit the counting of tokens apart.
        let until = route.to.handle.paused_until().filter(|_| !self.asked.prompts.are_only_counted());
        let Some(until) = until else { return false };
        self.no(route, No::Paused(until.since(self.limiter.now())));
        true
    }

    /// Reserves if the deployment has room at once.
    fn probe(&self, handle: &Handle, claim: Claim) -> Result<Permit<'static>, Denied> {
        let begun = std::time::Instant::now();
        let decision = handle.probe(claim);
        self.telemetry.decided(begun.elapsed());
        decision.map(Permit::into_owned)
    }

    /// Reserves as soon as there are rights, if the deployment has no room at once.
    async fn acquire(&mut self, acquire: Acquire<'_>) -> Result<Permit<'static>, Denied> {
        let (result, decision, waited) = timed(acquire).await;
        match decision {
            Some(took) => self.telemetry.decided(took),
            None => self.telemetry.waited(waited),
        }
        self.waited += waited;
        result.map(Permit::into_owned)
    }

    /// Reserves at the last deployment that is asked, where a request also waits for answers to end.
    async fn at_last(
        &mut self,
        route: &Route<Served>,
        handle: &Handle,
        claim: Claim,
    ) -> Result<Permit<'static>, Denied> {
        let Asked { call, prompts, .. } = self.asked;
        let outlook = || route.to.meter.outlook(call, prompts);
        let left = route.to.configured.burst_wait.saturating_sub(self.waited);
        self.acquire(handle.acquire(claim).in_bursts(left, &outlook)).await
    }

    /// Returns whether a request with a reservation may go to the upstream: not while another one finds out whether the
    /// upstream works again, and not in a pause that began while it waited.
    fn enter(&mut self, route: &'a Route<Served>) -> bool {
        if !self.waited.is_zero() && self.is_paused(route) {
            return false;
        }
        if route.health.enter() {
            return true;
        }
        if route.health.rests() {
            self.unwell.get_or_insert(route);
        } else {
            self.no(route, No::Down(route.health.down().unwrap_or_default()));
        }
        false
    }

    fn no(&mut self, route: &'a Route<Served>, no: No<'a>) {
        let ends_in = match &no {
            No::Denied(_, _, denied) => denied.retry_after(),
            No::Paused(left) | No::Down(left) => Some(*left),
        };
        self.soonest.keep(ends_in, (route, no));
    }

    /// Returns what the caller is told if no deployment takes its request, and counts the refusal.
    pub(super) fn refusal(&mut self, family: Family) -> Option<Refusal> {
        let (route, no) = self.soonest.take()?;
        let served = &route.to;
        let model = &self.asked.call.model;
        let mut refusal = match no {
            No::Denied(handle, claim, denied) => {
                handle.count_refusal(&denied);
                refusal::denied(&denied, model, &served.configured.id, claim)
            }
            No::Paused(left) => {
                self.telemetry.refused(&served.configured.id, "upstream_paused");
                refusal::cooling(model, &served.configured.id, left)
            }
            No::Down(left) => {
                self.telemetry.refused(&served.configured.id, "upstream_unreachable");
                refusal::down(model, &served.configured.id, left)
            }
        };
        refusal::set_standings(&mut refusal.headers, &served.handle.standings(), family);
        refusal::set_wait(&mut refusal.headers, self.waited);
        Some(refusal)
    }
}

/// Runs a decision. Returns with it how long it took if it was made at once, and else how long it was waited for.
async fn timed<F: Future>(decision: F) -> (F::Output, Option<Duration>, Duration) {
    let mut decision = pin!(decision);
    let begun = std::time::Instant::now();
    let first = std::future::poll_fn(|cx| Poll::Ready(decision.as_mut().poll(cx))).await;
    if let Poll::Ready(output) = first {
        return (output, Some(begun.elapsed()), Duration::ZERO);
    }
    let parked = Instant::now();
    let output = decision.await;
    (output, None, parked.elapsed())
}
