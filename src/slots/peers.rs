//! The state of each peer, and the number of slots that a replica must leave to its peers.
//!
//! A *live* peer sees every ticket, and counts with the slots that it holds. Any other peer may be running requests
//! that this replica cannot see, so it counts with at least its *share* of the limit.

use std::collections::BTreeMap;
use std::time::Duration;

use super::message::{Entry, Holding, Id, Key, Ticket};
use super::stream::Stream;
use crate::quota::{Timestamp, mix};

/// A peer stays live for this long after it has become unreachable, so that packet loss does not change the view. No
/// new ticket can start in the meantime.
const LIVE_FOR: Duration = Duration::from_secs(1);

/// An unreachable peer keeps its slots and tickets for this long, so a shorter outage never exceeds a limit. It is also
/// how long a new replica waits for peers that do not reply.
pub(super) const REMEMBERED_FOR: Duration = Duration::from_secs(5);

/// If a limit does not divide evenly, the replicas take turns of this length to get the remainder. A dead replica
/// therefore cannot block a limit of 1 until its death is confirmed.
const TURN_MS: u64 = 8_000;

/// The fleet, as the roster describes it.
#[derive(Clone, Debug, Default)]
pub(crate) struct View {
    pub(crate) peers: Vec<PeerView>,
    /// Whether discovery has finished, so that `peers` has every replica that started earlier.
    pub(crate) is_discovered: bool,
    pub(crate) has_share: bool,
    pub(crate) is_leaving: bool,
    /// The longest round trip to a reachable peer.
    pub(crate) round_trip: Duration,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerView {
    pub(crate) id: Id,
    pub(crate) has_share: bool,
    pub(crate) is_reachable: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum State {
    /// It has not been reachable yet. It waits for this replica before it starts a request, so it does not count.
    #[default]
    New,
    Live,
    /// It counts with its share, or with the slots that it last reported if those are more.
    Unreachable,
    /// It has been unreachable for [`REMEMBERED_FOR`], and counts with its share.
    Forgotten,
    /// It has left without any slots.
    Closed,
}

impl State {
    /// Returns whether the peer's reported slots count, and its tickets are in the queues.
    pub(super) const fn is_remembered(self) -> bool {
        matches!(self, Self::Live | Self::Unreachable)
    }

    const fn is_silent(self) -> bool {
        matches!(self, Self::Unreachable | Self::Forgotten)
    }
}

#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone, Hash))]
pub(super) struct Peer {
    pub(super) state: State,
    pub(super) has_share: bool,
    /// When it was last reachable, or else when it became known.
    pub(super) reached_at: Timestamp,
    pub(super) stream: Stream,
    pub(super) holdings: BTreeMap<Key, Holding>,
    pub(super) tickets: BTreeMap<Ticket, (Key, Entry)>,
    /// Whether all of its latest snapshot has arrived.
    pub(super) is_complete: bool,
    /// The ticket that ended our latest snapshot. Once the peer has seen it, what we know of the peer is recent.
    pub(super) snapshot: Ticket,
    /// Our latest ticket that it has seen.
    pub(super) seen: Ticket,
    /// Its latest ticket that we have seen.
    pub(super) latest: Ticket,
    pub(super) digest: u64,
}

impl Peer {
    /// Returns the state that follows from the time since the peer was reachable.
    pub(super) fn next_state(&self, is_reachable: bool, now: Timestamp) -> State {
        let silence = now.since(self.reached_at);
        match self.state {
            State::Closed => State::Closed,
            _ if is_reachable => State::Live,
            _ if silence >= REMEMBERED_FOR => State::Forgotten,
            State::Live if silence >= LIVE_FOR => State::Unreachable,
            state => state,
        }
    }

    const fn is_synced(&self) -> bool {
        self.is_complete && self.seen >= self.snapshot
    }
}

/// The slots of one semaphore that are not available to this replica.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Taken {
    pub(super) held: u64,
    /// The part of `held` that live peers hold as spares. They release them when they see a ticket that does not fit.
    pub(super) spares: u64,
    /// The part of `held` that is only the share of a peer that may be back in a moment.
    pub(super) doubtful: u64,
}

#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone, Hash))]
pub(super) struct Peers {
    pub(super) me: Id,
    pub(super) has_share: bool,
    pub(super) all: BTreeMap<Id, Peer>,
}

impl Peers {
    pub(super) fn live(&self) -> impl Iterator<Item = &Peer> {
        self.all.values().filter(|peer| peer.state == State::Live)
    }

    pub(super) fn live_streams(&mut self) -> impl Iterator<Item = &mut Stream> {
        self.all.values_mut().filter(|peer| peer.state == State::Live).map(|peer| &mut peer.stream)
    }

    /// Returns the latest ticket of this replica that all live peers have seen.
    pub(super) fn seen(&self) -> Ticket {
        self.live().map(|peer| if peer.is_synced() { peer.seen } else { 0 }).min().unwrap_or(Ticket::MAX)
    }

    /// Returns a digest of this replica and its live peers.
    pub(super) fn digest(&self) -> u64 {
        let live = self.all.iter().filter(|(_, peer)| peer.state == State::Live).map(|(id, _)| *id);
        live.chain([self.me]).map(hash).fold(0, u64::wrapping_add)
    }

    /// Returns whether this replica and its live peers are all live for one another, and for no other replica.
    fn agree(&self) -> bool {
        let digest = self.digest();
        self.live().all(|peer| peer.digest == digest)
    }

    /// Returns whether this replica knows the slots of every peer, and its peers know of no other replica.
    pub(super) fn are_all_known(&self) -> bool {
        let is_known = |peer: &Peer| peer.state == State::Closed || (peer.state == State::Live && peer.is_synced());
        self.all.values().all(is_known) && self.agree()
    }

    /// Returns the slots that peers hold or may hold.
    pub(super) fn taken(&self, key: Key, limit: u32, now: Timestamp) -> Taken {
        let mut taken = Taken::default();
        let mut order = None;
        for (id, peer) in &self.all {
            let holding = peer.holdings.get(&key).filter(|_| peer.state.is_remembered()).copied().unwrap_or_default();
            if peer.state.is_silent() {
                let order = order.get_or_insert_with(|| self.order(key, now.unix_ms() / TURN_MS));
                let unused = u64::from(share(order, *id, limit).saturating_sub(holding.held));
                taken.held += u64::from(holding.held) + unused;
                taken.doubtful += if peer.state.is_remembered() { unused } else { 0 };
            } else {
                taken.held += u64::from(holding.held);
                taken.spares += u64::from(holding.held.saturating_sub(holding.running));
            }
        }
        taken
    }

    /// Returns how many slots this replica may hold. If a peer is silent, and the live ones do not all have the same
    /// view, a replica that this one cannot reach may be borrowing from the same peers. It then keeps to its share.
    pub(super) fn max_held(&self, key: Key, limit: u32, now: Timestamp) -> u32 {
        if self.all.values().any(|peer| peer.state.is_silent()) && !self.agree() {
            return share(&self.order(key, now.unix_ms() / TURN_MS), self.me, limit);
        }
        limit
    }

    /// Returns how many slots this replica keeps as spares while it is idle. It does not depend on the time, so that an
    /// idle limit causes no messages.
    pub(super) fn idle_share(&self, key: Key, limit: u32) -> u32 {
        share(&self.order(key, 0), self.me, limit)
    }

    /// Returns the replicas that have a share, in an order on which all replicas agree.
    fn order(&self, key: Key, turn: u64) -> Vec<(u64, Id)> {
        let members =
            self.all.iter().filter(|(_, peer)| peer.has_share && !matches!(peer.state, State::New | State::Closed));
        let members = members.map(|(id, _)| *id).chain(self.has_share.then_some(self.me));
        let seed = mix(mix(key.limit ^ mix(turn)) ^ key.caller);
        let mut order: Vec<_> = members.map(|id| (mix(hash(id) ^ seed), id)).collect();
        order.sort_unstable();
        order
    }
}

/// Returns a replica's share by rank (docs/algorithm.md section 2).
fn share(order: &[(u64, Id)], id: Id, limit: u32) -> u32 {
    let members = order.len() as u64;
    let rank = order.iter().position(|(_, member)| *member == id);
    rank.map_or(0, |rank| ((u64::from(limit) + members - 1 - rank as u64) / members) as u32)
}

const fn hash(id: Id) -> u64 {
    mix(mix(!id as u64) ^ (id >> 64) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pods of all releases must agree on these values. They were computed by an independent implementation.
    #[test]
    fn ranks_are_stable() {
        let peers = Peers { me: 1 << 64 | 2, has_share: true, all: BTreeMap::new() };
        assert_eq!(peers.order(Key { limit: 3, caller: 4 }, 40_000 / TURN_MS), [(0xd570_10a3_9697_c7e0, peers.me)]);
        assert_eq!([7, 8, 9].map(|id| share(&[(0, 7), (1, 8), (2, 9)], id, 10)), [4, 3, 3]);
    }
}
