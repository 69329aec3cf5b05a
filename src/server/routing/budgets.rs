//! The budgets of deployments, and the price of a request at a deployment.

use std::sync::Arc;

use super::backend::Backend;
use crate::config::Deployment;
use crate::layer::Call;
use crate::layer::admission::selector::{Bill, Request};
use crate::layer::parts::{Blocked, BudgetPayer, CallerEstimates, Owner, Prompts, Quote, Spend};
use crate::quota::budget_name;
use crate::telemetry::DryRun;
use crate::{Budget, Budgets, CallersError, Limiter, Mode, Permit, Slot};

/// The name under which all deployments' budgets are counted, each with its id as the caller. It is part of every
/// account's id, so it must be the same in every release.
pub(crate) const DEPLOYMENT_BUDGETS: &str = "deployment budget";

/// Defines budgets whose usage, including requests in flight, is shared with the fleet.
pub(in crate::server) fn define(limiter: &Limiter, name: &str, limits: &[Budget]) -> Result<Budgets, CallersError> {
    let callers = limiter.callers(&budget_name(name), limits.iter().map(|budget| budget.quota()))?;
    Ok(Budgets(callers.with_fleet_figures()))
}

/// Returns the accounts of a deployment's budgets.
pub(in crate::server) fn payers(
    limiter: &Limiter,
    deployment: &Deployment,
    estimates: &Arc<CallerEstimates>,
) -> Result<Vec<BudgetPayer>, CallersError> {
    let is_observed = deployment.mode == Mode::Observe;
    let payers = deployment.dollars.budgets.iter().map(|budget| {
        let account = define(limiter, DEPLOYMENT_BUDGETS, &budget.limits)?.caller([&budget.id]);
        Ok(BudgetPayer {
            account,
            owner: Owner::Deployment(budget.id.as_str().into()),
            is_observed,
            estimates: Some(Arc::clone(estimates)),
        })
    });
    payers.collect()
}

/// Checks a request that has no price against the budgets that apply to it.
///
/// # Errors
/// If one of them is enforced. Otherwise they count the request as one that they would have rejected.
pub(in crate::server) fn check_unpriced(payers: &[&BudgetPayer], dry_run: &DryRun) -> Result<(), Blocked> {
    if payers.iter().any(|payer| !payer.is_observed) {
        return Err(Blocked::UnpricedEndpoint);
    }

    // The request counts once for each owner, however many of its budgets apply.
    for (at, payer) in payers.iter().enumerate() {
        if payers[..at].iter().all(|earlier| earlier.owner != payer.owner) {
            dry_run.count(&payer.owner, DryRun::NO_PRICE);
        }
    }
    Ok(())
}

impl Backend {
    /// Prices a request. Returns `None` if no budget applies to it, or if it is free. It may lack a price only if all
    /// its budgets are observed.
    pub(super) fn quote(&self, request: &Request<'_>, bill: Bill<'_>) -> Result<Option<Box<Spend>>, Box<Blocked>> {
        match self.price(request, bill) {
            Err(_) if self.payers(bill).all(|payer| payer.is_observed) => Ok(None),
            quote => quote,
        }
    }

    /// Counts the observed budgets that would have rejected an attempt. `counted` has those of the request's earlier
    /// attempts, which are not counted again.
    pub(super) fn count_dry_run(
        &self,
        request: &Request<'_>,
        bill: Bill<'_>,
        spend: Option<&Spend>,
        counted: &mut Vec<Owner>,
        dry_run: &DryRun,
    ) -> Vec<(Owner, String)> {
        // The price is looked up only if some budget is observed.
        let is_unpriced = || spend.is_none() && self.price(request, bill).is_err();
        let unpriced = self.payers(bill).filter(|payer| payer.is_observed && is_unpriced());
        let unpriced = unpriced.map(|payer| (&payer.owner, DryRun::NO_PRICE.to_owned()));
        let exceeded = spend.into_iter().flat_map(Spend::exceeded);

        let mut new = Vec::new();
        for (owner, limit) in exceeded.map(|(owner, quota)| (owner, DryRun::name("usd", quota))).chain(unpriced) {
            if !counted.contains(owner) {
                dry_run.count(owner, &limit);
                counted.push(owner.clone());
                new.push((owner.clone(), limit));
            }
        }
        new
    }

    /// Returns the other limits that an attempt exceeds, which it can only in a dry run.
    pub(in crate::server) fn exceeded_limits(&self, permit: &Permit<'_>, slot: Option<&Slot>) -> Vec<(Owner, String)> {
        let quotas = permit.exceeded().into_iter().map(Some);
        // `None` stands for the limit on requests in flight.
        let all = quotas.chain(slot.is_some_and(Slot::is_over_limit).then_some(None));
        all.map(|quota| (Owner::Deployment(self.configured.id.as_str().into()), DryRun::of(quota))).collect()
    }

    fn payers<'a>(&'a self, bill: Bill<'a>) -> impl Iterator<Item = &'a BudgetPayer> {
        bill.payers.iter().chain(&self.budgets)
    }

    /// Prices a request for its budgets. Unlike `quote`, it fails without a price even if they are all observed.
    fn price(&self, request: &Request<'_>, bill: Bill<'_>) -> Result<Option<Box<Spend>>, Box<Blocked>> {
        let Request { call, prompts, .. } = *request;
        if (self.budgets.is_empty() && bill.payers.is_empty()) || prompts.are_only_counted() {
            return Ok(None);
        }
        Ok(self.quote_without_budgets(call, prompts, bill)?.for_budgets()?.map(Spend::new))
    }

    /// Prices a request, whether or not a budget is charged for it.
    pub(in crate::server) fn quote_without_budgets(
        &self,
        call: &Call,
        prompts: &Prompts,
        Bill { model, path, bulk, .. }: Bill<'_>,
    ) -> Result<Quote, Blocked> {
        let model = || self.model_for(call, model).map_or_else(|| model.to_owned(), String::from);
        let prices = self.configured.dollars.prices(model).ok_or(Blocked::UnpricedModel)?;
        let body = self.configured.access.with_defaults(path, call.body.clone());
        Quote::new(prices, &self.limits.meter, (call, prompts), (path, &body, bulk))
    }
}
