//! Budgets: per-caller limits in dollars.
//!
//! These types wrap [`Callers`](super::Callers), which counts millionths of a dollar as if they were tokens, under a
//! name of its own.
//!
//! Invariant: no message shows that name, or describes money as tokens.

mod account;
mod budget;
mod denied;

pub use self::account::{BudgetAccount, BudgetPermit, Budgets};
pub use self::budget::{Budget, BudgetAmount, BudgetError};
pub use self::denied::{BudgetDenied, BudgetReason, BudgetStanding};
