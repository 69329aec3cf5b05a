//! Discovery lookups of the replicas.

use std::net::SocketAddr;

use quotum::ledger::{Directory, NameAnswer};

use crate::canary::Canary;
use crate::fleet::queue::Event;
use crate::fleet::world::World;
use crate::lost_pods::RemoteName;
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
        let addresses = self.look_up_names(replica).unwrap_or_else(|| self.lookup_result(replica));
        self.with(replica, |ledger, now| ledger.handle_listing(&addresses, now));
        if self.replicas[replica].behind_ms != 0 && addresses.contains(&own) {
            self.replicas[replica].behind_ms = 0;
        }

        self.refresh_peers(replica);
        self.flush(replica);

        // A lookup in every second would be most of the cost of a long day.
        let has_days = self.plan.days.is_some() || self.plan.life.is_some();
        let usual = if has_days { self.plan.interval.as_micros() as u64 } else { 0 }.max(1_000_000);
        let pause = if self.replicas[replica].born + 2_000_000 > self.at { 100_000 } else { usual };
        self.queue.push(self.at + pause, Event::Lookup { replica });
    }

    /// In a fleet with sites, gives a replica each name's answer, and returns their union.
    fn look_up_names(&mut self, replica: usize) -> Option<Vec<SocketAddr>> {
        let sites = self.plan.losses.sites.as_ref()?;
        let own = sites.of_slot[self.replicas[replica].slot];

        let answer = |site: usize| {
            let is_hidden = (site == 0) != (own == 0) && sites.outage.contains(&self.at);
            let name = if is_hidden { sites.remote_name } else { RemoteName::Current };
            let mut listed = match name {
                RemoteName::Current => self.registry.as_of(self.at),
                RemoteName::Empty => Vec::new(),
                RemoteName::Frozen => self.registry.as_of(sites.outage.start),
            };
            listed.retain(|addr| super::slot_of(*addr).is_some_and(|slot| sites.of_slot[slot] == site));
            NameAnswer { name: site.to_string(), listed, error: None }
        };
        let answers: Vec<NameAnswer> = (0..=*sites.of_slot.iter().max()?).map(answer).collect();

        let is_new = self.replicas[replica].born == self.at;
        match self.options.canary {
            Some(Canary::NamesMerged) if !is_new => {
                self.with(replica, |ledger, now| ledger.handle_names(Vec::new(), now))
            }
            Some(Canary::EmptyNameTrusted) if is_new => {}
            _ => self.with(replica, |ledger, now| ledger.handle_names(answers.clone(), now)),
        }

        Some(answers.into_iter().flat_map(|answer| answer.listed).collect())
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
