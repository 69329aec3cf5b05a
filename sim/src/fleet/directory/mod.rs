//! Simulated discovery: a log of address registrations. Each lookup returns a snapshot of it.
//!
//! Invariant: a result may be stale, but it is the exact state at one instant, unless a fault makes discovery omit
//! addresses.

mod steps;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::Micros;

/// The log of all registrations and removals, in order.
#[derive(Debug, Default)]
pub(super) struct Registry {
    log: Vec<Registration>,
    /// How much older than usual lookup results are while a `StaleDirectory` fault is active.
    pub(super) stale: Micros,
    pub(super) lies: bool,
}

/// The listing or the removal of an address.
#[derive(Debug)]
struct Registration {
    at: Micros,
    addr: SocketAddr,
    is_listed: bool,
}

impl Registry {
    pub(super) fn register(&mut self, addr: SocketAddr, at: Micros) {
        self.log.push(Registration { at, addr, is_listed: true });
    }

    pub(super) fn remove(&mut self, addr: SocketAddr, at: Micros) {
        self.log.push(Registration { at, addr, is_listed: false });
    }

    fn as_of(&self, at: Micros) -> Vec<SocketAddr> {
        let mut listed = BTreeSet::new();
        for entry in self.log.iter().take_while(|entry| entry.at <= at) {
            if entry.is_listed {
                listed.insert(entry.addr);
            } else {
                listed.remove(&entry.addr);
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

/// Returns the number (slot) of a simulated pod address. This is the inverse of `directory::address`.
pub(super) fn slot_of(addr: SocketAddr) -> Option<usize> {
    match addr.ip() {
        IpAddr::V4(ip) => {
            let [_, _, high, low] = ip.octets();
            Some(usize::from(high) << 8 | usize::from(low))
        }
        IpAddr::V6(_) => None,
    }
}

/// Returns the node name for an address.
pub(super) fn node(addr: SocketAddr) -> String {
    format!("node-{}", addr.ip())
}
