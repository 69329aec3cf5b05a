//! Envoy's rate limit service, implemented with per-caller limits: exact across all pods, without a central store.
//!
//! Invariant: a descriptor is charged to the same account even if the amount of its limit differs between requests.

mod backoff;
mod charge;
mod groups;
mod json;
mod loader;
mod message;
mod metrics;
mod resource;
mod routes;
mod service;
#[cfg(test)]
mod tests;
mod xds;

pub(crate) use self::loader::Provider;
pub(crate) use self::metrics::Format;
pub(crate) use self::routes::{grpc, http};
pub(crate) use self::service::Service;
pub(crate) use self::xds::follow;
