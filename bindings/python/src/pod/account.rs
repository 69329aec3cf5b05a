//! A caller's quotas and budgets, which Python reserves from together.
//!
//! Invariant: a request is charged to all of them or to none.

use quotum::{BudgetAccount, BudgetPermit, Budgets, Caller, CallerPermit, Callers, Limiter};

use super::message::{Cost, Refusal};
use crate::quota::{Quota, Standing};

/// The library's handles for one per-caller limit of Python.
#[derive(Clone, Debug, Default)]
pub(crate) struct Accounts {
    quotas: Option<Callers>,
    budgets: Option<Budgets>,
}

impl Accounts {
    pub(crate) fn new(limiter: &Limiter, each: &str, limits: &[Quota], at_most: Option<usize>) -> Result<Self, String> {
        let budgets: Vec<_> = limits.iter().filter_map(Quota::budget).collect();
        let quotas: Vec<_> = limits.iter().filter_map(Quota::count).collect();

        // `callers` reports the error for an empty list.
        let quotas = (!quotas.is_empty() || limits.is_empty()).then(|| limiter.callers(each, quotas));
        let quotas = quotas.transpose().map_err(|error| error.to_string())?;

        let budgets = (!budgets.is_empty()).then(|| limiter.budgets(each, budgets));
        let budgets = budgets.transpose().map_err(|error| error.to_string())?;

        Ok(Self {
            quotas: quotas.map(|quotas| at_most.into_iter().fold(quotas, Callers::at_most)),
            budgets: budgets.map(|budgets| at_most.into_iter().fold(budgets, Budgets::at_most)),
        })
    }

    pub(crate) fn caller(&self, values: &[String]) -> Account {
        Account {
            quotas: self.quotas.as_ref().map(|quotas| quotas.caller(values)),
            budgets: self.budgets.as_ref().map(|budgets| budgets.caller(values)),
        }
    }
}

/// The library's handles for one caller.
#[derive(Debug)]
pub(crate) struct Account {
    quotas: Option<Caller>,
    budgets: Option<BudgetAccount>,
}

impl Account {
    pub(crate) fn try_acquire(&self, cost: Cost) -> Result<AccountPermit, Box<Refusal>> {
        // If the quotas reject the request, the budgets' permit is dropped, which refunds it.
        let budgets = self.budgets.as_ref().map(|budgets| budgets.try_acquire(cost.usd().unwrap_or_default()));
        let budgets = budgets.transpose().map_err(|denied| Refusal::of_budget(&denied))?;
        let quotas = self.quotas.as_ref().map(|quotas| quotas.try_acquire(cost.claim()));
        let quotas = quotas.transpose().map_err(|denied| Refusal::of_caller(&denied))?;
        Ok(AccountPermit { quotas, budgets })
    }

    pub(crate) async fn acquire(&self, cost: Cost) -> Result<AccountPermit, Box<Refusal>> {
        let mut permit = AccountPermit { quotas: None, budgets: None };
        if let Some(budgets) = &self.budgets {
            let decision = budgets.acquire(cost.usd().unwrap_or_default()).await;
            permit.budgets = Some(decision.map_err(|denied| Refusal::of_budget(&denied))?);
        }
        if let Some(quotas) = &self.quotas {
            permit.quotas = Some(quotas.acquire(cost.claim()).await.map_err(|denied| Refusal::of_caller(&denied))?);
        }
        Ok(permit)
    }

    /// Returns the status of each quota, and then of each budget.
    pub(crate) fn standings(&self) -> Vec<Standing> {
        let quotas = self.quotas.iter().flat_map(Caller::standings).map(Standing::from);
        quotas.chain(self.budgets.iter().flat_map(BudgetAccount::standings).map(Standing::from)).collect()
    }
}

/// A reservation in a caller's quotas and budgets. Dropping it before `start` refunds it.
#[derive(Debug)]
pub(crate) struct AccountPermit {
    quotas: Option<CallerPermit>,
    budgets: Option<BudgetPermit>,
}

impl AccountPermit {
    pub(crate) fn start(&mut self) {
        if let Some(permit) = &mut self.quotas {
            permit.start();
        }
        if let Some(permit) = &mut self.budgets {
            permit.start();
        }
    }

    pub(crate) fn settle(self, actual: Cost) {
        if let Some(permit) = self.quotas {
            permit.settle_claim(actual.claim());
        }
        if let Some(permit) = self.budgets {
            let cost = actual.usd().unwrap_or(permit.reserved());
            permit.settle(cost);
        }
    }

    pub(crate) fn refund(self) {
        if let Some(permit) = self.quotas {
            permit.refund();
        }
        if let Some(permit) = self.budgets {
            permit.refund();
        }
    }
}
