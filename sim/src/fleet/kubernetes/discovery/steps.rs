//! Publishing of endpoints, and lookups through DNS and the API server.

use quotum::Timestamp;
use quotum::cluster::discovery::{LOOKUP_EVERY, LOOKUP_EVERY_JOINING};
use quotum::ledger::Gone;

use crate::Micros;
use crate::fleet::kubernetes::{Action, Cluster};
use crate::fleet::queue::Event;
use crate::fleet::world::World;
use crate::scenario::Discovery;

/// The minimum and maximum time from the start or end of a container until the endpoints show it.
const PUBLISHING: (Micros, Micros) = (300_000, 1_500_000);

impl World {
    /// Schedules adding a new process's address to the Service's endpoints. Because of the delay, the process does not
    /// find itself in its first lookup.
    pub(in crate::fleet) fn container_started(&mut self, slot: usize) {
        let addr = self.slots[slot];
        let cluster = self.cluster();
        cluster.endpoints.dead.remove(&addr);
        let delay = cluster.rng.between(PUBLISHING.0, PUBLISHING.1);
        self.schedule(delay, Action::Publish { slot, is_listed: true });
    }

    /// Records the end of a process. Its address stays listed as long as its pod exists.
    pub(in crate::fleet) fn container_ended(&mut self, replica: usize) {
        let ended = &self.replicas[replica];
        let (slot, addr, is_killed) = (ended.slot, ended.addr, !ended.left_gracefully);
        let (at, started_by) = (self.at, Timestamp::from_unix_ms(self.true_ms()));
        let cluster = self.cluster();
        if is_killed {
            cluster.endpoints.dead.insert(addr);
            cluster.endpoints.dead_listed_at = Some(at);
        }
        if cluster.spec.discovery == Discovery::Api && !cluster.unreported.contains(&replica) {
            cluster.endpoints.ended.push(Gone::Address { addr, started_by });
        }
        let delay = cluster.rng.between(PUBLISHING.0, PUBLISHING.1);
        self.schedule(delay, Action::Publish { slot, is_listed: false });
    }

    pub(in crate::fleet) fn publish(&mut self, slot: usize, is_listed: bool) {
        let addr = self.slots[slot];
        let cluster = self.cluster();
        let is_api = cluster.spec.discovery == Discovery::Api;
        let has_pod = cluster.pods.contains_key(&slot) || (cluster.lost.contains(&slot) && !is_api);
        match (is_listed, has_pod) {
            (true, true) => _ = cluster.endpoints.listed.insert(addr),
            (false, false) => _ = cluster.endpoints.listed.remove(&addr),
            _ => {}
        }
        if is_api {
            // With API discovery, every pod watches the endpoints and so sees the change immediately.
            for replica in self.by_addr.values().copied().collect::<Vec<_>>() {
                self.discover(replica);
            }
        }
    }

    pub(in crate::fleet) fn track_dead_addresses(&mut self) {
        let at = self.at;
        let endpoints = &mut self.cluster().endpoints;
        if endpoints.dead.iter().any(|addr| endpoints.lists(addr, at)) {
            endpoints.dead_listed_at = Some(at);
        }
    }

    /// Runs a replica's discovery lookup and schedules the next one, at the same intervals as in production.
    pub(in crate::fleet) fn lookup_in_cluster(&mut self, replica: usize) {
        let every = if self.discover(replica) { LOOKUP_EVERY } else { LOOKUP_EVERY_JOINING };
        let every = every.min(self.plan.settings.absent_for / 8);
        self.queue.push(self.at + every.as_micros() as Micros, Event::Lookup { replica });
    }

    /// Passes one lookup result to a replica. Returns whether the result includes the replica itself and every listed
    /// address has replied to it.
    fn discover(&mut self, replica: usize) -> bool {
        let (at, slot, own) = (self.at, self.replicas[replica].slot, self.replicas[replica].addr);
        let Some(cluster) = &mut self.kubernetes else { return false };
        let listed = match cluster.spec.discovery {
            _ if cluster.lost.contains(&slot) => None,
            Discovery::Static => Some(self.slots.clone()),
            Discovery::Api => Some(cluster.endpoints.resolve(at, &mut cluster.rng)),
            Discovery::Dns { .. } => {
                Some(cluster.endpoints.resolve(at, &mut cluster.rng)).filter(|all| !all.is_empty())
            }
        };
        let ended = cluster.endpoints.ended.clone();
        self.trace.note(&[1, replica as u64, listed.as_ref().map_or(0, Vec::len) as u64]);
        self.line(Some(replica), || format!("discovery returns {listed:?}"));
        self.with(replica, |ledger, now| match &listed {
            Some(listed) => {
                ledger.handle_listing(listed, now);
                ledger.handle_gone(&ended, now);
            }
            None => ledger.handle_no_listing("the lookup failed".to_owned(), String::new(), now),
        });
        self.refresh_peers(replica);
        self.flush(replica);
        let is_listed = listed.is_some_and(|listed| listed.contains(&own));
        if !is_listed {
            self.reach("not listed");
        }
        let process = self.replicas[replica].process.as_ref();
        is_listed
            && process.is_some_and(|process| process.limiter.with_ledger(|ledger, _| ledger.unresolved().is_empty()))
    }
}

impl Cluster {
    /// Returns the last time at which discovery listed the address of a killed process with no other process there.
    pub(in crate::fleet) const fn dead_listed_at(&self) -> Option<Micros> {
        self.endpoints.dead_listed_at
    }
}
