//! Proof of death by absence from the directory (docs/algorithm.md section 3 e).
//!
//! A replica is absent while its address is not listed, or while another replica has taken the address over. It is
//! declared gone after `absent_for` of uninterrupted absence and silence. Replicas share these timers, so that replacing
//! the observers does not restart them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::report::Proof;
use super::settings::OnSilence;
use super::{Entry, Roster, safe_floor};
use crate::ledger::message::ReplicaId;
use crate::quota::{EPSILON, Timestamp};

/// One replica's observation that another was absent and silent for a whole interval, by the observer's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Absence {
    /// The absent replica.
    pub replica: ReplicaId,
    /// The start of the interval.
    pub since: Timestamp,
    /// The end of the interval.
    pub until: Timestamp,
}

impl Entry {
    /// Since when it has been both absent and silent.
    fn missing_since(&self) -> Option<Timestamp> {
        self.absent_since.filter(|_| self.gone.is_none()).map(|since| since.max(self.heard))
    }
}

impl Roster {
    /// Returns the absence timers that are running here.
    pub fn absences(&self, now: Timestamp) -> Vec<Absence> {
        let missing = self.members.iter().filter_map(|(id, entry)| Some((*id, entry.missing_since()?)));
        missing.map(|(replica, since)| Absence { replica, since, until: now }).collect()
    }

    /// Extends a timer backwards by a peer's observation. The two intervals must overlap, and this replica must never
    /// have been in contact with the absent one: its own observation is better than any other.
    pub fn handle_absence(&mut self, absence: &Absence) {
        let Some(entry) = self.members.get_mut(&absence.replica) else { return };
        let overlaps = entry.missing_since().is_some_and(|own| absence.since < own && own <= absence.until);
        if overlaps && entry.echo == Timestamp::ZERO {
            (entry.absent_since, entry.heard) = (Some(absence.since), absence.since);
            entry.asked = entry.asked.min(absence.since);
        }
    }

    /// Starts or stops the timer of every replica by a response of the directory.
    pub(super) fn track_absence(&mut self, addresses: &BTreeSet<SocketAddr>, now: Timestamp) {
        // When a process was last known to hold each address. Only one at a time can, if the port is bound exclusively.
        let mut held = BTreeMap::<SocketAddr, (Timestamp, ReplicaId)>::new();
        for (id, entry) in self.members.iter().filter(|(_, entry)| entry.slot.exclusive) {
            let latest = held.entry(entry.slot.addr).or_insert((entry.echo, *id));
            *latest = (entry.echo, *id).max(*latest);
        }
        let latest_predecessor = self.me.started().plus(EPSILON * 2);
        for (id, entry) in &mut self.members {
            let address = entry.slot.addr;
            let by_me = self.slot.exclusive && address == self.slot.addr && id.started() <= latest_predecessor;
            let by_peer = held.get(&address).is_some_and(|(at, holder)| holder != id && *at > entry.heard);
            let is_absent = !addresses.contains(&address) || (entry.slot.exclusive && (by_me || by_peer));
            entry.absent_since = (is_absent && entry.gone.is_none()).then(|| entry.absent_since.unwrap_or(now));
        }
    }

    /// Declares gone every replica whose timer has run out, and dismisses unanswered addresses that are no longer listed.
    pub(super) fn prove_absence(&mut self, addresses: &BTreeSet<SocketAddr>, now: Timestamp) {
        self.track_absence(addresses, now);
        let absent_for = self.settings.absent_for;
        let fresh = now.minus(absent_for);
        let live = || self.members.values().filter(|entry| entry.gone.is_none());
        // A response that lacks a peer which is talking, and confirms no other, is not trusted.
        let may_prove = live().any(|entry| entry.absent_since.is_none() && entry.heard > fresh)
            || live().all(|entry| entry.absent_since.is_some() && entry.heard <= fresh);
        let is_overdue = |entry: &Entry| entry.missing_since().is_some_and(|since| now.since(since) >= absent_for);
        let gone = self.members.iter().filter(|(_, entry)| may_prove && is_overdue(entry)).map(|(id, _)| *id);
        for id in gone.collect::<Vec<_>>() {
            self.declare_gone(id, safe_floor(now), Proof::Absent);
        }
        // A replica that starts now would not see such an address at all. The wait covers responses that arrive out of
        // order from different caches.
        let wait = match self.settings.on_silence {
            OnSilence::FairShare => absent_for.min(self.settings.patience),
            OnSilence::Closed => absent_for,
        };
        let mut absent = Vec::new();
        for (address, placeholder) in &mut self.placeholders {
            if addresses.contains(address) {
                placeholder.absent_since = None;
            } else if now.since(*placeholder.absent_since.get_or_insert(now)) >= wait {
                absent.push(*address);
            }
        }
        for address in absent {
            self.dismiss(address, now);
        }
    }
}
