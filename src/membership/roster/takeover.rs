//! The roster's conditions for a *takeover*, in which the pods take the quota that is neither known to be used, nor held
//! by a pod that still counts (docs/internals/takeover.md). A pod counts until it is gone or skipped.

use std::net::SocketAddr;
use std::ops::Range;

use super::Roster;
use super::report::RosterNote;
use super::settings::{FirstWindow, LostPods};
use crate::message::ReplicaId;
use crate::message::silence::Subject;
use crate::quota::Timestamp;

impl Roster {
    pub(crate) const fn set_whole_limit(&mut self, is_whole_limit: bool) {
        self.silence.is_whole_limit = is_whole_limit;
    }

    /// Applies `first_window` to a replica that is never attached.
    #[cfg(feature = "pod")]
    pub(crate) fn set_first_window_alone(&mut self, first_window: FirstWindow) {
        self.silence.waits_alone = first_window == FirstWindow::Wait;
    }

    /// Adopts the settings of the standalone roster that this one replaces, which its own `settings` do not carry.
    pub(crate) const fn inherit_settings(&mut self, standalone: &Self) {
        self.silence.lost_pods = standalone.silence.lost_pods;
        self.silence.is_whole_limit = standalone.silence.is_whole_limit;
    }

    /// Returns `first_window` as it is configured, also for a replica that is never attached.
    pub(crate) const fn chosen_first_window(&self) -> FirstWindow {
        if self.silence.waits_alone { FirstWindow::Wait } else { self.settings.first_window }
    }

    /// Returns whether this replica stores the fleet's usage, which a takeover after a restart needs.
    pub(crate) fn stores_usage(&self) -> bool {
        self.silence.is_whole_limit || self.allows_takeover()
    }

    /// Returns whether this replica's settings allow takeovers.
    pub(crate) fn allows_takeover(&self) -> bool {
        self.lost_pods() != LostPods::Keep
    }

    /// Returns whether this replica may take over quota now.
    pub(crate) fn takes_over(&self, now: Timestamp) -> bool {
        let is_member = self.has_joined() && self.own_gone.is_none();
        self.allows_takeover() && is_member && self.clock_off.is_none() && !self.is_fenced(now)
    }

    /// Returns whether a member is skipped at the moment.
    pub(crate) fn is_skipped(&self, id: ReplicaId) -> bool {
        self.members.get(&id).is_some_and(|entry| entry.watch.is_skipped())
    }

    /// Returns whether a listed address that has not replied is skipped at the moment.
    pub(crate) fn is_address_skipped(&self, address: SocketAddr) -> bool {
        self.placeholders.get(&address).is_some_and(|placeholder| placeholder.watch.is_skipped())
    }

    /// Returns how many listed addresses have not replied, and still count.
    pub(crate) fn counted_addresses(&self) -> u64 {
        let addresses = self.watches().filter(|(subject, _)| matches!(subject, Subject::Address(_)));
        addresses.filter(|(_, watch)| !watch.is_skipped()).count() as u64
    }

    /// Returns when the newest replica on the roster started, which may be this one.
    pub(crate) fn newest_start(&self) -> Timestamp {
        self.members.keys().next_back().map_or(self.me, |id| self.me.max(*id)).started()
    }

    /// Returns whether a peer that has not joined yet can still take a share of the running windows.
    pub(crate) fn may_join_running_windows(&self, id: ReplicaId, now: Timestamp) -> bool {
        self.members.get(&id).is_some_and(|entry| !entry.has_joined() && entry.counts_in(now))
    }

    /// Returns the addresses that have never replied, if they no longer close budgets and callers' long windows. That
    /// needs a majority without them, and `patience` to have passed.
    pub(crate) fn overdue_addresses(&self, now: Timestamp) -> Vec<SocketAddr> {
        let has_waited = |since: Timestamp| now.since(since) >= self.settings.patience;
        if !self.takes_over(now) || !has_waited(self.started) || !self.outnumbers_silent_pods(now) {
            return Vec::new();
        }

        // These addresses are skipped but still count as members. `never_heard` adds those that no longer do.
        let awaited = self.watches().filter_map(|(subject, watch)| match subject {
            Subject::Address(address) if watch.is_skipped() && has_waited(watch.seen.asked) => Some(address),
            _ => None,
        });
        awaited.chain(self.never_heard()).collect()
    }

    /// Returns whether [`Roster::overdue_addresses`] is going to release an address when `patience` has passed.
    pub(crate) fn awaits_overdue_address(&self, now: Timestamp) -> bool {
        let has_silent_address = self.unresolved().chain(self.never_heard()).any(|address| !self.has_known(address));
        let is_early = now.since(self.started) < self.settings.patience.saturating_add(self.silence.own_wait());
        self.allows_takeover() && has_silent_address && is_early && self.outnumbers_silent_pods(now)
    }

    /// Returns whether more than half of all pods reply.
    fn outnumbers_silent_pods(&self, now: Timestamp) -> bool {
        let members = self.members.values().filter(|entry| entry.gone.is_none());
        let replying = 1 + members.filter(|entry| now.since(entry.echo) < self.silence.own_wait()).count();
        self.is_majority(replying)
    }

    /// Returns whether so many are more than half of all pods, counting the addresses that have been written off.
    pub(crate) fn is_majority(&self, pods: usize) -> bool {
        2 * pods > 1 + self.watches().count() + self.never_heard().count()
    }

    /// Returns whether one of two pods may skip the other. Like two sites, they can then each use the whole limit.
    pub(super) fn allows_pair_takeover(&self) -> bool {
        self.lost_pods() == LostPods::Failover
    }

    /// Handles a peer's notice that it has skipped this replica. If this replica skipped the peer at the same time,
    /// each of them has used the other's quota.
    pub(super) fn note_mutual_takeover(&mut self, peer: ReplicaId, theirs: &Range<Timestamp>) {
        let allows_takeover = self.allows_takeover();
        let Some(watch) = self.members.get_mut(&peer).map(|entry| &mut entry.watch) else { return };
        let Some(own) = watch.skipped.last() else { return };

        let overlaps = own.start < theirs.end && theirs.start < own.end;
        // The peer repeats its notice, so report each of this replica's skips only once.
        let is_new = watch.mutual_since != Some(own.start);
        if allows_takeover && overlaps && is_new {
            watch.mutual_since = Some(own.start);
            self.silence.mutual_takeovers += 1;
            self.notes.push(RosterNote::MutualTakeover { pod: self.describe(Subject::Replica(peer)) });
        }
    }

    /// Returns how often this replica has met a peer again after each had taken over from the other.
    #[cfg(feature = "pod")]
    pub(crate) const fn mutual_takeovers(&self) -> u64 {
        self.silence.mutual_takeovers
    }
}
