//! Fleets with several DNS names, one for each *site* (docs/internals/algorithm.md section 21).
//!
//! Across a broken link, a site's name may fail, be empty or be stale, while that site's pods run on and see themselves
//! listed. Invariant: such an answer never counts as evidence that a pod has ended.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::names::{NameAnswer, Site};
use super::report::{Blocked, BlockedKind};
use super::settings::OnSilence;
use super::{Entry, Roster};
use crate::message::silence::{MAX_SUBJECTS, SilenceMessage, Subject};
use crate::message::{ReplicaId, Target};
use crate::quota::Timestamp;

impl Roster {
    /// Handles each name's answer, always in the same order. Pass their union to [`Roster::handle_listing`] next.
    #[doc(hidden)]
    pub fn handle_names(&mut self, answers: Vec<NameAnswer>, now: Timestamp) {
        // If names overlap, the widest one decides, so that a part of a site never counts as a site.
        let own = answers
            .iter()
            .filter(|answer| answer.listed.contains(&self.endpoint.addr))
            .max_by_key(|answer| answer.listed.len());
        if let Some(own) = own {
            self.sites.own.clone_from(&own.listed);
        }

        let listed: BTreeSet<SocketAddr> = answers.iter().flat_map(|answer| answer.listed.iter().copied()).collect();
        let live = self.peers().map(|(_, endpoint)| endpoint.addr).chain([self.endpoint.addr]);
        let live: BTreeSet<SocketAddr> = live.chain(self.unresolved()).collect();
        let mut earlier = std::mem::take(&mut self.sites.all).into_iter();
        for answer in answers {
            // A site keeps the addresses of its live members, because its name may fail or be empty for a while.
            let mut addresses = earlier.next().map(|site| &site.addresses & &live).unwrap_or_default();
            addresses.extend(&answer.listed);
            self.sites.all.push(Site { answer, addresses });
        }

        // While a site is silent, `apply_listing` tracks no absence. Do that here for the members of the other sites,
        // by treating every other address as listed.
        if !self.reaches_every_site(now) {
            let silent: BTreeSet<SocketAddr> =
                self.silent_sites(now).flat_map(|site| &site.addresses).copied().collect();
            let is_fresh = listed.contains(&self.endpoint.addr);
            // Only a fresh answer shows absence, and only for an address that is known to be in a site that replies.
            let is_absent = |address: &SocketAddr| {
                is_fresh && !listed.contains(address) && !silent.contains(address) && self.is_placed(*address)
            };
            self.prove_absence(&live.into_iter().filter(|address| !is_absent(address)).collect(), now);
        }
    }

    /// Returns whether it is known which name has listed an address.
    pub(crate) fn is_placed(&self, address: SocketAddr) -> bool {
        self.sites.all.iter().any(|site| site.addresses.contains(&address))
    }

    /// At every tenth tick, tells the peers which site each absent member was in. New replicas cannot look that up.
    pub(super) fn unlisted_notice(&self) -> Option<(Target, SilenceMessage)> {
        let is_due = !self.sites.all.is_empty() && self.silence.ticks.is_multiple_of(10);
        if !is_due {
            return None;
        }

        let absent = self.members.iter().filter(|(_, entry)| entry.gone.is_none() && entry.absent_since.is_some());
        // A site is identified by an address that its name lists. That rotates, because a peer may not know all of
        // them.
        let pairs = absent.filter_map(|(id, entry)| {
            let sites = self.sites.all.iter().filter(|site| site.addresses.contains(&entry.endpoint.addr));
            let listed = &sites.min_by_key(|site| site.addresses.len())?.answer.listed;
            let neighbour = listed.get((self.silence.ticks / 10).checked_rem(listed.len())?)?;
            Some([Subject::Replica(*id), Subject::Address(*neighbour)])
        });

        let pairs: Vec<_> = pairs.take(MAX_SUBJECTS).collect();
        (!pairs.is_empty()).then_some((Target::Everyone, SilenceMessage::Unlisted(pairs)))
    }

    /// Handles a peer's [`Roster::unlisted_notice`]. Each pair is an absent member and an address in the same site. A
    /// member whose site is not known yet is added to the site of that address.
    pub(super) fn place_unlisted(&mut self, pairs: &[[Subject; 2]]) {
        for pair in pairs {
            if let [Subject::Replica(id), Subject::Address(neighbour)] = pair
                && let Some(address) = self.address_of(*id).filter(|address| !self.is_placed(*address))
            {
                for site in self.sites.all.iter_mut().filter(|site| site.addresses.contains(neighbour)) {
                    site.addresses.insert(address);
                }
            }
        }
    }

    #[cfg(feature = "pod")]
    pub(crate) fn sites(&self) -> &[Site] {
        &self.sites.all
    }

    /// Returns whether every name lists this replica or one that replies to it. Otherwise, being unlisted counts
    /// only for the members of the names that do.
    pub(super) fn reaches_every_site(&self, now: Timestamp) -> bool {
        self.silent_sites(now).next().is_none()
    }

    /// Returns the sites whose name lists neither this replica nor one that has recently echoed its frames.
    fn silent_sites(&self, now: Timestamp) -> impl Iterator<Item = &Site> {
        let replies = move |entry: &Entry| now.since(entry.echo) < self.silence.own_wait();
        self.sites
            .all
            .iter()
            .filter(move |site| !site.answer.listed.iter().any(|address| self.reaches(*address, replies)))
    }

    /// Returns one unknown address of a silent site for each of the silent `members` that is no longer listed. A
    /// rollout there has replaced the one with the other, and counting both would shrink this site's shares.
    pub(super) fn replacements_of(&self, members: &[ReplicaId], now: Timestamp) -> Vec<SocketAddr> {
        let unlisted =
            members.iter().filter_map(|id| self.address_of(*id)).filter(|address| !self.listed.contains(address));
        let listed = self.silent_sites(now).flat_map(|site| site.answer.listed.iter().copied());
        listed.filter(|address| !self.has_known(*address)).take(unlisted.count()).collect()
    }

    /// Returns whether the seeds name sites. Where pods take over, three or more names with one address each name hosts,
    /// each of which would otherwise be its own majority.
    pub(super) fn has_sites(&self) -> bool {
        let is_host = |site: &Site| site.answer.listed.len() == 1 || site.addresses.len() <= 1;
        let names_hosts = self.allows_takeover() && self.sites.all.len() >= 3 && self.sites.all.iter().all(is_host);
        !self.sites.all.is_empty() && !names_hosts
    }

    /// Returns whether this replica reaches more than half of the pods under its own name.
    pub(super) fn has_site_majority(&self, is_reached: impl Fn(&Entry) -> bool) -> bool {
        if !self.has_sites() {
            return false;
        }

        // DNS lists a pod for a while after it has left, so an address at which all known replicas are gone has no
        // vote.
        let pods = self.sites.own.iter().filter(|address| {
            **address == self.endpoint.addr || self.occupant(**address).is_some() || !self.has_known(**address)
        });
        let reached = pods.clone().filter(|address| self.reaches(**address, &is_reached)).count();
        2 * reached > pods.count()
    }

    fn reaches(&self, address: SocketAddr, is_reached: impl Fn(&Entry) -> bool) -> bool {
        address == self.endpoint.addr || self.occupant(address).is_some_and(is_reached)
    }

    fn empty_name(&self) -> Option<&str> {
        self.sites.all.iter().find(|site| site.answer.listed.is_empty()).map(|site| site.answer.name.as_str())
    }

    /// Returns whether this new replica treats a listing as stale, because an empty name may hide running pods.
    pub(super) fn awaits_name(&self, now: Timestamp) -> bool {
        let waits = self.settings.on_silence == OnSilence::Closed || now.since(self.started) < self.settings.patience;
        waits && !self.has_looked() && self.empty_name().is_some()
    }

    /// Describes the empty name that a new replica waits for, once its own name lists it.
    pub(super) fn awaited_name(&self) -> Option<Blocked> {
        // `sites.own` is empty until some name lists this replica.
        if self.has_looked() || self.sites.own.is_empty() {
            return None;
        }

        let name = self.empty_name()?;
        Some(Blocked {
            kind: BlockedKind::Discovery,
            who: self.endpoint.addr.to_string(),
            why: format!("this pod waits for {name} to list a pod, because that site may hold shares"),
            resolve: match self.settings.on_silence {
                OnSilence::FairShare => format!(
                    "no action is needed if that site is not running. The wait ends {} s after this pod's start",
                    self.settings.patience.as_secs()
                ),
                OnSilence::Closed => "start that site, or remove its name from gossip.seeds".into(),
            },
        })
    }
}

#[cfg(test)]
mod model;
