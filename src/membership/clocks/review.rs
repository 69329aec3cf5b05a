//! The fleet's collection and review of the evidence about clocks, and what the status says about it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use super::rule::{self, PeerClock, Support};
use crate::membership::Fleet;
use crate::membership::roster::{Blocked, BlockedKind};
use crate::message::ReplicaId;
use crate::quota::EPSILON;

/// How long a frame counts as evidence. Running pods greet an unknown address only at each lookup, every 5 s.
const HEARD_FOR: Duration = Duration::from_secs(15);

impl Fleet {
    /// Records an authentic frame that was dropped for its send time. It may be a replay, so each member or listed
    /// address counts once, and only while none of its frames is accepted.
    #[cfg(feature = "cluster")]
    pub(crate) fn handle_untimely(&mut self, source: SocketAddr, contact: crate::message::Contact) {
        let member = if self.roster.is_member(contact.from) { self.roster.address_of(contact.from) } else { None };
        let Some(addr) = member.or(self.roster.is_listed(source).then_some(source)) else { return };

        let skew_ms = (contact.sent_at.unix_ms() as i64).saturating_sub(self.time.clock.unix_ms() as i64);
        let last = self.time.now;
        // A frame with about the same skew continues the series, which counts as evidence once it has lasted.
        let series = self.clocks.dropped.get(&addr).filter(|dropped| rule::agree(dropped.skew_ms, skew_ms));
        let first = series.map_or(last, |dropped| dropped.first);
        self.clocks.dropped.insert(addr, super::Dropped { skew_ms, first, last });
    }

    /// Compares this replica's time and clock with those of its peers, at every tick. The result decides whether it
    /// takes shares, whether it is ready, and whether it follows a step of its machine's clock.
    pub(crate) fn review_clocks(&mut self) {
        let Self { clocks, roster, peers, time, .. } = self;
        // Dropped frames stop being evidence when they are old, or when a frame from their address is accepted.
        clocks.dropped.retain(|addr, dropped| {
            let is_accepted =
                roster.peers().any(|(id, endpoint)| endpoint.addr == *addr && peers.was_seen_recently(id, *time));
            !is_accepted && time.now.since(dropped.last) < HEARD_FOR
        });

        let from_median = peers.compare_clocks(*time, |id| roster.is_gone(id));
        let is_large = |ms: &i64| u128::from(ms.unsigned_abs()) > EPSILON.as_millis() / 2;
        let is_in_doubt = from_median.as_ref().is_some_and(is_large) || !clocks.dropped.is_empty();
        let step_ms = clocks.step_ms;

        // The comparison with all members is needed only if a time may be wrong, or if this clock has stepped.
        let mut from_majority = None;
        let mut support = None;
        if is_in_doubt || step_ms != 0 {
            let heard = self.heard_clocks();
            // Silent members count as peers, and so do listed addresses that are heard but are not members.
            let peers = heard.len().max(self.roster.peers().count());
            let offset = rule::offset_from_majority(&heard, peers);
            from_majority = (is_in_doubt && is_large(&offset)).then_some(offset);
            support = (step_ms != 0).then(|| rule::support(step_ms, &heard, peers));
        }

        // The median covers only reachable peers, so it misses those whose frames are dropped for their send time.
        let with_dropped = if self.clocks.dropped.is_empty() { None } else { from_majority };
        self.roster.handle_clock(with_dropped.or(from_median));
        self.clocks.is_outvoted = from_majority.is_some() && self.roster.is_clock_off();
        self.clocks.is_step_confirmed = support == Some(Support::Majority);
        self.clocks.support = support;
    }

    /// Returns one clock for each address that was heard recently.
    fn heard_clocks(&self) -> Vec<PeerClock> {
        let mut heard = BTreeMap::new();
        for (id, endpoint) in self.roster.peers() {
            if let Some(peer) = self.peers.get(id).filter(|peer| self.time.now.since(peer.last_seen) < HEARD_FOR) {
                heard.insert(endpoint.addr, PeerClock { skew: peer.skew_ms, step: self.clocks.step_of(id) });
            }
        }

        // A dropped frame shows only its sender's time, so that sender is assumed to have no pending step.
        for addr in self.clocks.dropped.keys() {
            if let Some(skew) = self.clocks.dropped_skew_ms(*addr) {
                heard.insert(*addr, PeerClock { skew, step: 0 });
            }
        }
        heard.into_values().collect()
    }
}

/// The status texts.
impl Fleet {
    /// Returns the steps that are being ignored here and at peers, and the strangers that a clock keeps out.
    pub(crate) fn clock_problems(&self) -> Vec<Blocked> {
        let mut problems = Vec::new();
        if self.clocks.step_ms != 0 {
            problems.push(ignored_step(self.roster.me(), "this pod", self.clocks.step_ms));
        }
        for (id, endpoint) in self.roster.peers() {
            if self.clocks.step_of(id) != 0 && self.peers.was_seen_recently(id, self.time) {
                problems.push(ignored_step(id, &endpoint.node, self.clocks.step_of(id)));
            }
        }

        // Members and awaited addresses are reported elsewhere, where `explain_skew` adds the clock as the cause.
        for addr in self.clocks.dropped.keys().filter(|addr| self.clocks.dropped_skew_ms(**addr).is_some()) {
            let mut known = self.roster.peers().map(|(_, endpoint)| endpoint.addr).chain(self.roster.unresolved());
            if !known.any(|address| address == *addr) {
                let why = "a pod at this address cannot join".into();
                let mut problem =
                    Blocked { kind: BlockedKind::DroppedGossip, who: addr.to_string(), why, resolve: String::new() };
                self.explain_skew(&mut problem, *addr);
                problems.push(problem);
            }
        }

        problems.extend(self.roster.future_shares(self.time.now));
        problems
    }

    /// Extends the description of a silent pod, if a clock is the cause.
    pub(crate) fn explain_skew(&self, problem: &mut Blocked, addr: SocketAddr) {
        let Some(skew_ms) = self.clocks.dropped_skew_ms(addr) else { return };
        let side = if skew_ms > 0 { "ahead of" } else { "behind" };
        problem.add_dropped_frames(&format!("its clock is {} s {side} this pod's", seconds(skew_ms)));
        problem.resolve =
            "synchronize the clocks of both machines with NTP. If they are right, restart the pods whose \
            status reports a jump of the clock"
                .into();
    }
}

/// Describes a step of a machine's clock that its pod has not followed.
fn ignored_step(id: ReplicaId, pod: &str, step_ms: i64) -> Blocked {
    let direction = if step_ms > 0 { "ahead" } else { "back" };
    let if_right = if rule::can_follow(step_ms) {
        "the pod follows it within a minute, once the other pods' clocks agree"
    } else {
        "the pod fails /livez within a minute, once the other pods' clocks agree. Stop all pods that report this, \
         delete quotum.state in their state directories, and start them again"
    };

    Blocked {
        kind: BlockedKind::ClockJump,
        who: id.to_string(),
        why: format!(
            "the clock of {pod} has jumped {direction} by {} s. The pod ignores the jump and keeps its own time",
            seconds(step_ms)
        ),
        resolve: format!("synchronize that machine's clock with NTP. If the clock is right, {if_right}"),
    }
}

const fn seconds(ms: i64) -> u64 {
    (ms.unsigned_abs() + 500) / 1_000
}
