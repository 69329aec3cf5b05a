//! The proxy's side of deployment selection (`pod::selector`): upstream health, and rejections as HTTP responses.

use super::routing::{InTurn, Level, Route};
use super::served::Served;
use crate::config::ClassFrom;
use crate::layer::Family;
use crate::layer::parts::refusal::{self, Refusal};
use crate::pod::deployment::Deployment;
use crate::pod::selector::{self, Availability, Candidate, Rejection, Request, Selector};
use crate::telemetry::Telemetry;

/// The selection among the deployments of one model.
pub(super) type Search<'a> = Selector<'a, Route<Served>, std::slice::Iter<'a, Level<Served>>, InTurn<'a, Served>>;

/// A reservation, and the route of the request that holds it.
pub(super) type Granted<'a> = selector::Granted<'a, Route<Served>>;

impl Candidate for Route<Served> {
    fn deployment(&self) -> &Deployment {
        &self.to.limits
    }

    fn class<'r>(&self, request: &Request<'r>) -> Option<&'r str> {
        match &self.to.configured.classes.from {
            ClassFrom::Key => request.class,
            ClassFrom::Header(name) => request.gateway_headers?.get(name)?.to_str().ok(),
        }
    }

    fn availability(&self, request: &Request<'_>) -> Availability {
        let down = || self.health.down().map(Availability::Unreachable);
        let cooldown = || self.health.rests().then_some(Availability::Cooldown);
        pause(&self.to, request).or_else(down).or_else(cooldown).unwrap_or(Availability::Available)
    }

    fn enter(&self, request: &Request<'_>, has_waited: bool) -> Availability {
        match has_waited.then(|| pause(&self.to, request)).flatten() {
            Some(paused) => paused,
            None if self.health.enter() => Availability::Available,
            // Another request is the circuit breaker's probe.
            None if self.health.rests() => Availability::Cooldown,
            None => Availability::Unreachable(self.health.down().unwrap_or_default()),
        }
    }
}

fn pause(served: &Served, request: &Request<'_>) -> Option<Availability> {
    let handle = &served.limits.handle;
    // Providers limit token counting separately.
    let until = handle.paused_until().filter(|_| !request.prompts.are_only_counted())?;
    Some(Availability::Paused(until.since(handle.now())))
}

/// Returns the response for a request that no deployment admits, and counts it. `None` if none has rejected it.
pub(super) fn refusal(search: &mut Search<'_>, model: &str, family: Family, telemetry: &Telemetry) -> Option<Refusal> {
    let (route, rejection) = search.rejection()?;
    let id = &route.to.configured.id;
    let mut refusal = match rejection {
        Rejection::Denied(_, claim, denied) => refusal::denied(&denied, model, id, claim),
        Rejection::Paused(left) => {
            telemetry.refused(id, "upstream_paused");
            refusal::cooling(model, id, left)
        }
        Rejection::Unreachable(left) => {
            telemetry.refused(id, "upstream_unreachable");
            refusal::down(model, id, left)
        }
    };
    refusal::set_standings(&mut refusal.headers, &route.to.limits.handle.standings(), family);
    refusal::set_wait(&mut refusal.headers, search.waited());
    Some(refusal)
}
