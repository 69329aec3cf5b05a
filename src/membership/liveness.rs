//! Peer reachability, round-trip time and clock skew, derived from frame headers.
//!
//! Reachability decides which peers are asked for quota and get replies. It does not affect a window's members, which
//! the roster decides, so a briefly unreachable peer keeps its share.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use super::roster::MAX_MEMBERS;
use super::time::Time;
use crate::message::{Contact, ReplicaId};
use crate::quota::{EPSILON, Timestamp};

/// The number of ticks without a frame after which a peer is no longer asked for quota. A peer sends at least every
/// second tick, so this means three missed frames in a row.
const REACHABLE_TICKS: u32 = 6;

/// The number of ticks after its first frame in which a peer is new: 2 s by default.
const NEW_TICKS: u32 = 20;

/// How long to remember that an address sent a frame that could not be decrypted or decoded. A peer that gets no reply
/// retries once a second, so the record does not expire while the problem lasts.
const REJECTED_FOR: Duration = Duration::from_secs(60);

/// How long to remember a silent sender that is not on the roster. It exceeds every timeout that reads its state.
const UNKNOWN_FOR: Duration = Duration::from_secs(600);

/// Connection state for one peer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Peer {
    /// When its first frame arrived.
    first_seen: Timestamp,
    /// When its last frame arrived that showed that it runs.
    pub(crate) last_seen: Timestamp,
    /// When any of its frames last arrived.
    arrived_at: Timestamp,
    /// The latest send time in its frames, by its own clock.
    sent_at: Timestamp,
    /// When we sent the latest frame that the peer has confirmed receiving, by echoing its timestamp.
    pub(crate) echo: Timestamp,
    pub(crate) rtt_ms: u64,
    /// The round trip of the link alone. Between idle peers, `rtt_ms` also includes the wait for their next heartbeat.
    pub(crate) network_round_trip: Option<Duration>,
    /// The peer's clock minus this replica's, in milliseconds.
    pub(crate) skew_ms: i64,
    pub(crate) contact: Option<Contact>,
    /// How far this replica has got in relaying other replicas' usage reports to this peer, as a sequence number in the
    /// log of changed reports.
    pub(crate) relayed: u64,
    /// When this peer was last sent our member list (roster). `roster_tries` counts the consecutive sends that it has
    /// not acknowledged.
    pub(crate) roster_sent: Timestamp,
    pub(crate) roster_tries: u32,
}

/// All peers from which a frame has arrived.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    by_id: BTreeMap<ReplicaId, Peer>,
    /// The number of reachable replicas whose clocks are too far from the median. Those replicas take no share.
    clocks_off: usize,
    /// The addresses from which frames were recently dropped, with the reason and time.
    rejected: BTreeMap<SocketAddr, (&'static str, Timestamp)>,
}

impl Peers {
    pub(crate) fn get(&self, id: ReplicaId) -> Option<&Peer> {
        self.by_id.get(&id)
    }

    pub(crate) fn get_mut(&mut self, id: ReplicaId) -> Option<&mut Peer> {
        self.by_id.get_mut(&id)
    }

    /// Has all rows relayed to every peer once more.
    pub(crate) fn restart_relaying(&mut self) {
        for peer in self.by_id.values_mut() {
            peer.relayed = 0;
        }
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = ReplicaId> {
        self.by_id.keys().copied()
    }

    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Records a frame's arrival, and returns whether it shows that its sender runs. A single delayed or repeated frame
    /// does not.
    ///
    /// After a clock has stepped back, the frames of a running peer look old too. But they follow each other closely.
    pub(crate) fn record_arrival(&mut self, contact: &Contact, time: Time) -> bool {
        let Some(peer) = self.by_id.get_mut(&contact.from) else { return true };
        let previous = std::mem::replace(&mut peer.arrived_at, time.now).max(peer.last_seen);

        let is_new = contact.sent_at > peer.sent_at || contact.echo.is_some_and(|echo| echo > peer.echo);
        is_new || time.now.since(previous) < time.interval * REACHABLE_TICKS * 2
    }

    /// Updates a peer's state from the header of a frame that it sent: when it was last seen, the round-trip time and
    /// the clock skew. If too many senders are tracked, forgets the one that has been silent for longest.
    pub(crate) fn handle_contact(&mut self, contact: Contact, time: Time) {
        let Time { now, clock, .. } = time;
        // Senders need not be on the roster, so its size limit does not bound this map.
        if !self.by_id.contains_key(&contact.from) && self.by_id.len() >= MAX_MEMBERS {
            let stalest = self.by_id.iter().min_by_key(|(_, peer)| peer.last_seen).map(|(id, _)| *id);
            if let Some(id) = stalest {
                self.by_id.remove(&id);
            }
        }

        let peer = self.by_id.entry(contact.from).or_insert_with(|| Peer { first_seen: now, ..Peer::default() });
        peer.last_seen = now;
        peer.sent_at = peer.sent_at.max(contact.sent_at);
        peer.contact = Some(contact);

        // An echo is one of our own send times, so one from the future cannot be right.
        if let Some(echo) = contact.echo.filter(|echo| *echo <= now) {
            let is_new = echo > peer.echo;
            peer.echo = peer.echo.max(echo);
            // The peer echoes the send time of our latest frame. Sample the round-trip time only from a new echo,
            // because a repeated one measures idle time instead. The echo is a raw reading of our clock, so compare it
            // with `clock` and not with the monotonic `now`.
            if is_new && echo <= clock {
                // A sample is at least 1 ms, because an `rtt_ms` of 0 means that there is no estimate yet.
                let sample = (clock.since(echo).as_millis() as u64).max(1);
                // A round-trip time sample includes the time that the peer took to reply, so the smallest sample is the
                // best estimate. The estimate may rise by 1/16 per frame, in case the network has become slower.
                peer.rtt_ms = if peer.rtt_ms == 0 { sample } else { sample.min(peer.rtt_ms + peer.rtt_ms / 16 + 1) };

                // Keep the lowest estimate, until a rise is too large for a heartbeat to explain. An idle peer can
                // delay its echo by two intervals.
                let estimate = Duration::from_millis(peer.rtt_ms);
                let lowest = peer.network_round_trip.filter(|lowest| estimate <= *lowest + time.interval * 5 / 2);
                peer.network_round_trip = Some(lowest.map_or(estimate, |lowest| lowest.min(estimate)));
            }
        }

        // The frame was in transit for about half a round trip, which is not skew. That time is capped: on an idle
        // link, the round trip includes the wait for a heartbeat, which a long interval makes seconds.
        let transit_ms = peer.rtt_ms.min(MAX_ROUND_TRIP.as_millis() as u64) / 2;
        peer.skew_ms = contact.sent_at.unix_ms() as i64 + transit_ms as i64 - clock.unix_ms() as i64;
    }

    /// Forgets the peers that have stopped sending and are not on the roster.
    pub(crate) fn forget_unknown(&mut self, now: Timestamp, is_known: impl Fn(ReplicaId) -> bool) {
        self.by_id.retain(|id, peer| now.since(peer.last_seen) < UNKNOWN_FOR || is_known(*id));
    }

    /// Records the addresses that sent frames which could not be decrypted or decoded, and the reasons.
    pub(crate) fn handle_rejected(&mut self, rejected: BTreeMap<SocketAddr, &'static str>, now: Timestamp) {
        self.rejected.retain(|_, (_, at)| now.since(*at) < REJECTED_FOR);
        for (addr, why) in rejected {
            // Any host can send such frames, so the number of addresses is bounded.
            if self.rejected.len() < MAX_MEMBERS || self.rejected.contains_key(&addr) {
                self.rejected.insert(addr, (why, now));
            }
        }
    }

    /// Returns why frames from this address were recently dropped, if any were.
    pub(crate) fn why_rejected(&self, addr: SocketAddr) -> Option<&'static str> {
        self.rejected.get(&addr).map(|(why, _)| *why)
    }

    /// Returns whether frames have recently passed in both directions between this replica and a peer.
    pub(crate) fn is_reachable(&self, id: ReplicaId, now: Timestamp, time: Time) -> bool {
        let Some(peer) = self.by_id.get(&id) else { return false };
        let min_timeout = (time.interval * REACHABLE_TICKS).max(Duration::from_millis(300));
        let timeout = min_timeout + Duration::from_millis(4 * peer.rtt_ms);

        // The echo is the send time of our latest frame that the peer received. It is a raw reading of our clock, which
        // may have stepped backwards, so compare it with the raw clock.
        let echo_age = time.clock.min(now).since(peer.echo);
        // A slow link delays frames, but hardly spreads them out. A crash behind one must be noticed in time too.
        now.since(peer.last_seen) < timeout.min(min_timeout * 3 / 2) && echo_age < timeout * 2
    }

    /// Returns whether a peer's first frame arrived only recently. Its first messages may then still be on their way,
    /// and it may have dropped ours, because it did not know this replica yet.
    pub(crate) fn is_new(&self, id: ReplicaId, time: Time) -> bool {
        self.by_id.get(&id).is_some_and(|peer| time.now.since(peer.first_seen) < time.interval * NEW_TICKS)
    }

    /// Returns whether a frame arrived from a peer within the last twelve ticks, whether or not it receives ours.
    pub(crate) fn was_seen_recently(&self, id: ReplicaId, time: Time) -> bool {
        self.by_id.get(&id).is_some_and(|peer| time.now.since(peer.last_seen) < time.interval * REACHABLE_TICKS * 2)
    }

    /// Compares this clock and those of all reachable peers that are not `gone` with their median. Returns this clock's
    /// offset from the median in milliseconds. `None` if there are fewer than two peers, because it is then impossible
    /// to tell which clock is wrong. Also updates `clocks_off`.
    pub(crate) fn compare_clocks(&mut self, time: Time, gone: impl Fn(ReplicaId) -> bool) -> Option<i64> {
        let fresh = self.by_id.iter().filter(|(id, _)| self.is_reachable(**id, time.now, time) && !gone(**id));
        // The added 0 is this replica's own clock.
        let mut skews: Vec<i64> = fresh.map(|(_, peer)| peer.skew_ms).chain([0]).collect();
        skews.sort_unstable();

        let middle = skews.len() / 2;
        let median = match skews.len() {
            1 | 2 => None,
            odd if odd % 2 == 1 => Some(skews[middle]),
            _ => Some(i64::midpoint(skews[middle - 1], skews[middle])),
        };

        // The skews are relative to this clock, so this clock's offset from the median is the negated median.
        let tolerance = EPSILON.as_millis() as u64;
        self.clocks_off =
            median.map_or(0, |right| skews.iter().filter(|skew| i64::abs_diff(**skew, right) > tolerance).count());
        median.map(i64::wrapping_neg)
    }

    /// Returns how many clocks were too far from the median at the last comparison.
    pub(crate) const fn clocks_off(&self) -> usize {
        self.clocks_off
    }
}

/// How long a peer must be unreachable before the status reports it. This is long enough to hide a restart, a garbage
/// collection pause or a burst of packet loss.
pub(crate) const UNREACHABLE_AFTER: Duration = Duration::from_secs(5);

/// Waits for peers grow with the round trip up to this one.
pub(super) const MAX_ROUND_TRIP: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_frame_shows_a_running_peer_only_if_another_came_just_before() {
        let at = |ms: u64| Timestamp::from_unix_ms(1_000_000 + ms);
        let frame = |sent: u64| Contact { from: ReplicaId::from_bits(1), sent_at: at(sent), echo: None };
        let mut peers = Peers::default();
        peers.handle_contact(frame(20_000), Time::starting(at(20_000)));

        let mut arrives = |sent, now| peers.record_arrival(&frame(sent), Time::starting(at(now)));
        assert!(!arrives(20_000, 25_000), "a replay");
        assert!(!arrives(1_000, 30_000), "the first frame after its clock has stepped back");
        assert!(arrives(1_200, 30_200), "the second one");
        assert!(arrives(40_000, 40_000), "a new frame");
    }
}
