//! The state of a request between two routings.

use std::ops::ControlFlow;

use axum::body::Body;
use axum::http::Response;

use crate::Slot;
use crate::layer::admission::slot_wait::SlotWait;
use crate::server::routing::failover::Progress;

/// The state of a request that is routed again, because the settings were reloaded before it was sent.
#[derive(Debug, Default)]
pub(in crate::server) struct Rerouted {
    pub(super) caller_slots: Vec<Slot>,
    pub(super) slot_wait: SlotWait,
    /// `None` until the request has passed its caller's limits.
    pub(super) progress: Option<Progress>,
}

/// The response to a request, unless it must be routed again.
pub(in crate::server) type Forwarded = ControlFlow<Response<Body>, Box<Rerouted>>;
