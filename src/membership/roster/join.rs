//! The join protocol: read discovery, wait for acknowledgements, then join or give up waiting.
//!
//! Invariant: `first` (the first window in which this replica takes a share) is set only when every replica in the
//! roster has acknowledged this one, is gone, or was given up on, which is reported to the operator. `first` never
//! decreases.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use super::report::{Blocked, BlockedKind, RosterNote};
use super::settings::{Directory, FirstWindow, MAX_MEMBERS, OnSilence, RosterSettings};
use super::watch::Watch;
use super::{Placeholder, Roster, latest_plausible_ack, safe_floor, unopened_floor};
use crate::message::{Member, ReplicaId};
use crate::quota::{EPSILON, Timestamp};

/// How long a replica that DNS lists alone waits to be contacted, before it counts budgets from zero.
const HIDDEN_PEERS_WAIT: Duration = Duration::from_secs(3);

/// No correct clock, peer or state file puts a replica's first window this far ahead.
const MAX_JOIN_DELAY: Duration = Duration::from_secs(60);

/// How to recover after shares of future windows were taken on a wrong clock.
const FORGET_FUTURE: &str = "stop all pods, delete quotum.state in their state directories, and start them again. The \
    deployments' current windows, including daily ones, can then be spent a second time";

impl Roster {
    /// Reports that this replica waits for windows which a wrong clock has used up in advance.
    pub(crate) fn future_shares(&self, now: Timestamp) -> Option<Blocked> {
        let wait = self.first?.since(now);
        (wait > MAX_JOIN_DELAY).then(|| Blocked {
            kind: BlockedKind::ClockJump,
            who: self.me.to_string(),
            why: format!(
                "this pod's shares begin in {} s, because an earlier process took shares until then. Its clock was \
                 ahead, or this pod's clock is behind",
                wait.as_secs()
            ),
            resolve: format!("correct this machine's clock. If it is right, either wait, or {FORGET_FUTURE}"),
        })
    }

    /// Returns whether discovery lists an address other than this replica's.
    #[cfg(feature = "cluster")]
    pub(crate) fn is_listed(&self, address: SocketAddr) -> bool {
        address != self.endpoint.addr && (self.listed.contains(&address) || self.stale.contains_key(&address))
    }

    /// Returns the problems that keep this replica from taking its full share, each with its fix.
    pub fn blocked(&self) -> Vec<Blocked> {
        let mut blocked = Vec::new();
        // With several DNS names, an empty one can hold up the lookup. A replica that has joined through a running
        // member is not blocked by that.
        if let Some(awaited) = self.awaited_name() {
            if !self.has_joined() {
                blocked.push(awaited);
            }
        } else if !self.has_looked() {
            blocked.push(Blocked {
                kind: BlockedKind::Discovery,
                who: self.endpoint.addr.to_string(),
                why: "discovery has not yet given an answer that lists this pod, so it cannot join the fleet".into(),
                resolve: "check that gossip.seeds (a headless Service or a list of addresses) includes this pod's \
                     gossip.advertise address"
                    .into(),
            });
        }

        // An address is occupied if a live replica is known there. The two are one pod, so it is not reported twice.
        for address in self.unresolved().filter(|address| !self.placeholders[address].is_occupied) {
            blocked.push(Blocked {
                kind: BlockedKind::UnansweredAddress,
                who: address.to_string(),
                why: "discovery lists this address, but no replica has ever answered there".into(),
                resolve: match self.settings.directory {
                    Directory::Name => format!(
                        "the pod may still be starting, or a DNS cache may still list it. If this lasts, the Service's \
                         selector may match other pods, which do not run quotum. If it is running, allow UDP \
                         between the pods and give them the same gossip key. If it cannot start, delete it, or \
                         run: quotum forget {address}"
                    ),
                    _ => format!(
                        "start a pod at that address, remove the address from gossip.seeds, or run: quotum \
                         forget {address}"
                    ),
                },
            });
        }

        for (id, entry) in &self.members {
            // After the join, a missing acknowledgement matters only if this replica gave up waiting for it.
            let waits = !self.has_joined() || self.given_up_ids.contains(id);
            if waits && entry.ack.is_none() && entry.gone.is_none() {
                blocked.push(Blocked {
                    kind: if entry.ack_too_far_ahead { BlockedKind::PeerClock } else { BlockedKind::UnreachablePeer },
                    who: id.to_string(),
                    why: if entry.ack_too_far_ahead {
                        format!(
                            "the replies of {} at {} are ignored because its clock is too far ahead",
                            entry.endpoint.node, entry.endpoint.addr
                        )
                    } else {
                        format!(
                            "{} at {} has not answered this pod's request to join",
                            entry.endpoint.node, entry.endpoint.addr
                        )
                    },
                    resolve: if entry.ack_too_far_ahead {
                        format!(
                            "correct the clock of {} and restart that pod. If its clock is right, {FORGET_FUTURE}",
                            entry.endpoint.node
                        )
                    } else {
                        format!("if you are sure that it is dead, run: quotum forget {id}")
                    },
                });
            }
        }

        for address in self.unlisted() {
            blocked.push(Blocked {
                kind: BlockedKind::Discovery,
                who: address.to_string(),
                why: "a pod is running at this address, but the static list in gossip.seeds does not name it".into(),
                resolve: format!("add {address} to gossip.seeds on every pod"),
            });
        }

        if let Some(off_ms) = self.clock_off {
            blocked.push(Blocked {
                kind: BlockedKind::ClockOffset,
                who: self.me.to_string(),
                why: format!(
                    "this pod's clock is {off_ms} ms off the median of its peers' clocks, so it takes no share \
                     of any limit"
                ),
                resolve: "synchronize this machine's clock with NTP".into(),
            });
        }

        if self.is_declared_gone() {
            blocked.push(Blocked {
                kind: BlockedKind::DeclaredDead,
                who: self.me.to_string(),
                why: "the fleet has declared this pod dead, so it takes no further share of any limit".into(),
                resolve: "restart this process. It will rejoin with a new replica id".into(),
            });
        }

        if self.is_full() {
            blocked.push(Blocked {
                kind: BlockedKind::RosterFull,
                who: self.me.to_string(),
                why: format!("the roster is full: it holds {MAX_MEMBERS} replicas, so no new pod can join"),
                resolve: "if that many pods are running, split the fleet with gossip.cluster. Otherwise restart pods \
                     less often, because a dead replica stays on the roster until an hour after its last window"
                    .into(),
            });
        }

        blocked
    }

    /// Handles a discovery response: all listed addresses, normally including this replica's own.
    pub fn handle_listing(&mut self, addresses: &[SocketAddr], now: Timestamp) {
        self.apply_listing(addresses, true, now);
    }

    /// Handles a discovery response, like [`Roster::handle_listing`]. Set `confirms` if the response comes from the
    /// discovery source that peers use to detect dead replicas. Only then does finding its own address in it show this
    /// replica that peers will not declare it dead, so that it may keep taking shares.
    pub(crate) fn apply_listing(&mut self, addresses: &[SocketAddr], confirms: bool, now: Timestamp) {
        if self.settings.directory == Directory::Alone {
            return;
        }

        // Use a set, because up to a thousand addresses are looked up in it.
        let addresses = &BTreeSet::from_iter(addresses.iter().copied());
        // While a site is silent, its name may omit running pods. `handle_names` then tracks absence site by site.
        let absence_counts = self.reaches_every_site(now);
        if !addresses.contains(&self.endpoint.addr) {
            // To join, this replica needs a discovery response from after it registered. One that lacks its own address
            // may be older and miss other new replicas, so it does not count.
            self.note_once(RosterNote::NotListed);
            // A stale response still names older pods, through which this replica may join before it is listed.
            if self.settings.directory == Directory::Name && !self.has_looked() {
                self.record_stale_listing(addresses, now);
                if absence_counts {
                    self.track_absence(addresses, now);
                }
            }
            return;
        }

        if addresses.len() == 1 && (absence_counts || self.peers().next().is_none()) {
            self.confirm_membership(now); // Only we are listed, so no peer could confirm our membership.
        } else if confirms {
            self.confirm(now, now);
        }

        // The empty DNS name of another site may hide running pods, so this response counts as stale too.
        if self.awaits_name(now) {
            let others = addresses - &BTreeSet::from([self.endpoint.addr]);
            return self.record_stale_listing(&others, now);
        }

        self.listed = addresses.clone();
        if self.first_lookup.is_none() {
            self.first_lookup = Some(now);
            // A replica that this lookup omits was dead by now, but may have taken shares of windows before the floor.
            if !self.has_joined() {
                self.floor = safe_floor(now);
                self.changed();
            }
        }

        // Listed addresses are awaited only before the join. Later newcomers introduce themselves.
        if !self.has_joined() || self.withdraw_join_if_outdated(addresses, now) {
            self.expect_listed(addresses, now);
        }

        // A static list never changes, so only DNS can show that a pod has ended.
        if self.settings.directory == Directory::Name {
            self.dismiss_departed(addresses, now);
            if absence_counts {
                self.prove_absence(addresses, now);
            }
        }
    }

    /// Keeps waiting for an address that sends undecodable frames, by restarting its join timeout (`patience`). A
    /// process is running there and may hold a share, so joining without it would exceed the limit.
    pub(crate) fn handle_rejected(&mut self, address: SocketAddr, now: Timestamp) {
        self.placeholders.entry(address).and_modify(|placeholder| placeholder.awaited_since = now);
        if let Some(asked) = self.stale.get_mut(&address) {
            *asked = now;
            self.silence.stale_runs_until.insert(address, now.plus(self.settings.patience));
        }

        // `runs_until` also keeps the pod at that address from being treated as silent, and so from being skipped.
        let there =
            self.members.values_mut().filter(|entry| entry.endpoint.addr == address).map(|entry| &mut entry.watch);
        for watch in there.chain(self.placeholders.get_mut(&address).map(|placeholder| &mut placeholder.watch)) {
            watch.runs_until = now.plus(self.settings.patience);
        }
    }

    /// Returns whether none of the pods listed in DNS has replied to this replica. It is probably cut off or
    /// misconfigured, so a rollout should not continue. This lasts only for `absent_for` (5 minutes by default) after
    /// the start, because the other pods may all be broken and the rollout may be the fix.
    pub(crate) fn is_isolated(&self, now: Timestamp) -> bool {
        self.settings.directory == Directory::Name
            && now.since(self.started) < self.settings.absent_for
            && self.unresolved().next().is_some()
            && self.members.values().all(|entry| entry.ack.is_none())
    }

    /// Returns whether DNS has just listed this new replica alone, and no peer has made contact. The answer may be a
    /// cached one for an earlier pod at this address, and the running pods then find this one within a lookup or two.
    pub(crate) fn may_have_hidden_peers(&self, now: Timestamp) -> bool {
        self.settings.directory == Directory::Name
            && self.listed.len() == 1
            && self.members.is_empty()
            && now.since(self.started) < HIDDEN_PEERS_WAIT
    }

    /// Undoes this replica's join if discovery now lists an unknown address and our first window has not begun. Returns
    /// whether it did.
    ///
    /// We joined on a discovery response that contained our own address, which normally shows that it is fresh. But if
    /// an earlier process had the same address, the response may have come from a cache, and may lack replicas that
    /// have started since (docs/internals/algorithm.md#repeated-lookups).
    fn withdraw_join_if_outdated(&mut self, addresses: &BTreeSet<SocketAddr>, now: Timestamp) -> bool {
        let Some(first) = self.first else { return false };
        // Taking a share of the first window also makes the join final, even before that window starts.
        let has_begun = now >= first || self.max_start >= Some(first);
        if self.settings.directory != Directory::Name || has_begun || self.retired {
            return false;
        }

        let known: BTreeSet<SocketAddr> = self.members.values().map(|entry| entry.endpoint.addr).collect();
        let has_new_address = addresses.iter().any(|address| {
            *address != self.endpoint.addr && !known.contains(address) && !self.placeholders.contains_key(address)
        });
        if !has_new_address {
            return false;
        }

        // Peers have stopped counting this replica before `first`, so the next join must not begin earlier.
        self.min_first = first;
        self.first = None;
        self.changed();
        true
    }

    /// Adds a placeholder for each listed address that has not replied yet. Joining waits for these addresses.
    pub(super) fn expect_listed(&mut self, addresses: &BTreeSet<SocketAddr>, now: Timestamp) {
        let answered = self.members.values().filter(|entry| entry.self_described && entry.alive_after_lookup);
        let answered: BTreeSet<SocketAddr> = answered.map(|entry| entry.endpoint.addr).collect();
        // If no pod has replied, they may all have another gossip key. That shows only once discovery lists this
        // replica and they contact it, so the time before does not count as waiting.
        let has_reply = self.members.values().any(|entry| entry.ack.is_some());

        for address in addresses {
            if *address != self.endpoint.addr && !answered.contains(address) && self.placeholders.len() < MAX_MEMBERS {
                // An address from a stale response has been contacted since then, and that time counts as waiting.
                let asked = if has_reply { self.stale.get(address).copied().unwrap_or(now) } else { now };
                let runs_until = self.silence.stale_runs_until.remove(address).unwrap_or_default();
                self.placeholders.entry(*address).or_insert(Placeholder {
                    awaited_since: asked,
                    watch: Watch { runs_until, ..Watch::new(asked) },
                    ..Placeholder::default()
                });
            }
        }
    }

    /// Stops waiting for addresses whose pods left while this one was starting.
    ///
    /// A newer discovery response may replace the first one, provided that the earliest window we can join is
    /// recomputed with it. An address is dropped only if two sources agree: discovery no longer lists it, and every
    /// replica known at it is gone.
    pub(super) fn dismiss_departed(&mut self, addresses: &BTreeSet<SocketAddr>, now: Timestamp) {
        if self.has_joined() {
            return;
        }

        let left: Vec<SocketAddr> = self
            .unresolved()
            .filter(|address| {
                // If no replica is known at the address, discovery is the only source, so the address stays.
                let mut there = self.members.values().filter(|entry| entry.endpoint.addr == *address).peekable();
                !addresses.contains(address) && there.peek().is_some() && there.all(|entry| entry.gone.is_some())
            })
            .collect();
        for address in left {
            self.dismiss(address, now);
        }
    }

    /// Called as soon as replica `id` replies. If discovery listed its address, removes the placeholder that was
    /// counted as a member in its place until then.
    pub(super) fn resolve_placeholder(&mut self, id: ReplicaId) {
        if self.placeholders.is_empty() {
            return;
        }
        let (Some(first_lookup), Some(entry)) = (self.first_lookup, self.members.get_mut(&id)) else { return };
        // The replica must have named this address itself, and have echoed a frame that we sent after the lookup.
        if entry.self_described
            && entry.alive_after_lookup
            && let Some(mut placeholder) = self.placeholders.remove(&entry.endpoint.addr)
        {
            // The address and the replica are one pod, so the replica stays out of the windows that skipped the
            // address.
            if entry.watch.skipped.last().is_none() {
                placeholder.watch.end(entry.floor.min(entry.counted_from));
                entry.watch.skipped = placeholder.watch.skipped;
            }

            // If the replica that replied started after our first discovery lookup, it may have replaced a process at
            // that address that we never heard from. That process may have taken shares of windows that start before
            // `entry.floor`, so we must take none of those (scenario J3 in docs/internals/algorithm.md section 7). The
            // comparison allows for each clock being off by `EPSILON`.
            if id.started().plus(EPSILON * 2) >= first_lookup {
                self.floor = self.floor.max(entry.floor);
            }

            // If this replica gave up on the address, it now waits for an acknowledgement from that replica instead.
            if let Some(index) = self.given_up_addresses.iter().position(|silent| *silent == entry.endpoint.addr) {
                self.given_up_addresses.swap_remove(index);
                self.given_up_ids.push(id);
            }
        }

        self.update_given_up();
    }

    /// Joins the fleet by setting `first`, unless a reply is still awaited. A replica that joins without some replies
    /// records whom it gave up on. One that discovery does not list yet begins a lease from its sponsors.
    pub(super) fn join(&mut self, running: Timestamp, now: Timestamp) {
        if self.has_joined() || self.retired {
            return;
        }
        if self.is_clock_off() && self.members.is_empty() {
            return; // The peers are not silent: their frames are dropped, because this replica's clock is wrong.
        }

        let RosterSettings { on_silence, patience, .. } = self.settings;
        // With `on_silence: closed`, the wait for a reply never times out.
        let waits = |asked: Timestamp| on_silence != OnSilence::FairShare || now.since(asked) < patience;
        // `missing` are the known replicas that have not acknowledged this one. The wait for one also ends if the rest
        // of the fleet has not heard it for long enough, which `is_overdue` checks.
        let missing = self.members.iter().filter(|(_, entry)| entry.ack.is_none() && entry.gone.is_none());
        if missing.clone().any(|(_, entry)| waits(entry.awaited_since) && !self.is_overdue(&entry.watch, now)) {
            return;
        }

        // Only a lookup that lists this replica, or a sponsor's roster, names every replica that may have a share.
        let sponsored = self.sponsored_from();
        if !self.has_looked() && sponsored.is_none() {
            return;
        }

        // `silent` are the listed addresses that have not replied. With a sponsor, one needs no reply of its own if
        // each replica known there is gone or is awaited under its id.
        let silent = || self.unresolved().filter(|address| sponsored.is_none() || !self.explains(*address));
        // A static list that omits a running replica may omit others too, so it delays the join like a silent peer.
        let is_list_complete = self.unlisted().is_empty();
        let is_awaited =
            |placeholder: &Placeholder| waits(placeholder.awaited_since) && !self.is_overdue(&placeholder.watch, now);
        if silent().any(|address| is_awaited(&self.placeholders[&address]))
            || (!is_list_complete && waits(self.started))
        {
            return;
        }

        let missing: Vec<ReplicaId> = missing.map(|(id, _)| *id).collect();
        // In a cut-off site, a rollout may have replaced a missing replica by a silent address. They count as one pod.
        let replacements = self.replacements_of(&missing, now);
        let silent: Vec<SocketAddr> = silent().filter(|address| !replacements.contains(address)).collect();
        for address in replacements {
            self.dismiss(address, now);
        }

        let earliest = if missing.is_empty() && silent.is_empty() && is_list_complete {
            // No replica is known to have ended, so `first_window: admit` allows shares of the running windows.
            if self.is_cold_start() {
                self.floor = running;
            }
            // `floor` is the earliest window start that is safe according to discovery alone: replicas that we have
            // never heard of may have shares of earlier windows. A sponsor, a running member that we join through,
            // knows all such replicas, so with one we may start earlier.
            let by_directory = self.has_looked() && self.unresolved().next().is_none();
            sponsored.into_iter().chain(by_directory.then_some(self.floor)).min().unwrap_or(self.floor)
        } else {
            // We are joining without some replies. Recompute our earliest window (`floor`) from the current time,
            // because an unreachable replica may have taken shares and died at any moment since we started (scenario J2
            // in docs/internals/algorithm.md section 7).
            self.floor = self.floor.max(safe_floor(now));
            // The log leaves out skipped members, because the skip has its own log line.
            let ids = missing.iter().filter(|id| !self.members[id].watch.is_skipped()).map(ToString::to_string);
            let addresses = silent.iter().filter(|address| !self.placeholders[address].watch.is_skipped());
            let names: Vec<String> = ids.chain(addresses.map(ToString::to_string)).collect();
            if !names.is_empty() || !is_list_complete {
                self.notes.push(RosterNote::GaveUp { silent: names });
            }

            self.given_up_ids = missing;
            self.given_up_addresses = silent.clone();
            self.floor
        };

        // Dismissed addresses still count in the windows before their `gone` time, and silent ones until they reply.
        self.placeholders.retain(|address, placeholder| placeholder.gone.is_some() || silent.contains(address));
        // Acknowledgements, departures and a state file can each rule out further windows.
        let first = earliest.max(self.known_frozen());
        self.first = Some(first);
        self.begin_lease();
        self.notes.push(RosterNote::Joined { first });
        self.changed();
    }

    /// Returns the earliest window start that is not ruled out for this replica by a known one, by a state file, or by
    /// what it has already announced to its peers (`min_first`).
    pub(super) fn known_frozen(&self) -> Timestamp {
        let dismissed = self.placeholders.values().filter_map(|placeholder| placeholder.gone);
        let known = self.members.values().flat_map(|entry| [entry.ack, entry.gone]).flatten().chain(dismissed);
        known.fold(self.unfrozen().max(self.min_first), Timestamp::max)
    }

    /// Returns the earliest window start from which any known replica takes shares, once this one has joined.
    pub(crate) fn earliest_first(&self) -> Option<Timestamp> {
        Some(self.members.values().filter_map(|entry| entry.first).fold(self.first?, Timestamp::min))
    }

    pub(crate) const fn first_window(&self) -> FirstWindow {
        self.settings.first_window
    }

    #[cfg(feature = "pod")]
    pub(crate) const fn on_silence(&self) -> OnSilence {
        self.settings.on_silence
    }

    /// Returns whether this joining replica may take a share of the window already in progress (`first_window: admit`).
    /// Every address that discovery ever listed must have replied, and no known replica may have left or died. Then
    /// either the whole fleet is new, or the peers that are already running name a later first window for this replica
    /// anyway.
    fn is_cold_start(&self) -> bool {
        self.settings.first_window == FirstWindow::Admit
            && self.has_looked()
            && self.placeholders.is_empty()
            && self.unknown_stale().next().is_none()
            && self.members.values().all(|entry| entry.ack.is_some() && entry.gone.is_none())
    }

    /// Removes replicas that have since replied or are gone from the list of those that this replica gave up waiting
    /// for when it joined. Its shares are rounded down while such a replica might not count it as a member, so this
    /// also records the first window for which that no longer applies (`ranked_from`).
    pub(super) fn update_given_up(&mut self) {
        let members = &self.members;
        let first = self.first.unwrap_or_default();
        self.given_up_ids.retain(|id| {
            let Some(entry) = members.get(id) else { return false };
            // A peer stays on the list until it has acknowledged this replica or is gone.
            let Some(counts_me) = entry.ack.or(entry.gone) else { return true };

            // Keep rounding our share down until this peer counts us as a member, and also until `floor`, the
            // earliest window in which it may take a share. A previous process at its address may have taken shares
            // of windows before that.
            let until = counts_me.max(entry.floor);
            // The windows that it was left out of are divided without it anyway.
            let unsure = entry.watch.skipped.gaps(first..until).last().map(|gap| gap.end);
            self.ranked_from = self.ranked_from.max(unsure.unwrap_or(first.min(until)));
            self.formerly_given_up.push(*id);
            false
        });
    }

    /// Returns the earliest window start at which this joined replica counts a replica that it knows only from a peer.
    pub(super) fn count_introduced_from(&self, member: &Member, sender: &Member, now: Timestamp) -> Timestamp {
        // Replicas that join together count each other in every window, until each has announced its first one. So
        // none of them may get a window that opens before those announcements arrive, or a share would go unused.
        let is_sender_joining = sender.counts == Timestamp::ZERO;
        let may_have_shares = member.gone.is_some() || self.placeholders.contains_key(&member.slot.addr);
        if is_sender_joining && !may_have_shares {
            // The new replica ignores an acknowledgement that is too far ahead of its own clock.
            let slowest_clock = member.id.started().max(now.minus(EPSILON * 2));
            return unopened_floor(now).min(latest_plausible_ack(slowest_clock));
        }

        // A new replica begins no earlier than the sender counts it. Counting it in earlier windows would leave a
        // share unused. The sender may have learned of it late, so the delay ends at the floor with which it started.
        // share unused.
        member.counts.min(safe_floor(member.id.started()))
    }

    /// Returns the addresses of live replicas that are missing from the static list. If there are any, the list is
    /// incomplete and cannot be relied on for joining.
    pub(super) fn unlisted(&self) -> Vec<SocketAddr> {
        if self.settings.directory != Directory::Static || self.first_lookup.is_none() {
            return Vec::new();
        }
        self.members
            .values()
            .filter(|entry| entry.self_described && entry.gone.is_none() && !self.listed.contains(&entry.endpoint.addr))
            .map(|entry| entry.endpoint.addr)
            .collect()
    }
}
