//! The limits of one rule or key, and the accounts that a caller has under them.

use std::sync::Arc;

use jiff::Timestamp;

use super::recent::Recent;
use crate::Budgets;
use crate::config::model::callers::{KeyEntry, LabelValues, display_name};
use crate::layer::admission::callers::Payers;
use crate::layer::parts::{BudgetPayer, CallerEstimates, CallerLabels, Owner, Payer};
use crate::pod::budgets::account::Counter;

/// A per-caller limit: quotas that apply separately to each matching caller.
pub(super) struct Limits {
    pub(super) each: Arc<str>,
    pub(super) enforced: Accounts,
    /// The limits in `observe` mode. They have the same name, so usage is kept when a limit changes its mode.
    pub(super) observed: Option<Box<Accounts>>,
    pub(super) recent: Arc<Recent>,
    /// The index of its rule, in a file whose patterns or expiring rules make that hard to tell.
    pub(super) rule: Option<usize>,
    pub(super) expires: Option<Timestamp>,
}

/// The limits of one rule or key that have the same mode.
pub(super) struct Accounts {
    /// The limits on tokens and requests, if there are any.
    pub(super) callers: Option<crate::Callers>,
    /// The limits in dollars, if there are any.
    pub(super) budgets: Option<Budgets>,
    pub(super) estimates: Arc<CallerEstimates>,
}

/// The limits of one caller.
#[derive(Clone, Copy)]
pub(super) struct Applied<'a> {
    /// The rule or key that sets its limits on tokens and requests.
    pub(super) limits: &'a Limits,
    /// The one that sets its dollar limits.
    pub(super) budgets: &'a Limits,
}

impl Limits {
    pub(super) fn has_budgets(&self) -> bool {
        self.by_mode().any(|(accounts, _)| accounts.budgets.is_some())
    }

    /// Returns the enforced accounts and then the observed ones, each with whether they are observed.
    fn by_mode(&self) -> impl Iterator<Item = (&Accounts, bool)> {
        std::iter::once((&self.enforced, false)).chain(self.observed.as_deref().map(|accounts| (accounts, true)))
    }
}

impl Applied<'_> {
    /// Adds the accounts to charge for these label values.
    pub(super) fn add_payers(self, labels: &[String], values: &[&[u8]], key: &KeyEntry, payers: &mut Payers) {
        self.limits.recent.record(values);
        let shown = CallerLabels { each: Arc::clone(&self.limits.each), who: display_name(labels, values, key).into() };

        for (Accounts { budgets, estimates, .. }, is_observed) in self.budgets.by_mode() {
            let Some(all) = budgets else { continue };
            payers.budgets.push(BudgetPayer {
                account: all.caller(values),
                owner: Owner::Caller(shown.clone()),
                is_observed,
                estimates: Some(Arc::clone(estimates)),
            });
        }

        for (Accounts { callers, estimates, .. }, is_observed) in self.limits.by_mode() {
            let Some(all) = callers else { continue };
            let payers = if is_observed { &mut payers.observed } else { &mut payers.enforced };
            payers.push(Payer { caller: all.caller(values), estimates: Arc::clone(estimates), shown: shown.clone() });
        }
    }

    /// Returns the counters of the caller with these label values, the enforced ones first.
    pub(super) fn counters(self, values: &LabelValues) -> Vec<Counter> {
        let dollars = self.budgets.by_mode().filter_map(|(accounts, is_observed)| {
            Some(Counter { caller: accounts.budgets.as_ref()?.caller(values).0, is_usd: true, is_observed })
        });
        let others = self.limits.by_mode().filter_map(|(accounts, is_observed)| {
            Some(Counter { caller: accounts.callers.as_ref()?.caller(values), is_usd: false, is_observed })
        });

        let mut counters = Vec::from_iter(dollars.chain(others));
        counters.sort_by_key(|counter| counter.is_observed);
        counters
    }
}
