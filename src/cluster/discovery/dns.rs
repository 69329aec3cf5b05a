//! Discovery through the DNS name of a headless Service.
//!
//! Invariant: every lookup ends within a timeout, with a complete address list or an error.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;

use super::{Answer, Discovery, Unanswered};
use crate::cluster::socket::Net;
use crate::ledger::{Directory, Timestamp};

/// Interval between DNS lookups once every listed address has replied.
pub const LOOKUP_EVERY: Duration = Duration::from_secs(5);

/// Interval between DNS lookups while a listed address has not replied, or this replica is not listed yet.
pub const LOOKUP_EVERY_JOINING: Duration = Duration::from_secs(1);

/// Timeout of a DNS lookup. The system resolver would retry for tens of seconds, and a stale result is of little use.
pub const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Discovery through a DNS name that resolves to the addresses of all replicas, such as a headless Service.
pub struct Dns<N> {
    net: Arc<N>,
    host: String,
    port: u16,
    /// An address of the IP family that this replica gossips in.
    family: OnceLock<IpAddr>,
}

impl<N: Net> Dns<N> {
    /// Creates a discovery that resolves `host` through `net`. All replicas gossip on UDP `port`.
    pub fn new(net: Arc<N>, host: &str, port: u16) -> Self {
        Self { net, host: host.to_owned(), port, family: OnceLock::new() }
    }

    pub(super) async fn lookup(&self) -> io::Result<Vec<SocketAddr>> {
        let result = tokio::time::timeout(LOOKUP_TIMEOUT, self.net.lookup(&self.host)).await;
        let ips = result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?;
        let addrs = ips.into_iter().map(|ip| SocketAddr::new(ip.to_canonical(), self.port));

        // A pod with an A and an AAAA record must count once.
        let (same, other): (Vec<_>, Vec<_>) =
            addrs.partition(|addr| self.family.get().is_none_or(|own| own.is_ipv4() == addr.is_ipv4()));
        // If this pod advertises the wrong family, its status must show what the name does list.
        Ok(if same.is_empty() { other } else { same })
    }
}

#[async_trait]
impl<N: Net> Discovery for Dns<N> {
    fn directory(&self) -> Directory {
        Directory::Name
    }

    fn every(&self, settled: bool) -> Option<Duration> {
        Some(if settled { LOOKUP_EVERY } else { LOOKUP_EVERY_JOINING })
    }

    async fn ask(&self, _: Timestamp) -> Result<Answer, Unanswered> {
        let host = &self.host;
        self.lookup().await.map(Answer::listing).map_err(|error| Unanswered {
            why: format!("the DNS lookup of {host} gives no answer: {error}"),
            resolve: format!(
                "wait about 30 s if the Service is new, because DNS caches can hide it. Otherwise check \
                 gossip.seeds. On Kubernetes, run: kubectl get endpointslices. Elsewhere, run: getent ahosts \
                 {host}"
            ),
        })
    }

    async fn towards(&self) -> io::Result<Option<SocketAddr>> {
        Ok(self.lookup().await?.first().copied())
    }

    fn prefer_family_of(&self, own: IpAddr) {
        self.family.get_or_init(|| own);
    }
}

impl<N> fmt::Debug for Dns<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the DNS name {}:{}", self.host, self.port)
    }
}
