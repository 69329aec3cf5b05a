//! Failure detection by absence from discovery (docs/internals/algorithm.md section 3 e).
//!
//! A replica is absent while its address is not listed, or while another replica has taken the address over. It is
//! declared gone once it has been absent, with no message from it, for `absent_for` without interruption. Replicas
//! share these timers, so that replacing the observers does not restart them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::report::Proof;
use super::settings::OnSilence;
use super::{Entry, Roster, safe_floor};
use crate::message::ReplicaId;
use crate::quota::{EPSILON, Timestamp};

/// One replica's observation that another was absent from discovery and sent nothing during an interval. The times are
/// by the observer's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Absence {
    /// The absent replica.
    pub replica: ReplicaId,
    /// When the replica was first both absent from discovery and silent, by the observer's clock.
    pub since: Timestamp,
    /// The end of the interval in which the replica was missing from discovery and sent nothing, by the observer's
    /// clock.
    pub until: Timestamp,
}

impl Entry {
    /// Returns since when this replica has been both absent from discovery and unheard from.
    fn missing_since(&self) -> Option<Timestamp> {
        if self.gone.is_some() {
            return None;
        }
        self.absent_since.map(|since| since.max(self.last_seen))
    }
}

impl Roster {
    /// Returns the replicas that are missing from discovery and unheard from, and since when. One that stays so for
    /// `absent_for` is declared dead.
    pub fn absences(&self, now: Timestamp) -> Vec<Absence> {
        let missing = self.members.iter().filter_map(|(id, entry)| Some((*id, entry.missing_since()?)));
        missing.map(|(replica, since)| Absence { replica, since, until: now }).collect()
    }

    /// Handles a peer's report that a replica has been missing from discovery for longer than we have observed. We
    /// adopt the earlier start time, so the replica can be declared dead sooner. The report is ignored if its interval
    /// does not overlap ours, or if we have ever been in contact with that replica ourselves.
    pub fn handle_absence(&mut self, absence: &Absence) {
        let Some(entry) = self.members.get_mut(&absence.replica) else { return };
        let overlaps = entry.missing_since().is_some_and(|own| absence.since < own && own <= absence.until);
        if overlaps && entry.echo == Timestamp::ZERO {
            // `last_seen` began when we first learned of the replica, and would otherwise hold the timer back.
            entry.absent_since = Some(absence.since);
            entry.last_seen = absence.since;
            entry.awaited_since = entry.awaited_since.min(absence.since);
        }
    }

    /// Starts or stops, according to a discovery response, each replica's timer for how long it has been missing.
    pub(super) fn track_absence(&mut self, addresses: &BTreeSet<SocketAddr>, now: Timestamp) {
        // For each address, the last process known to hold it, and when. An exclusively bound port has only one holder
        // at a time.
        let mut held = BTreeMap::<SocketAddr, (Timestamp, ReplicaId)>::new();
        for (id, entry) in self.members.iter().filter(|(_, entry)| entry.endpoint.exclusive) {
            let latest = held.entry(entry.endpoint.addr).or_insert((entry.echo, *id));
            *latest = (entry.echo, *id).max(*latest);
        }

        // A replica whose id is later than this, even allowing for both clocks, has taken the address from this one.
        let latest_predecessor = self.me.started().plus(EPSILON * 2);
        for (id, entry) in &mut self.members {
            let address = entry.endpoint.addr;
            // A listed address does not show that a replica runs, if this process or a peer has taken that address.
            let by_me = self.endpoint.exclusive && address == self.endpoint.addr && id.started() <= latest_predecessor;
            let by_peer = held.get(&address).is_some_and(|(at, holder)| holder != id && *at > entry.last_seen);
            let is_absent = !addresses.contains(&address) || (entry.endpoint.exclusive && (by_me || by_peer));
            entry.absent_since = (is_absent && entry.gone.is_none()).then(|| entry.absent_since.unwrap_or(now));
        }
    }

    /// Treats every known address as listed, so that a replica is absent only if another one has its address.
    pub(super) fn prove_only_replacement(&mut self, now: Timestamp) {
        let known = self.members.values().map(|entry| entry.endpoint.addr);
        self.prove_absence(&known.chain(self.placeholders.keys().copied()).collect(), now);
    }

    /// Declares dead every replica that has been missing from discovery and unheard from for `absent_for`, and stops
    /// waiting for addresses that never replied and are no longer listed.
    pub(super) fn prove_absence(&mut self, addresses: &BTreeSet<SocketAddr>, now: Timestamp) {
        self.track_absence(addresses, now);

        let absent_for = self.settings.absent_for;
        let fresh = now.minus(absent_for);
        let live = || self.members.values().filter(|entry| entry.gone.is_none());
        // Declare peers dead only if this discovery response is plausible: it lists a peer that we have recently heard
        // from, or else every peer is both missing from it and silent. Otherwise the response itself may be wrong.
        let may_prove = live().any(|entry| entry.absent_since.is_none() && entry.last_seen > fresh)
            || live().all(|entry| entry.absent_since.is_some() && entry.last_seen <= fresh);
        let is_overdue = |entry: &Entry| entry.missing_since().is_some_and(|since| now.since(since) >= absent_for);
        let gone = self.members.iter().filter(|(_, entry)| may_prove && is_overdue(entry)).map(|(id, _)| *id);
        for id in gone.collect::<Vec<_>>() {
            self.declare_gone(id, safe_floor(now), Proof::Absent);
        }

        // It is safe to stop waiting for an address that discovery no longer lists, because a replica that started now
        // would not see it either. The delay covers responses that arrive out of order from different DNS caches.
        let wait = match self.settings.on_silence {
            OnSilence::FairShare => absent_for.min(self.settings.patience),
            OnSilence::Closed => absent_for,
        };
        let mut absent = Vec::new();
        for (address, placeholder) in &mut self.placeholders {
            if addresses.contains(address) {
                placeholder.absent_since = None;
                continue;
            }

            let absent_since = *placeholder.absent_since.get_or_insert(now);
            if now.since(absent_since) >= wait {
                absent.push(*address);
            }
        }

        for address in absent {
            self.dismiss(address, now);
        }
    }
}
