//! Sponsored joins: joining through a running member instead of waiting for DNS (docs/internals/algorithm.md section
//! 1).
//!
//! A cached DNS response can omit a new pod for longer than a whole rollout takes. It does list the older pods, and
//! each one's member list (roster) contains every replica that has a share. So the newcomer may join once one running
//! member, its *sponsor*, and every replica in the sponsor's roster have acknowledged it.
//!
//! Until DNS lists the newcomer, a replica that starts later can find it only through a live sponsor. The newcomer
//! therefore holds a *lease*: it takes a share of a window only if a sponsor that DNS lists has replied recently enough
//! that it could have taken a share of that window too.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::report::RosterNote;
use super::settings::{Directory, MAX_MEMBERS, OnSilence};
use super::{Entry, Roster};
use crate::message::{Member, RosterMessage};
use crate::quota::{MAX_LEAD, Timestamp};

impl Roster {
    /// Returns whether this replica may join through a running member (a sponsor) before discovery lists it. It may not
    /// with `on_silence: closed`, which trusts only discovery, or with a static peer list, which is never stale and so
    /// needs no sponsor.
    fn accepts_sponsors(&self) -> bool {
        self.settings.directory == Directory::Name && self.settings.on_silence == OnSilence::FairShare
    }

    /// Records the addresses in a stale discovery response, one that does not list this replica yet.
    pub(super) fn record_stale_listing(&mut self, addresses: &BTreeSet<SocketAddr>, now: Timestamp) {
        for address in addresses {
            if !self.has_joined() && self.stale.len() < MAX_MEMBERS {
                self.stale.entry(*address).or_insert(now);
            }
        }
    }

    /// Returns the addresses at which no replica is known, out of those in stale discovery responses (responses that
    /// did not list this replica yet).
    pub(super) fn unknown_stale(&self) -> impl Iterator<Item = SocketAddr> {
        let known = LazyCell::new(|| self.members.values().map(|entry| entry.endpoint.addr).collect::<BTreeSet<_>>());
        self.stale.keys().copied().filter(move |address| !known.contains(address))
    }

    /// Returns the addresses from which this replica needs a reply before it can join. It sends them its member list at
    /// every tick.
    pub fn awaited(&self) -> Vec<SocketAddr> {
        let seeks_sponsor = self.accepts_sponsors() && !self.has_looked() && !self.is_leaving();

        let mut awaited: Vec<SocketAddr> = self.unresolved().collect();
        if seeks_sponsor {
            awaited.extend(self.unknown_stale());
        }
        // Addresses that no longer count are still contacted now and then, because a pod may be running there.
        awaited.extend(self.written_off_due());
        awaited
    }

    /// Returns the addresses from discovery (`listed`) at which no live replica is known. A replica that has joined
    /// sends its member list to them. A process at such an address then learns of this replica even if its own DNS
    /// response is stale, and mismatched gossip keys are detected.
    pub(crate) fn unknown_listed(&self, listed: &[SocketAddr]) -> Vec<SocketAddr> {
        // A static list is never stale, and a replica that is still joining already contacts the listed addresses.
        if self.settings.directory != Directory::Name || !self.has_joined() || self.own_gone.is_some() {
            return Vec::new();
        }

        let known =
            self.peers().map(|(_, endpoint)| endpoint.addr).chain([self.endpoint.addr]).chain(self.unresolved());
        let known: BTreeSet<SocketAddr> = known.collect();
        listed.iter().copied().filter(|address| !known.contains(address)).collect()
    }

    /// Returns the addresses behind the headless Service at which no replica was ever known or forgotten.
    pub(crate) fn never_seen(&self) -> Vec<SocketAddr> {
        if self.settings.directory != Directory::Name {
            return Vec::new();
        }

        let forgotten =
            self.placeholders.iter().filter(|(_, placeholder)| placeholder.gone.is_some()).map(|(address, _)| *address);
        let known = self.members.values().map(|entry| entry.endpoint.addr).chain([self.endpoint.addr]).chain(forgotten);
        self.listed.difference(&known.collect()).copied().collect()
    }

    /// Records whether the sender of a roster message can be our sponsor, a running member through which we join before
    /// DNS lists us. Also records which replicas it reports gone. `sender` is the sender's own entry in the message.
    pub(super) fn record_sponsor(&mut self, message: &RosterMessage, sender: &Member) {
        // `sender.counts` is zero while the sender has not joined.
        if self.has_joined() || !self.accepts_sponsors() || sender.counts == Timestamp::ZERO {
            return;
        }

        for member in message.members.iter().filter(|member| member.gone.is_some()) {
            self.members.entry(member.id).and_modify(|entry| entry.reported_gone = true);
        }

        // A large roster arrives in parts, and only the last part carries the sender's current revision. A sender that
        // cannot be a sponsor names a revision that no part carries.
        let is_complete = message.revision >= sender.seen;
        let knows_me = message.members.iter().any(|member| member.id == self.me);
        // Do not join through a leaving replica: two of them could each admit a newcomer that the other never learns of
        // (scenario H1 in docs/internals/algorithm.md section 7).
        if is_complete && knows_me && sender.gone.is_none() {
            self.members.entry(sender.id).and_modify(|entry| entry.sponsor = Some(sender.counts));
        }
    }

    /// Returns the earliest window start at which this replica may take a share if it joins through a sponsor: a
    /// running member that knows every replica with a share from then on. `None` if no sponsor can be relied on.
    pub(super) fn sponsored_from(&self) -> Option<Timestamp> {
        let from = self.members.values().filter_map(|entry| entry.sponsor).min()?;
        // While joining, we may not know of another new replica that joined through a member which then died without
        // acknowledging us. Only a member that outlived the dead one knows of both new replicas, so wait until a member
        // reports that death (scenario H2 in docs/internals/algorithm.md section 7).
        let is_unreported = |entry: &Entry| entry.gone.is_some() && entry.ack.is_none() && !entry.reported_gone;

        // The member that we join through may have stopped waiting for an address in discovery, and its member list
        // would not show that. So until discovery lists us, we may join only if we know a replica at every address that
        // discovery has returned.
        let covers_listing = self.has_looked() || (!self.stale.is_empty() && self.unknown_stale().next().is_none());
        (covers_listing && !self.members.values().any(is_unreported)).then_some(from)
    }

    /// Returns whether joining can stop waiting for a discovered address that has not replied. It can if replicas are
    /// known at that address, and each is either gone or already being waited for under its own id.
    pub(super) fn explains(&self, address: SocketAddr) -> bool {
        let mut there = self.members.values().filter(|entry| entry.endpoint.addr == address).peekable();
        there.peek().is_some() && there.all(|entry| entry.gone.is_some() || entry.ack.is_none())
    }

    /// Starts the lease if this replica joins before discovery lists it. Under the lease it takes shares only while a
    /// listed member that it joined through (a sponsor) keeps replying.
    pub(super) fn begin_lease(&mut self) {
        let stale = std::mem::take(&mut self.stale);
        let is_listed = self.has_looked();
        for entry in self.members.values_mut() {
            // Later replicas find this one through its sponsor, so only a sponsor that DNS has listed grants a lease.
            entry.grants_lease = !is_listed && entry.sponsor.is_some() && stale.contains_key(&entry.endpoint.addr);
        }
    }

    fn lease_sponsors(&self) -> impl Iterator<Item = &Entry> {
        self.members.values().filter(|entry| entry.grants_lease)
    }

    /// Returns the start of the last window in which this replica may take a share, or `NEVER` if there is no
    /// restriction.
    ///
    /// The restriction applies after joining through a running member (a sponsor) before discovery lists this replica.
    /// The last window is the latest in which a sponsor could have taken a share when it last replied. This is safe
    /// because a replica that starts after the sponsor's death, and cannot find this one, takes shares only of later
    /// windows.
    pub(super) fn lease(&self) -> Timestamp {
        self.lease_sponsors().map(|entry| entry.echo.plus(MAX_LEAD)).max().unwrap_or(Timestamp::NEVER)
    }

    /// Ends this replica's lease if it is due. A replica that joined through running members (sponsors) before
    /// discovery listed it is under a lease: it takes shares only while a sponsor keeps replying.
    ///
    /// The lease ends when a sponsor has replied after discovery listed this replica, when all sponsors are gone, or
    /// when none has replied within the timeout `patience`.
    pub(super) fn review_lease(&mut self, now: Timestamp) {
        let Some(echo) = self.lease_sponsors().map(|entry| entry.echo).max() else { return };
        if self.lease_sponsors().all(|entry| entry.gone.is_some()) {
            // This replica joined through running members (sponsors) before discovery listed it. If they all crashed,
            // replicas that started later could not learn of it and may have split windows without counting it. So join
            // again.
            if !self.lease_sponsors().any(|entry| entry.announced_gone) {
                self.join_again();
            }
        } else if !self.lease_sponsors().any(|entry| entry.alive_after_lookup) {
            // No sponsor has replied since discovery listed this replica, so the lease lasts until `patience` ends.
            if now.since(echo.max(self.started)) < self.settings.patience {
                return;
            }
            let silent = self.members.iter().filter(|(_, entry)| entry.grants_lease && entry.gone.is_none());
            self.notes.push(RosterNote::GaveUp { silent: silent.map(|(id, _)| id.to_string()).collect() });
        }

        // The lease is over. Without a member that grants one, `lease` restricts nothing.
        for entry in self.members.values_mut() {
            entry.grants_lease = false;
        }
    }

    /// Undoes a join that was made through a running member, and starts over like a replica that has not read discovery
    /// yet.
    fn join_again(&mut self) {
        // If this replica has already taken a share, peers must keep counting it from its earlier first window on.
        self.held_from = self.held_from.or(self.first.filter(|first| self.has_frozen(*first)));
        // Peers were told the old first window, so the next join must not begin earlier.
        self.min_first = self.first.take().unwrap_or(self.min_first);
        self.first_lookup = None;
        for entry in self.members.values_mut() {
            entry.sponsor = None;
            entry.alive_after_lookup = false;
        }
        self.changed();
    }
}
