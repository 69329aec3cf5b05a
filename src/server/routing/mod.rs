//! Choice of the deployment that serves a request: weights, failover and circuit breakers.

mod accounts;
pub(super) mod affinity;
pub(super) mod backend;
pub(super) mod budgets;
pub(super) mod failover;
pub(super) mod first_outputs;
pub(super) mod health;
pub(super) mod models;
pub(super) mod select;
pub(super) mod weighted;
