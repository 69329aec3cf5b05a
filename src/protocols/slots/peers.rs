//! The state of each peer, and the number of slots that a replica must leave to its peers.
//!
//! A *live* peer sees every ticket, and counts with the slots that it holds. Any other peer may be running requests
//! that this replica cannot see, so it counts with at least its *share* of the limit. While a peer is silent,
//! only the replicas that *lead*, a majority that agrees, may go beyond their own shares.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::time::Duration;

use super::message::{Entry, Holding, Id, Key, Ticket};
use super::stream::Stream;
use crate::membership::share::share_by_rank;
use crate::quota::{Timestamp, mix};

/// A peer stays live for this long after it has become unreachable, so that packet loss does not change the view. No
/// new ticket can start in the meantime.
const LIVE_FOR: Duration = Duration::from_secs(1);

/// An unreachable peer keeps its slots and tickets for this long, so a shorter outage never exceeds a limit. It is also
/// how long a new replica waits for peers that do not reply.
pub(super) const REMEMBERED_FOR: Duration = Duration::from_secs(5);

/// The fleet, as the roster describes it.
#[derive(Clone, Debug, Default)]
pub(crate) struct View {
    pub(crate) peers: Vec<Holder>,
    /// Whether discovery has finished, so that `peers` has every replica that started earlier.
    pub(crate) is_discovered: bool,
    pub(crate) has_share: bool,
    /// This replica has announced its departure. It starts requests until it `is_leaving`.
    pub(crate) is_retired: bool,
    pub(crate) is_leaving: bool,
    /// Whether a peer has been lost for so long that each idle caller may start one request.
    pub(crate) fails_over: bool,
    /// The longest round trip to a reachable peer.
    pub(crate) round_trip: Duration,
    /// The time between ticks.
    pub(crate) interval: Duration,
}

/// A peer, or a listed address that has not replied, which may hold slots.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Holder {
    pub(crate) id: Id,
    pub(crate) has_share: bool,
    pub(crate) is_retired: bool,
    pub(crate) is_reachable: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum State {
    /// Never reachable so far. It waits for this replica before it starts a request, so it does not count.
    #[default]
    New,
    Live,
    /// The peer counts with its share, or with the slots that it last reported if those are more.
    Unreachable,
    /// The peer has been unreachable for [`REMEMBERED_FOR`], and counts with its share.
    Forgotten,
    /// The peer has left without any slots.
    Closed,
}

impl State {
    /// Returns whether the peer's reported slots count, and its tickets are in the queues.
    pub(super) const fn is_remembered(self) -> bool {
        matches!(self, Self::Live | Self::Unreachable)
    }

    pub(super) const fn is_silent(self) -> bool {
        matches!(self, Self::Unreachable | Self::Forgotten)
    }
}

#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone, Hash))]
pub(super) struct Peer {
    pub(super) state: State,
    pub(super) has_share: bool,
    pub(super) is_retired: bool,
    /// Whether the peer has sent a snapshot. A further one shows that it took this replica for silent in between.
    pub(super) has_reset: bool,
    /// When the peer was last reachable, or else when it became known.
    pub(super) reached_at: Timestamp,
    pub(super) stream: Stream,
    pub(super) holdings: BTreeMap<Key, Holding>,
    pub(super) tickets: BTreeMap<Ticket, (Key, Entry)>,
    /// Whether all of the peer's latest snapshot has arrived.
    pub(super) is_complete: bool,
    /// The ticket that ended our latest snapshot. Once the peer has seen it, what we know of the peer is recent.
    pub(super) snapshot: Ticket,
    /// Our latest ticket that the peer has seen.
    pub(super) seen: Ticket,
    /// The peer's latest ticket that we have seen.
    pub(super) latest: Ticket,
    /// The peer's latest digest of itself and its live peers.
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

    /// Returns whether this replica has all of the peer's snapshot, and the peer has seen this replica's.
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
    /// The part of `held` that is left to silent peers.
    pub(super) silent: u64,
    /// Whether the oldest ticket may start without a share, if this replica holds no slot. No live peer holds one.
    pub(super) allows_one: bool,
}

#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone, Hash))]
pub(super) struct Peers {
    pub(super) me: Id,
    pub(super) is_retired: bool,
    pub(super) has_share: bool,
    pub(super) fails_over: bool,
    pub(super) all: BTreeMap<Id, Peer>,
    /// Until this time, a peer counts as having just returned. It may have been in a majority without this replica.
    pub(super) returned_until: Timestamp,
    /// Until this time, a silent peer counts as just replaced. Its successor may have stopped waiting for this replica.
    pub(super) replaced_until: Timestamp,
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
        // A peer counts as having seen none (0) until both snapshots have arrived. Without live peers, all are seen.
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
    pub(super) fn taken(&self, key: Key, limit: u32) -> Taken {
        let mut taken = Taken::default();
        let share = LazyCell::new(|| self.share(limit));
        for peer in self.all.values() {
            let reported = if peer.state.is_remembered() { peer.holdings.get(&key) } else { None };
            let holding = reported.copied().unwrap_or_default();
            taken.held += u64::from(holding.held);
            if peer.state.is_silent() {
                // A silent peer may have started requests up to its share since its last report.
                let unused = if peer.has_share { u64::from(share.saturating_sub(holding.held)) } else { 0 };
                taken.held += unused;
                taken.silent += u64::from(holding.held) + unused;
                taken.doubtful += if peer.state.is_remembered() { unused } else { 0 };
            } else {
                taken.spares += u64::from(holding.held.saturating_sub(holding.running));
            }
        }

        // A small limit gives each replica a share of zero. So in a long outage, a caller that holds no slot on a live
        // peer is left one. The caller 0 is a deployment. The outage is long once all silent peers are forgotten.
        if self.fails_over && key.caller != 0 && taken.held == taken.silent && !self.has_unreachable() {
            taken.held = taken.held.min(limit.saturating_sub(1).into());
            taken.silent = taken.held;
            taken.allows_one = true;
        }
        taken
    }

    /// Returns the shares of the silent peers that this replica has skipped. A live peer may still leave those to them.
    pub(super) fn skipped_shares(&self, limit: u32) -> u64 {
        let is_skipped = |peer: &&Peer| peer.state.is_silent() && !peer.has_share && !peer.is_retired;
        let skipped = self.all.values().filter(is_skipped).count() as u64;
        let all = self.members().count() as u64 + skipped;
        skipped * (u64::from(limit) / all.max(1))
    }

    /// Returns how many slots this replica may hold.
    pub(super) fn max_held(&self, limit: u32) -> u32 {
        if !self.has_silent() || self.leads() {
            limit
        } else if self.has_share {
            self.share(limit)
        } else {
            0
        }
    }

    /// Returns whether tickets may start. A peer that has just become silent may be starting requests in a majority of
    /// its own, and a member of both majorities shows that by returning. The successor of a silent peer may be running
    /// requests before it is live here.
    pub(super) fn may_start(&self, now: Timestamp) -> bool {
        let knows_successors = || self.agree() && self.all.values().all(|peer| peer.state != State::New);
        (!self.has_unreachable() || (self.leads() && now >= self.returned_until))
            && (now >= self.replaced_until || knows_successors())
    }

    /// Returns how many slots this replica keeps as spares while it is idle: its part by rank
    /// (docs/internals/algorithm.md section 2).
    pub(super) fn idle_share(&self, key: Key, limit: u32) -> u32 {
        // The order depends on the semaphore, so that the remainders of different limits go to different replicas.
        let position = |id: Id| (mix(hash(id) ^ mix(mix(key.limit ^ mix(0)) ^ key.caller)), id);
        let before = self.members().filter(|(id, _)| position(*id) < position(self.me)).count() as u64;
        if self.has_share { share_by_rank(limit.into(), self.members().count() as u64, before) as u32 } else { 0 }
    }

    pub(super) fn has_silent(&self) -> bool {
        self.all.values().any(|peer| peer.state.is_silent())
    }

    /// Returns whether this replica is in the minority of a long outage, so that waiting gains it no slot.
    pub(super) fn is_outvoted(&self) -> bool {
        self.has_silent() && !self.has_unreachable() && self.agree() && !self.leads()
    }

    fn has_unreachable(&self) -> bool {
        self.all.values().any(|peer| peer.state == State::Unreachable)
    }

    /// Returns whether this replica and its live peers agree, and are a majority. A tie goes to the lowest id.
    fn leads(&self) -> bool {
        let mut all = 0;
        let mut live = 0;
        for (_, is_live) in self.members() {
            all += 1;
            live += u32::from(is_live);
        }

        let has_lowest = || self.members().min().is_none_or(|(_, is_live)| is_live);
        (2 * live > all || (2 * live == all && has_lowest())) && self.agree()
    }

    fn share(&self, limit: u32) -> u32 {
        limit / self.members().count().max(1) as u32
    }

    /// Returns the replicas that divide a limit, and whether each is live. A new one cannot join the roster while a peer
    /// is silent, so in a long outage it counts without that. Otherwise a rollout would leave all to the silent peer.
    fn members(&self) -> impl Iterator<Item = (Id, bool)> {
        // In a long outage, all silent peers are `Forgotten` and none is still `Unreachable`.
        let counts_new = self.has_silent() && !self.has_unreachable();
        let counts = move |peer: &Peer| match peer.state {
            State::New | State::Closed => false,
            state => peer.has_share || (counts_new && state == State::Live && !peer.is_retired),
        };
        let peers = self.all.iter().filter(move |(_, peer)| counts(peer));
        let me = (self.has_share || (counts_new && !self.is_retired)).then_some((self.me, true));
        peers.map(|(id, peer)| (*id, peer.state == State::Live)).chain(me)
    }
}

const fn hash(id: Id) -> u64 {
    mix(mix(!id as u64) ^ (id >> 64) as u64)
}
