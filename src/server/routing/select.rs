//! The proxy's side of deployment selection (`layer::admission::selector`): upstream health, classes and prices.

use super::accounts::Accounts;
use super::backend::Backend;
use super::weighted::{Levels, RoundRobin, Route};
use crate::config::ClassFrom;
use crate::layer::admission::deployment::Deployment;
use crate::layer::admission::selector::{self, Availability, Bill, Candidate, Request, Selector};
use crate::layer::parts::{Blocked, BudgetPayer, Spend};

/// The selector over the deployments of one model.
pub(in crate::server) type RouteSelector<'a> =
    Selector<'a, Route<Backend>, Levels<'a, Backend>, RoundRobin<'a, Backend>>;

/// A reservation, and the route on which it was made.
pub(in crate::server) type Granted<'a> = selector::Granted<'a, Route<Backend>>;

impl Candidate for Route<Backend> {
    fn deployment(&self) -> &Deployment {
        &self.to.limits
    }

    fn serves(&self, path: &str) -> bool {
        self.to.configured.serves(path)
    }

    fn class<'r>(&self, request: &Request<'r>) -> Option<&'r str> {
        match &self.to.configured.classes.from {
            ClassFrom::Key => request.class,
            ClassFrom::Header(name) => request.gateway_headers?.get(name)?.to_str().ok(),
        }
    }

    fn budgets(&self) -> &[BudgetPayer] {
        &self.to.budgets
    }

    fn quote(&self, request: &Request<'_>, bill: Bill<'_>) -> Result<Option<Box<Spend>>, Box<Blocked>> {
        self.to.quote(request, bill)
    }

    fn availability(&self, request: &Request<'_>, model: &str) -> Availability {
        let accounts = accounts(&self.to, request, model);
        pause(self, request, accounts).unwrap_or_else(|| {
            self.to.accounts.restrict(self.health.availability(request.sender), accounts, request.sender)
        })
    }

    fn is_hung(&self) -> bool {
        self.health.is_hung()
    }

    fn enter(&self, request: &Request<'_>, model: &str, has_waited: bool) -> Availability {
        let accounts = accounts(&self.to, request, model);
        // A pause may have begun during the wait. It is checked first, so that a paused request claims no probe.
        if has_waited && let Some(paused) = pause(self, request, accounts) {
            return paused;
        }
        self.to.accounts.restrict(self.health.enter(request.sender), accounts, request.sender)
    }
}

/// Returns the keys under which pauses and cooldowns of the request's provider account and model are recorded.
fn accounts(backend: &Backend, request: &Request<'_>, model: &str) -> Accounts {
    [Some(request.account), backend.model_account(request.account, model, request.prompts)]
}

/// Returns the longest pause of the fleet, the sender, its provider account and its model.
fn pause(route: &Route<Backend>, request: &Request<'_>, accounts: Accounts) -> Option<Availability> {
    let left = route
        .to
        .pause()
        .max(route.health.pause_of(request.sender))
        .max(route.to.accounts.pause_of(accounts, request.sender));

    // Providers rate-limit token counting separately, so pauses do not apply to it. A dry run holds no request back.
    let is_exempt = request.prompts.are_only_counted() || route.to.limits.handle.is_dry_run();
    if is_exempt { None } else { left.map(Availability::Paused) }
}
