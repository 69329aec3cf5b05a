//! The client side of the proxy: listeners, connections, TLS and request bodies.

pub(super) mod body_memory;
pub(super) mod buffer;
pub(super) mod connection;
pub mod listener;
mod offload;
pub(super) mod request_body;
pub(super) mod socket;
pub(super) mod tls;
pub(super) mod workers;
