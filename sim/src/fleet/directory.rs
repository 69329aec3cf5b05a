//! Simulated discovery: a log of address registrations. Each lookup returns a snapshot of it.
//!
//! Invariant: a result may be stale, but it is the exact state at one instant, unless a fault makes discovery omit
//! addresses.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use quotum::ledger::Directory;

use super::queue::Event;
use super::world::World;
use crate::Micros;
use crate::canary::Canary;
use crate::rng::Rng;

/// The log of all registrations and removals, in order.
#[derive(Debug, Default)]
pub(super) struct Registry {
    log: Vec<(Micros, SocketAddr, bool)>,
    /// How much older than usual lookup results are while a `StaleDirectory` fault is active.
    pub(super) stale: Micros,
    pub(super) lies: bool,
}

impl Registry {
    pub(super) fn register(&mut self, addr: SocketAddr, at: Micros) {
        self.log.push((at, addr, true));
    }

    pub(super) fn remove(&mut self, addr: SocketAddr, at: Micros) {
        self.log.push((at, addr, false));
    }

    fn as_of(&self, at: Micros) -> Vec<SocketAddr> {
        let mut listed = BTreeSet::new();
        for (_, addr, added) in self.log.iter().take_while(|(when, ..)| *when <= at) {
            if *added {
                listed.insert(*addr);
            } else {
                listed.remove(addr);
            }
        }
        listed.into_iter().collect()
    }
}

/// The UDP port of every replica.
pub(super) const PORT: u16 = 7_946;

/// Returns the gossip address with this number. A slot is a numbered address at which one process runs at a time.
pub(super) fn address(slot: usize) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, (slot >> 8) as u8, slot as u8)), PORT)
}

impl World {
    /// Runs a replica's discovery lookup and schedules the next one.
    pub(super) fn lookup(&mut self, replica: usize) {
        if !self.replicas[replica].is_alive() {
            return;
        }
        if self.kubernetes.is_some() {
            return self.lookup_in_cluster(replica);
        }
        let own = self.replicas[replica].addr;
        let addresses = self.lookup_result(replica);
        self.with(replica, |ledger, now| ledger.handle_listing(&addresses, now));
        if self.replicas[replica].behind_ms != 0 && addresses.contains(&own) {
            self.replicas[replica].behind_ms = 0;
        }
        self.refresh_peers(replica);
        self.flush(replica);
        let pause = if self.replicas[replica].born + 2_000_000 > self.at { 100_000 } else { 1_000_000 };
        self.queue.push(self.at + pause, Event::Lookup { replica });
    }

    /// Returns the addresses that a replica's lookup finds at this time.
    pub(super) fn lookup_result(&mut self, replica: usize) -> Vec<SocketAddr> {
        let own = self.replicas[replica].addr;
        let mut addresses = if self.plan.uses_headless_service() {
            let lag = self.pods_rng.below(self.plan.directory_lag + 1) + self.registry.stale;
            self.registry.as_of(self.at.saturating_sub(lag))
        } else {
            self.slots.clone()
        };
        let lies = self.registry.lies || self.options.canary == Some(Canary::IncompleteList);
        if lies && self.plan.settings.directory != Directory::Alone {
            // The fleet forms two fixed groups, unless the seed puts all of it into one.
            let group = |addr: &SocketAddr| Rng::stream(self.plan.seed, &addr.to_string()).below(2);
            addresses.retain(|addr| group(addr) == group(&own));
        }
        self.trace.note(&[1, replica as u64, addresses.len() as u64]);
        let count = addresses.len();
        self.line(Some(replica), || format!("discovery returns {count} addresses"));
        addresses
    }

    /// Removes an address from the headless Service, unless a new process is using it.
    pub(super) fn delist(&mut self, addr: SocketAddr) {
        if !self.by_addr.contains_key(&addr) {
            self.registry.remove(addr, self.at);
        }
    }
}
