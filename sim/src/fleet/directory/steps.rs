//! Discovery lookups of the replicas.

use std::net::SocketAddr;

use quotum::ledger::Directory;

use crate::canary::Canary;
use crate::fleet::queue::Event;
use crate::fleet::world::World;
use crate::rng::Rng;

impl World {
    /// Runs a replica's discovery lookup and schedules the next one.
    pub(in crate::fleet) fn lookup(&mut self, replica: usize) {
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
    pub(in crate::fleet) fn lookup_result(&mut self, replica: usize) -> Vec<SocketAddr> {
        let own = self.replicas[replica].addr;
        let mut addresses = if self.plan.uses_headless_service() {
            let lag = self.pods_rng.below(self.plan.directory_lag + 1) + self.registry.stale;
            self.registry.as_of(self.at.saturating_sub(lag))
        } else {
            self.slots.clone()
        };
        self.note_listing(replica, &addresses);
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
    pub(in crate::fleet) fn delist(&mut self, addr: SocketAddr) {
        if !self.by_addr.contains_key(&addr) {
            self.registry.remove(addr, self.at);
        }
    }
}
