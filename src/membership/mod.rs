//! Membership: which replicas exist, which are reachable, and the messages on their way to them. All four protocols
//! build on it.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod announce;
pub(crate) mod clocks;
pub(crate) mod closed;
pub(crate) mod listing;
pub(crate) mod liveness;
pub(crate) mod note;
pub(crate) mod roster;
pub(crate) mod share;
pub(crate) mod taken_over;
mod time;
pub(crate) mod unusable;
pub(crate) mod view;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use self::clocks::Clocks;
use self::liveness::Peers;
use self::note::{Note, Notes};
use self::roster::Roster;
use self::taken_over::{Cause, Subject, TakenOver};
use self::time::Time;
use crate::message::{Message, ReplicaId, Target, Transmit};
use crate::quota::{Timestamp, Unit};

/// Maximum number of member list (roster) entries sent per tick when the list is large, at 70 bytes each. The entry
/// that acknowledges a peer's join is exempt and sent immediately. Other changed entries wait for this budget.
const ROSTER_BUDGET: usize = 4_096;

/// The fleet as one replica sees it.
#[derive(Debug)]
pub(crate) struct Fleet {
    /// Whether this replica has peers or is discovering them.
    pub(crate) attached: bool,
    pub(crate) time: Time,
    pub(crate) clocks: Clocks,
    pub(crate) roster: Roster,
    pub(crate) peers: Peers,
    pub(crate) outbox: VecDeque<Transmit>,
    /// How many more roster entries may be sent in this tick.
    roster_budget: usize,
    pub(crate) notes: Notes,
    pub(crate) taken_over: TakenOver,
}

impl Fleet {
    pub(crate) fn alone(me: ReplicaId, node: &str, now: Timestamp) -> Self {
        Self {
            attached: false,
            time: Time::starting(now),
            clocks: Clocks::default(),
            roster: Roster::alone(me, node, now),
            peers: Peers::default(),
            outbox: VecDeque::new(),
            roster_budget: ROSTER_BUDGET,
            notes: Notes::default(),
            taken_over: TakenOver::default(),
        }
    }

    pub(crate) fn send(&mut self, to: Target, message: Message) {
        self.outbox.push_back(Transmit { to, message });
    }

    /// Records a takeover, and logs it unless a similar one has just been logged. A `limit` of `None` stands for all
    /// callers' limits.
    pub(crate) fn record_takeover(&mut self, limit: Option<Arc<str>>, unit: Unit, amount: u64, is_reload: bool) {
        // The cause is inferred. Without a skipped pod or a reload, the quota's holder must have stopped or restarted.
        let lost_pods = self.roster.skipped_names();
        let cause = if !lost_pods.is_empty() {
            Cause::LostPod
        } else if is_reload {
            Cause::Reload
        } else {
            Cause::Restart
        };

        let subject = Subject { limit, unit, cause };
        if let Some(takeover) = self.taken_over.record(subject, amount, lost_pods, self.time.now) {
            self.notes.add(Note::QuotaTakenOver { takeover });
        }
    }

    /// Returns whether a member has been silent for so long that clients should not count on its return.
    pub(crate) fn has_lost_peer(&self, now: Timestamp) -> bool {
        // A peer that has never sent a frame has been silent since its start.
        let last_seen = |id: ReplicaId| self.peers.get(id).map_or(id.started(), |peer| peer.last_seen);
        self.roster.peers().any(|(id, _)| now.since(last_seen(id)) >= liveness::UNREACHABLE_AFTER)
    }

    /// Returns whether a member that is not skipped has been silent for this long.
    pub(crate) fn has_silent_holder(&self, silence: Duration, now: Timestamp) -> bool {
        let last_seen = |id: ReplicaId| self.peers.get(id).map_or(id.started(), |peer| peer.last_seen);
        self.roster.sharing_peers().any(|id| now.since(last_seen(id)) >= silence)
    }

    /// Returns whether a member is silent to this replica, but not to all of its peers.
    pub(crate) fn is_heard_by_peer(&self, id: ReplicaId, now: Timestamp) -> bool {
        self.roster.is_heard_after(id, self.peers.get(id).map_or(Timestamp::ZERO, |peer| peer.last_seen), now)
    }

    /// Returns whether a replica has started, stopped or been lost since the shares of this window were fixed.
    pub(crate) fn has_changed_in(&self, window: crate::quota::Window, now: Timestamp) -> bool {
        // Shares are fixed one lead time before a window starts. A minute has the longest lead time.
        let fixed = window.start().minus(crate::quota::WindowLength::MINUTE.lead());
        let mut all = self.roster.everybody().map(|(id, _, gone)| gone.unwrap_or(id.started()));
        self.roster.me().started() >= fixed || all.any(|change| change >= fixed) || self.has_lost_peer(now)
    }

    /// Returns whether quota can be exchanged with a peer. Messages must get through in both directions. A peer that
    /// others declared dead does not qualify, but one that announced its own departure and is still running does.
    pub(crate) fn is_reachable(&self, id: ReplicaId, now: Timestamp) -> bool {
        self.peers.is_reachable(id, now, self.time) && !self.roster.is_unaware(id)
    }
}
