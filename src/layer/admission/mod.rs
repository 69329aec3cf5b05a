//! Admission of a request, shared by the middleware, the proxy and Python: first its caller's limits, and then a
//! deployment with capacity.

pub mod callers;
mod candidate;
pub mod choose;
pub mod deployment;
pub mod metrics;
mod reserve;
pub mod selector;
pub(crate) mod slot_wait;
mod wait;
mod wait_step;
pub mod wait_time;
