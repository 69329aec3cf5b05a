//! Who is heard: what frames tell about the replicas that sent them.
//!
//! Decides whom to ask for rights and whom to answer. It does not decide who counts in a window, which is
//! the roster's, so a peer that is silent for a moment keeps its share.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use crate::ledger::message::{Contact, ReplicaId};
use crate::ledger::roster::MAX_MEMBERS;
use crate::ledger::time::Time;
use crate::quota::{EPSILON, Timestamp};

/// After how many silent ticks a peer is no longer asked for rights. It sends something at least every
/// second tick, so three frames in a row are missing then.
const REACHABLE_TICKS: u32 = 6;

/// How long it is remembered that frames from an address were thrown away. A peer that gets no answer
/// writes once a second, so what is said of it does not come and go.
const REJECTED_FOR: Duration = Duration::from_secs(60);

/// What is known of a peer as a sender of frames.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::ledger) struct Peer {
    /// When its last frame came.
    pub(in crate::ledger) heard: Timestamp,
    /// When the latest frame of ours was sent that it had seen by then.
    pub(in crate::ledger) echo: Timestamp,
    pub(in crate::ledger) rtt_ms: u64,
    /// Its clock minus ours.
    pub(in crate::ledger) skew_ms: i64,
    pub(in crate::ledger) contact: Option<Contact>,
    /// The number of the latest change of a row that was passed on to it.
    pub(in crate::ledger) relayed: u64,
    /// When it was sent a roster message last, and how many it has not answered.
    pub(in crate::ledger) roster_sent: Timestamp,
    pub(in crate::ledger) roster_tries: u32,
}

/// All peers that were heard.
#[derive(Debug, Default)]
pub(in crate::ledger) struct Peers {
    by_id: BTreeMap<ReplicaId, Peer>,
    /// How many clocks are off the median of all fresh ones. Those replicas take no share.
    clocks_off: usize,
    /// The addresses from which frames were thrown away lately, and why.
    rejected: BTreeMap<SocketAddr, (&'static str, Timestamp)>,
}

impl Peers {
    pub(in crate::ledger) fn get(&self, id: ReplicaId) -> Option<&Peer> {
        self.by_id.get(&id)
    }

    pub(in crate::ledger) fn get_mut(&mut self, id: ReplicaId) -> Option<&mut Peer> {
        self.by_id.get_mut(&id)
    }

    pub(in crate::ledger) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Takes what the header of a frame says about its sender.
    pub(in crate::ledger) fn handle_contact(&mut self, contact: Contact, time: Time) {
        let Time { now, clock, .. } = time;
        if !self.by_id.contains_key(&contact.from) && self.by_id.len() >= MAX_MEMBERS {
            let stalest = self.by_id.iter().min_by_key(|(_, peer)| peer.heard).map(|(id, _)| *id);
            stalest.and_then(|id| self.by_id.remove(&id));
        }
        let peer = self.by_id.entry(contact.from).or_default();
        peer.heard = now;
        peer.contact = Some(contact);
        if let Some(echo) = contact.echo.filter(|echo| *echo <= now) {
            let is_new = echo > peer.echo;
            peer.echo = peer.echo.max(echo);
            // An echo that was seen before tells how long the peer was silent, not how long the path is.
            // The echo is what our clock showed, so it is compared with the clock and not with `now`.
            if is_new && echo <= clock {
                let sample = (clock.since(echo).as_millis() as u64).max(1);
                // The sample holds the peer's own delay, so the smallest is nearest to the truth. It rises
                // by a sixteenth with each frame, in case the path has become longer.
                peer.rtt_ms = if peer.rtt_ms == 0 { sample } else { sample.min(peer.rtt_ms + peer.rtt_ms / 16 + 1) };
            }
        }
        peer.skew_ms = contact.sent_at.unix_ms() as i64 + (peer.rtt_ms / 2) as i64 - clock.unix_ms() as i64;
    }

    /// Takes the addresses from which frames came that could not be opened, and why.
    pub(in crate::ledger) fn handle_rejected(&mut self, rejected: BTreeMap<SocketAddr, &'static str>, now: Timestamp) {
        self.rejected.retain(|_, (_, at)| now.since(*at) < REJECTED_FOR);
        for (addr, why) in rejected {
            if self.rejected.len() < MAX_MEMBERS || self.rejected.contains_key(&addr) {
                self.rejected.insert(addr, (why, now));
            }
        }
    }

    /// Returns why frames from this address were thrown away, if any were lately.
    pub(in crate::ledger) fn why_rejected(&self, addr: SocketAddr) -> Option<&'static str> {
        self.rejected.get(&addr).map(|(why, _)| *why)
    }

    /// Says whether a peer and this replica hear one another.
    pub(in crate::ledger) fn is_heard(&self, id: ReplicaId, now: Timestamp, time: Time) -> bool {
        let Some(peer) = self.by_id.get(&id) else { return false };
        let least = (time.interval * REACHABLE_TICKS).max(Duration::from_millis(300));
        let silence = least + Duration::from_millis(4 * peer.rtt_ms);
        // The echo is what our clock showed, even if it had shown a later instant before.
        let unheard = time.clock.min(now).since(peer.echo);
        now.since(peer.heard) < silence && unheard < silence * 2
    }

    /// Says whether a peer was heard within twelve ticks, whether or not it hears this replica.
    pub(in crate::ledger) fn was_heard_lately(&self, id: ReplicaId, time: Time) -> bool {
        self.by_id.get(&id).is_some_and(|peer| time.now.since(peer.heard) < time.interval * REACHABLE_TICKS * 2)
    }

    /// Compares this clock and those of all peers that are heard and not `gone` with their median. Returns
    /// how far this clock is off it, in milliseconds; `None` if there are fewer than two others, because
    /// nobody can tell then which clock is wrong.
    pub(in crate::ledger) fn compare_clocks(&mut self, time: Time, gone: impl Fn(ReplicaId) -> bool) -> Option<i64> {
        let fresh = self.by_id.iter().filter(|(id, _)| self.is_heard(**id, time.now, time) && !gone(**id));
        let mut skews: Vec<i64> = fresh.map(|(_, peer)| peer.skew_ms).chain([0]).collect();
        skews.sort_unstable();
        let middle = skews.len() / 2;
        let median = match skews.len() {
            1 | 2 => None,
            odd if odd % 2 == 1 => Some(skews[middle]),
            _ => Some(i64::midpoint(skews[middle - 1], skews[middle])),
        };
        let most = EPSILON.as_millis() as u64;
        self.clocks_off =
            median.map_or(0, |right| skews.iter().filter(|skew| i64::abs_diff(**skew, right) > most).count());
        median.map(i64::wrapping_neg)
    }

    /// Returns how many clocks were off the median when they were compared last.
    pub(in crate::ledger) const fn clocks_off(&self) -> usize {
        self.clocks_off
    }
}
