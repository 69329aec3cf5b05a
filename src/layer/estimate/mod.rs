//! Estimation of the tokens to reserve for a request.

pub(super) mod caller_history;
pub(super) mod callers;
pub(super) mod demand;
#[cfg(test)]
mod guess_tests;
mod hidden_input;
pub(super) mod history;
pub(super) mod in_flight;
pub(super) mod meter;
mod moving_ratio;
pub(super) mod prompt_bound;
pub(super) mod prompt_history;
mod slow_start;
