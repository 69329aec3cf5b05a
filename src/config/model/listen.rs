//! The address and the certificate of a port.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use rustls::sign::CertifiedKey;

/// An address to listen on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listen {
    /// Every address of the machine: `[::]` dual-stack, `0.0.0.0` where that fails.
    Everywhere(u16),
    /// One specific address.
    At(SocketAddr),
}

/// TLS on the proxy port.
#[derive(Clone, Debug)]
pub struct Tls {
    /// The certificate and key files, which are reloaded when they change.
    pub pair: super::secret_files::Pair,
    pub certified: Arc<CertifiedKey>,
}

/// The default port of the proxy.
pub(in crate::config) const PROXY_PORT: u16 = 4000;

/// The default port of the admin endpoints.
pub(in crate::config) const ADMIN_PORT: u16 = 9090;

pub(in crate::config) fn address_of(listen: Listen) -> SocketAddr {
    match listen {
        Listen::At(at) => at,
        Listen::Everywhere(port) => (Ipv6Addr::UNSPECIFIED, port).into(),
    }
}

pub(in crate::config) fn loopback(port: u16) -> Listen {
    Listen::At((Ipv4Addr::LOCALHOST, port).into())
}

pub(in crate::config) fn is_loopback(listen: Listen) -> bool {
    matches!(listen, Listen::At(at) if at.ip().is_loopback())
}
