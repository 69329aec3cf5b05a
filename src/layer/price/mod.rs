//! Dollars: the prices of models, and a request's reservations in budgets (docs/budgets.md).

pub(super) mod blocked;
pub(super) mod details;
pub(super) mod file;
pub(super) mod list;
pub(super) mod quote;
pub(super) mod rates;
mod reported;
mod searches;
pub(super) mod spend;
#[cfg(test)]
mod tests;
pub(super) mod tier;
mod tools;
