//! Discovery on Kubernetes: the endpoints of the headless Service, DNS caches in front of them, and the API server.
//!
//! Every response is a snapshot of the endpoints at one instant. With two caches, a response can be older than the
//! one before it.

mod steps;

use std::collections::BTreeSet;
use std::net::SocketAddr;

use quotum::ledger::Gone;

use crate::Micros;
use crate::rng::Rng;
use crate::scenario::Discovery;

/// The published addresses and their cached copies.
#[derive(Debug, Default)]
pub(super) struct Endpoints {
    listed: BTreeSet<SocketAddr>,
    caches: Vec<CacheEntry>,
    /// Container terminations that kubelets have reported.
    ended: Vec<Gone>,
    /// Addresses at which a process was killed and none has started since.
    dead: BTreeSet<SocketAddr>,
    /// The last time at which the endpoints or a cache listed an address in `dead`.
    dead_listed_at: Option<Micros>,
}

/// A cached DNS response. An empty address list is a negative response.
#[derive(Debug, Default)]
struct CacheEntry {
    addresses: Vec<SocketAddr>,
    expires: Micros,
}

impl Endpoints {
    pub(super) fn new(discovery: Discovery, rng: &mut Rng) -> Self {
        let Discovery::Dns { caches } = discovery else { return Self::default() };
        // Every cache but the first starts with a negative response of random age, so the caches expire at different
        // times.
        let entry = |cache| CacheEntry { addresses: Vec::new(), expires: if cache == 0 { 0 } else { rng.below(TTL) } };
        Self { caches: (0..caches).map(entry).collect(), ..Self::default() }
    }

    /// Returns the response of one of the caches, or the current endpoints if there is no cache.
    fn resolve(&mut self, at: Micros, rng: &mut Rng) -> Vec<SocketAddr> {
        let current = self.listed.iter().copied().collect();
        let chosen = rng.index(self.caches.len());
        let Some(entry) = self.caches.get_mut(chosen) else { return current };
        if entry.expires <= at {
            *entry = CacheEntry { addresses: current, expires: at + TTL };
        }
        entry.addresses.clone()
    }

    fn lists(&self, addr: &SocketAddr, at: Micros) -> bool {
        let is_cached = |entry: &CacheEntry| entry.expires > at && entry.addresses.contains(addr);
        self.listed.contains(addr) || self.caches.iter().any(is_cached)
    }
}

/// The lifetime of a cached DNS response, as kubeadm configures CoreDNS.
const TTL: Micros = 30_000_000;
