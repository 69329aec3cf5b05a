//! Envoy's rate limit service, answered from the limits of callers: exact over all pods, without a store.
//!
//! Knows the protocol, and what each request costs. Must not know how a limit is held, or who listens. The invariant it
//! keeps: a descriptor is charged in one account, whatever limit it comes with.

mod backoff;
mod charge;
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
