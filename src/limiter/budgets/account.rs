//! Handles and permits for spending from budgets.

use std::fmt;

use super::budget::{Budget, BudgetError};
use super::denied::{BudgetDenied, BudgetStanding};
use crate::limiter::callers::{Caller, CallerDenied, CallerPermit, Callers, CallersError};
use crate::limiter::shared::Limiter;
use crate::quota::{Claim, Quota, Unit, Usd, budget_name};

impl Limiter {
    /// Defines budgets in dollars. Each caller gets its own copy of `budgets`, enforced across all replicas.
    ///
    /// This works like [`Limiter::callers`]. Replicas identify the budgets by `name` and each one by its window, so you
    /// can call this again with other amounts. The same name can be used for both methods.
    ///
    /// ```
    /// use quotum::ledger::Zone;
    /// use quotum::{Budget, Limiter, Usd};
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let limiter = Limiter::builder().build()?;
    /// let users = limiter.budgets("user", [Budget::usd(200).per_month(Zone::UTC)])?;
    /// let alice = users.caller(["alice"]);
    ///
    /// let mut permit = alice.try_acquire(Usd::from_micros(80_000))?; // the most that the request can cost
    /// permit.start();
    /// permit.settle(Usd::from_micros(30_000)); // what it did cost
    /// assert_eq!(alice.standings()[0].remaining().to_string(), "$199.97");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns an error unless there are 1 to 4 budgets, all with different windows. In a pod, they also need a
    /// [state directory](crate::Builder::state_dir).
    pub fn budgets(&self, name: &str, budgets: impl IntoIterator<Item = Budget>) -> Result<Budgets, BudgetError> {
        if let Some(why) = self.inner.budgets_refused.get() {
            return Err(BudgetError::Unstored(why.clone()));
        }

        let callers = self.callers(&budget_name(name), budgets.into_iter().map(Budget::quota));
        callers.map(Budgets).map_err(|error| in_dollars(name, &error))
    }

    /// Makes every later definition of a budget fail for this reason.
    ///
    /// # Errors
    /// If a budget is already defined.
    #[cfg(feature = "pod")]
    pub(crate) fn refuse_budgets(&self, why: String) -> Result<(), BudgetError> {
        let limits = self.long_windows().map(|long| long.limits).unwrap_or_default();
        if limits.iter().any(|limit| limit.unit == "usd") {
            return Err(BudgetError::Unstored(why));
        }

        self.inner.budgets_refused.get_or_init(|| why);
        Ok(())
    }

    #[cfg(feature = "pod")]
    pub(crate) fn state_dir(&self) -> Option<&std::path::Path> {
        self.inner.state_dir.as_deref()
    }
}

fn in_dollars(name: &str, error: &CallersError) -> BudgetError {
    match error {
        CallersError::Window { quota, .. } => BudgetError::Length(Budget::counted_by(*quota)),
        CallersError::Repeated { quota, .. } => {
            BudgetError::Repeated { name: name.to_owned(), budget: Budget::counted_by(*quota) }
        }
        CallersError::Quotas(_) => BudgetError::Count(name.to_owned()),
    }
}

const fn claim(amount: Usd) -> Claim {
    Claim::tokens(amount.micros())
}

/// The budgets of a kind of caller, such as "$200 per month for each user". Create them with [`Limiter::budgets`].
#[derive(Clone)]
pub struct Budgets(pub(crate) Callers);

impl Budgets {
    /// Validates a list of budgets, as [`Limiter::budgets`] does.
    #[cfg_attr(not(feature = "server"), allow(dead_code, reason = "only the configuration parser needs it"))]
    pub(crate) fn check(name: &str, budgets: &[Budget]) -> Result<(), BudgetError> {
        let quotas: Vec<Quota> = budgets.iter().map(|budget| budget.quota()).collect();
        Callers::check(name, &quotas).map_err(|error| in_dollars(name, &error))
    }

    /// Sets the maximum number of callers tracked per window. See [`Callers::at_most`].
    #[must_use]
    pub fn at_most(self, callers: usize) -> Self {
        Self(self.0.at_most(callers))
    }

    /// Returns the account of the caller that these label values identify. Always pass them in the same order.
    pub fn caller<V: AsRef<[u8]>>(&self, values: impl IntoIterator<Item = V>) -> BudgetAccount {
        BudgetAccount(self.0.caller(values))
    }
}

/// A handle for spending from one caller's budgets. It is cheap to clone.
#[derive(Clone)]
pub struct BudgetAccount(pub(crate) Caller);

impl BudgetAccount {
    /// Reserves `cost` in all of the caller's budgets without waiting. Pass the most that the request can cost.
    ///
    /// # Errors
    /// Returns the reason for the rejection and when to retry. Nothing is charged.
    pub fn try_acquire(&self, cost: Usd) -> Result<BudgetPermit, BudgetDenied> {
        decided(self.0.try_acquire(claim(cost)), cost)
    }

    /// Reserves `cost` in all of the caller's budgets. It waits for peers if this replica's share is too small.
    ///
    /// # Errors
    /// Returns the reason for the rejection and when to retry. Nothing is charged.
    ///
    /// # Cancel safety
    /// Dropping the future before it completes releases everything it has reserved.
    pub async fn acquire(&self, cost: Usd) -> Result<BudgetPermit, BudgetDenied> {
        decided(self.0.acquire(claim(cost)).await, cost)
    }

    /// Like [`BudgetAccount::acquire`], but it also rejects in a dry run.
    #[cfg(feature = "tower")]
    pub(crate) async fn acquire_enforced(&self, cost: Usd) -> Result<BudgetPermit, BudgetDenied> {
        decided(self.0.acquire_enforced(claim(cost)).await, cost)
    }

    /// Charges money that was already spent to all of the caller's budgets, even if it exceeds them.
    pub fn charge(&self, cost: Usd) {
        self.0.charge(claim(cost));
    }

    /// Refunds money in the current window of all of the caller's budgets, up to what was charged in that window.
    pub fn give_back(&self, amount: Usd) {
        self.0.give_back(claim(amount));
    }

    /// Returns the caller's budgets, shortest window first.
    pub fn budgets(&self) -> impl Iterator<Item = Budget> + '_ {
        self.0.quotas().map(Budget::counted_by)
    }

    /// Returns the status of each of the caller's budgets, shortest window first.
    pub fn standings(&self) -> Vec<BudgetStanding> {
        self.0.standings().iter().map(BudgetStanding::of).collect()
    }
}

fn decided(decision: Result<CallerPermit, CallerDenied>, requested: Usd) -> Result<BudgetPermit, BudgetDenied> {
    decision.map(BudgetPermit).map_err(|inner| BudgetDenied { inner, requested })
}

/// A reservation in all of a caller's budgets.
///
/// Settle or refund it when the request ends. Dropping it refunds the reservation, unless [`start`](Self::start) was
/// called.
#[must_use = "dropping a permit immediately refunds its reservation"]
pub struct BudgetPermit(pub(crate) CallerPermit);

impl BudgetPermit {
    /// Marks the request as sent. If the permit is dropped afterwards, the whole reservation stays charged.
    pub fn start(&mut self) {
        self.0.start();
    }

    /// Replaces the reservation with the actual cost, which may be higher.
    pub fn settle(self, cost: Usd) {
        self.0.settle(cost.micros());
    }

    /// Refunds the whole reservation. Use this if the request never reached the upstream.
    pub fn refund(self) {
        self.0.refund();
    }

    /// Returns the reserved amount.
    pub const fn reserved(&self) -> Usd {
        Usd::from_micros(self.0.claim().amount(Unit::Tokens))
    }
}

impl fmt::Debug for Budgets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Budgets").finish_non_exhaustive()
    }
}

impl fmt::Debug for BudgetAccount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BudgetAccount").field("budgets", &self.budgets().collect::<Vec<_>>()).finish_non_exhaustive()
    }
}

impl fmt::Debug for BudgetPermit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BudgetPermit").field("reserved", &self.reserved()).finish_non_exhaustive()
    }
}
