//! The state of a request between two routings.

use std::ops::ControlFlow;

use axum::body::Body;
use axum::http::Response;

use crate::Slot;
use crate::server::routing::failover::Progress;

/// The state of a request that is routed again, because the settings were reloaded before it was sent.
#[derive(Debug)]
pub(in crate::server) struct Rerouted {
    pub(super) caller_slots: Vec<Slot>,
    pub(super) progress: Progress,
}

/// The response to a request, unless it must be routed again.
pub(in crate::server) type Forwarded = ControlFlow<Response<Body>, Box<Rerouted>>;
