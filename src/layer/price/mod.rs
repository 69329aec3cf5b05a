//! Dollars: the prices of models, and a request's reservations in budgets (docs/budgets.md).

pub(super) mod blocked;
pub(super) mod details;
pub(super) mod file;
pub(super) mod rates;
pub(super) mod spend;
#[cfg(test)]
mod tests;
