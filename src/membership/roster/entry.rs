//! The roster's record of one other member.

use super::watch::Watch;
use crate::message::Endpoint;
use crate::quota::{StableHash, Timestamp};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Entry {
    pub(super) endpoint: Endpoint,
    /// The hasher's state after hashing this member's id. Cached, because the hash that ranks the member in each window
    /// continues from this state.
    pub(super) hash: StableHash,
    /// We count this replica as a member in windows that start at or after this time.
    pub(super) counted_from: Timestamp,
    /// If this replica has left or died, it takes no share of windows that start at or after this time.
    pub(super) gone: Option<Timestamp>,
    /// The start of the first window in which this peer counts us as a member, once it has acknowledged us.
    pub(super) ack: Option<Timestamp>,
    /// Whether this member's node name and address (`endpoint`) came from the member itself, rather than from another peer.
    pub(super) self_described: bool,
    /// Whether this peer has acknowledged a gossip frame that we sent after our first discovery lookup. That proves
    /// that it has not been replaced by a newer process at the same address.
    pub(super) alive_after_lookup: bool,
    /// Whether this peer's acknowledgement of us as a member was ignored, because it would count us only from a window
    /// implausibly far in the future.
    pub(super) ack_too_far_ahead: bool,
    /// Whether we have already reported that this peer has the same node name as this replica.
    pub(super) duplicate_node_reported: bool,
    /// The first window start from which this peer takes shares, once it has itself told us that it has joined.
    pub(super) first: Option<Timestamp>,
    /// Whether this peer has itself announced that it left or was declared dead, as opposed to another peer reporting
    /// it.
    pub(super) announced_gone: bool,
    /// This peer takes no share of windows that start before this time. If it may have started after our first
    /// discovery lookup, neither do we: it may have replaced a process that we never heard from, and that took shares
    /// of those windows.
    pub(super) floor: Timestamp,
    /// The latest revision of this peer's member list (roster) that we have received.
    pub(super) received_revision: u64,
    /// The latest revision of our member list (roster) that this peer has acknowledged.
    pub(super) acked_revision: u64,
    /// The latest revision of our member list (roster) that had the same hash as this peer's list. The peer needs no
    /// updates about other members up to that revision.
    pub(super) digest_revision: u64,
    /// The revision number of our member list (roster) at this entry's last change: the peer was added, sent its own
    /// name and address, or was declared gone.
    pub(super) changed_in: u64,
    /// When we last received anything new from this peer, directly or relayed by another.
    pub(super) last_seen: Timestamp,
    /// Since when this peer has been missing from discovery (the DNS records of the Kubernetes headless Service).
    pub(super) absent_since: Option<Timestamp>,
    /// When this replica started waiting for this peer's reply in order to join. The join timeout (`patience`) counts
    /// from this time.
    pub(super) awaited_since: Timestamp,
    /// The time at which we sent the latest gossip frame that this peer has acknowledged (echoed). The peer was
    /// therefore alive at that time.
    pub(super) echo: Timestamp,
    /// Set if this peer can be our sponsor: a running member that acknowledged us before we joined, and whose member
    /// list lets us join without waiting for DNS to list us. The value is the start of the first window in which the
    /// peer takes a share.
    pub(super) sponsor: Option<Timestamp>,
    /// Whether another member told us, before we joined the fleet, that this replica had left or died.
    pub(super) reported_gone: bool,
    /// Whether we joined through this peer before discovery listed us. Until discovery lists us, we take shares of
    /// windows only while at least one such peer keeps replying.
    pub(super) grants_lease: bool,
    pub(super) watch: Watch,
}

impl Entry {
    /// Returns whether this member has itself reported that it has joined.
    pub(super) const fn has_joined(&self) -> bool {
        self.first.is_some()
    }

    pub(super) fn counts_in(&self, start: Timestamp) -> bool {
        self.counted_from <= start && self.gone.is_none_or(|gone| gone > start)
    }
}

/// Stands in for the unknown replica at an address that discovery lists, until a replica replies from that address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Placeholder {
    /// When we started waiting for a reply from this address. The join timeout (`patience`) counts from here.
    pub(super) awaited_since: Timestamp,
    pub(super) absent_since: Option<Timestamp>,
    /// The first window start from which this address no longer counts as a member. Set when an operator forgets it, or
    /// when discovery drops it before it has replied.
    pub(super) gone: Option<Timestamp>,
    /// Whether a replica that is not gone is known at this address. `watch` is then a copy of that replica's.
    pub(super) is_occupied: bool,
    pub(super) watch: Watch,
}

impl Placeholder {
    pub(super) fn counts_in(&self, start: Timestamp) -> bool {
        self.gone.is_none_or(|gone| gone > start)
    }
}
