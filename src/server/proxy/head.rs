//! The head of a request, which the proxy reads before the body.

use std::net::{IpAddr, SocketAddr};

use axum::body::Body;
use axum::extract::{ConnectInfo, Request};
use axum::http::request::Parts;

use crate::server::auth::callers::Authenticated;
use crate::server::auth::identity::Identity;
use crate::server::downstream::body_memory::Tenant;

/// A request's method, URI and headers, with its remote address and its caller.
pub(in crate::server) struct Head {
    pub(super) parts: Parts,
    pub(super) from: Option<IpAddr>,
    /// Set by `Proxy::authenticate`, as is `caller`.
    pub(super) tenant: Tenant,
    /// `None` unless the callers file accepted the request's credential.
    pub(super) caller: Option<Authenticated>,
}

impl Head {
    /// Splits a routed request, which is not yet authenticated.
    pub(super) fn split(request: Request) -> (Self, Body) {
        let (parts, body) = request.into_parts();
        let from = parts.extensions.get::<ConnectInfo<SocketAddr>>().map(|ConnectInfo(address)| address.ip());
        (Self { parts, from, tenant: Tenant::default(), caller: None }, body)
    }

    pub(super) fn identity(&self) -> Option<&Identity> {
        self.caller.as_ref().map(|caller| &caller.identity)
    }
}
