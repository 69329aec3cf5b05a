//! The budgets of deployments, and the price of a request at a deployment.

use super::backend::Backend;
use crate::config::Deployment;
use crate::layer::parts::{Blocked, BudgetPayer, Details, Owner, Part, Spend};
use crate::pod::selector::{Bill, Request};
use crate::quota::budget_name;
use crate::{Budget, Budgets, CallersError, Limiter, Mode};

/// The name under which all deployments' budgets are counted, each with its id as the caller. It is part of every
/// account's id, so it must be the same in every release.
pub(crate) const DEPLOYMENT_BUDGETS: &str = "deployment budget";

/// The endpoints whose cost follows from their tokens.
const PRICED_BY_TOKENS: [&str; 6] =
    ["/chat/completions", "/completions", "/embeddings", "/responses", "/responses/compact", "/messages"];

/// Defines budgets whose usage, including requests in flight, is shared with the fleet.
pub(in crate::server) fn define(limiter: &Limiter, name: &str, limits: &[Budget]) -> Result<Budgets, CallersError> {
    let callers = limiter.callers(&budget_name(name), limits.iter().map(|budget| budget.quota()))?;
    Ok(Budgets(callers.with_fleet_figures()))
}

/// Returns the accounts of a deployment's budgets.
pub(in crate::server) fn payers(limiter: &Limiter, deployment: &Deployment) -> Result<Vec<BudgetPayer>, CallersError> {
    let is_observed = deployment.mode == Mode::Observe;
    let payers = deployment.dollars.budgets.iter().map(|budget| {
        let account = define(limiter, DEPLOYMENT_BUDGETS, &budget.limits)?.caller([&budget.id]);
        Ok(BudgetPayer { account, owner: Owner::Deployment { id: budget.id.as_str().into(), is_observed } })
    });
    payers.collect()
}

impl Backend {
    /// Prices a request. Returns `None` if no budget applies to it, or if it is free.
    pub(super) fn quote(&self, request: &Request<'_>, bill: Bill<'_>) -> Result<Option<Box<Spend>>, Box<Blocked>> {
        let Request { call, prompts, .. } = *request;
        if (self.budgets.is_empty() && bill.payers.is_empty()) || prompts.are_only_counted() {
            return Ok(None);
        }
        let model = || self.model_for(call, bill.model).map_or_else(|| bill.model.to_owned(), String::from);
        let price = self.configured.dollars.price(model).ok_or(Blocked::UnpricedModel)?;
        if !price.has(Part::Output) && call.cap != Some(0) {
            return Err(Blocked::UnpricedModel.into());
        }
        if price.is_free() {
            return Ok(None);
        }
        if !PRICED_BY_TOKENS.contains(&bill.path) {
            return Err(Blocked::UnpricedEndpoint.into());
        }
        let mut asked = Details::default();
        asked.read_request(&self.configured.access.with_defaults(bill.path, call.body.clone()));
        Ok(Some(Box::new(Spend::new(price, asked, &self.limits.meter, (call, prompts)))))
    }
}
