//! Mailbox for messages about per-caller limits, between the limiter and the peers.
//!
//! The ledger forwards these messages without interpreting them. They pass through it because they share datagrams with
//! its own messages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::membership::roster::{Leaving, Seats};
use crate::message::caller_update::CallerUpdate;
use crate::message::debt::DebtMessage;
use crate::message::{ReplicaId, Seat};
use crate::quota::{EPSILON, Timestamp, WindowLength};

/// Maximum number of queued incoming messages. The limiter reads them as soon as the frame is handled.
const MAX_INBOX: usize = 1 << 16;

/// Maximum number of departed replicas whose shares of per-caller limits this replica holds at a time. It holds each
/// for about a minute, so this allows a fleet of 300 to be replaced three times in that period.
const MAX_LEAVERS: usize = 1_024;

/// Incoming and delayed outgoing messages about per-caller limits. Also tracks handoffs, in which a leaving replica
/// passes its per-caller quota to a peer.
#[derive(Debug, Default)]
pub(crate) struct CallerMailbox {
    inbox: Vec<(ReplicaId, CallerUpdate)>,
    debts: Vec<(ReplicaId, DebtMessage)>,
    /// Non-urgent updates, sent with the next message to each replica or at the next tick.
    delayed: BTreeMap<ReplicaId, Vec<CallerUpdate>>,
    /// When the limiter next has to process waiting per-caller requests.
    due: Option<Timestamp>,
    /// Whether the ledger's periodic tick has run since the limiter last processed its per-caller limits.
    has_ticked: bool,
    /// The window lengths of the per-caller limits, up to a minute. [`crate::protocols::long_windows`] counts the longer windows.
    windows: BTreeSet<WindowLength>,
    /// The member lists received from leaving peers. From each, this replica computes one departed replica's shares of
    /// per-caller limits, and takes them over.
    seats: Arc<Seats>,
    /// For each departed replica, the replica that reported taking over its per-caller quota.
    handoff_targets: BTreeMap<ReplicaId, ReplicaId>,
    /// When this replica last learned of a new handoff.
    last_handoff: Timestamp,
    /// The peers that have reported which departed replicas they took over.
    reported_takeovers: BTreeSet<ReplicaId>,
    /// The peer that takes over this replica's shares of per-caller limits, and the data handed to that peer. `None`
    /// until this replica is leaving the fleet and has chosen the peer.
    leaving: Option<Arc<Leaving>>,
    /// Whether the peer that takes over from this leaving replica has received all of its per-caller quota.
    has_handed_over: bool,
    /// This replica begins no handoff before this time.
    handoff_from: Timestamp,
}

impl CallerMailbox {
    /// Records the window length of a per-caller limit.
    pub(crate) fn register_window(&mut self, length: WindowLength) {
        self.windows.insert(length);
    }

    /// Returns whether any per-caller limit with windows of up to a minute is registered.
    pub(crate) fn has_caller_limits(&self) -> bool {
        !self.windows.is_empty()
    }

    /// Returns the start of the current window, for each window length that a per-caller limit uses.
    pub(crate) fn current_starts(&self, now: Timestamp) -> impl Iterator<Item = Timestamp> {
        self.windows.iter().map(move |window| window.window_at(now).start())
    }

    /// Returns when the current window of each per-caller limit ends.
    pub(crate) fn current_ends(&self, now: Timestamp) -> impl Iterator<Item = Timestamp> {
        self.windows.iter().map(move |window| window.window_at(now).end())
    }

    /// Returns the longest window of any per-caller limit.
    pub(crate) fn longest(&self) -> Duration {
        self.windows.last().map_or(Duration::ZERO, |length| length.duration())
    }

    /// Stores a share assignment (the entitlement to one replica's shares of per-caller limits) that a leaving peer
    /// hands off. Returns whether it was stored, which it is not if it is a duplicate or over the size limits.
    pub(crate) fn receive_seat(&mut self, from: ReplicaId, seat: Arc<Seat>) -> bool {
        let is_new = seat.number < Seat::MOST
            && self.seats.get(&from).is_none_or(|seats| !seats.contains_key(&seat.number))
            && (self.seats.contains_key(&from) || self.seats.len() < MAX_LEAVERS);

        if is_new {
            Arc::make_mut(&mut self.seats).entry(from).or_default().insert(seat.number, seat);
        }
        is_new
    }

    /// Drops the share assignments taken over from departed replicas, once the last window in which they grant a share
    /// has ended.
    pub(crate) fn drop_seats(&mut self, now: Timestamp) {
        let windows = &self.windows;
        // `seat.end` is exclusive, so the last window with a share is the one that contains the millisecond before.
        let lasts = |seat: &Arc<Seat>| {
            let last = Timestamp::from_unix_ms(seat.end.unix_ms().saturating_sub(1));
            // An account stays open for `EPSILON`, the maximum clock error, after its window ends.
            windows.iter().chain([&WindowLength::MINUTE]).any(|window| now < window.window_at(last).end().plus(EPSILON))
        };

        if self.seats.values().any(|seats| !seats.values().any(lasts)) {
            Arc::make_mut(&mut self.seats).retain(|_, seats| seats.values().any(lasts));
        }
    }

    /// Returns the share assignments that leaving peers handed off to this replica. Each entitles it to a departed
    /// replica's shares of per-caller limits.
    pub(crate) const fn seats(&self) -> &Arc<Seats> {
        &self.seats
    }

    /// Records that `target` took over the per-caller quota of the departed replica `of`.
    pub(crate) fn set_handoff_target(&mut self, of: ReplicaId, target: ReplicaId, now: Timestamp) {
        if self.handoff_targets.insert(of, target) != Some(target) {
            self.last_handoff = now;
        }
    }

    pub(crate) const fn last_handoff(&self) -> Timestamp {
        self.last_handoff
    }

    /// Returns, for each departed replica, the replica that took over its per-caller quota.
    pub(crate) const fn handoff_targets(&self) -> &BTreeMap<ReplicaId, ReplicaId> {
        &self.handoff_targets
    }

    /// Drops the state of replicas that are no longer on the roster.
    pub(crate) fn retain_known(&mut self, is_known: impl Fn(ReplicaId) -> bool) {
        self.handoff_targets.retain(|of, _| is_known(*of));
        self.reported_takeovers.retain(|id| is_known(*id));
    }

    /// Records that a peer has reported whose per-caller quota it took over when those replicas left.
    pub(crate) fn mark_takeovers_reported(&mut self, from: ReplicaId) {
        self.reported_takeovers.insert(from);
    }

    /// Returns whether a peer has reported which departed replicas it took over.
    pub(crate) fn has_reported_takeovers(&self, id: ReplicaId) -> bool {
        self.reported_takeovers.contains(&id)
    }

    /// Returns what this leaving replica hands off and to which peer, once that has been decided.
    pub(crate) const fn leaving(&self) -> Option<&Arc<Leaving>> {
        self.leaving.as_ref()
    }

    /// Keeps this replica from beginning its own handoff before `until`.
    pub(crate) fn postpone_handoff(&mut self, until: Timestamp) {
        self.handoff_from = self.handoff_from.max(until);
    }

    pub(crate) fn is_handoff_postponed(&self, now: Timestamp) -> bool {
        now < self.handoff_from
    }

    /// Records this leaving replica's plan for passing its per-caller quota to a peer. Only the first call has an
    /// effect.
    pub(crate) fn leave(&mut self, leaving: Leaving) {
        self.leaving.get_or_insert_with(|| Arc::new(leaving));
    }

    /// Returns whether a peer has received all of this leaving replica's per-caller quota, or there are no per-caller
    /// limits.
    pub(crate) fn has_handed_over(&self) -> bool {
        self.has_handed_over || !self.has_caller_limits()
    }

    /// Records whether the peer that takes over from this leaving replica has received all of its per-caller quota.
    pub(crate) const fn set_handed_over(&mut self, all: bool) {
        self.has_handed_over = all;
    }

    /// Queues a peer's update for the limiter. It is dropped if the queue is full.
    pub(crate) fn receive(&mut self, from: ReplicaId, update: CallerUpdate) {
        if self.inbox.len() < MAX_INBOX {
            self.inbox.push((from, update));
        }
    }

    /// Queues a peer's message about a debt for the limiter. It is dropped if the queue is full.
    pub(crate) fn receive_debt(&mut self, from: ReplicaId, message: DebtMessage) {
        if self.debts.len() < MAX_INBOX {
            self.debts.push((from, message));
        }
    }

    /// Returns the messages about debts that were received since the last call.
    pub(crate) fn take_debts(&mut self) -> Vec<(ReplicaId, DebtMessage)> {
        std::mem::take(&mut self.debts)
    }

    /// Returns the updates received since the last call.
    pub(crate) fn take_received(&mut self) -> Vec<(ReplicaId, CallerUpdate)> {
        std::mem::take(&mut self.inbox)
    }

    /// Returns when the limiter next has to process waiting per-caller requests.
    pub(crate) const fn due(&self) -> Option<Timestamp> {
        self.due
    }

    /// Returns whether it is time for the limiter to process waiting per-caller requests, and clears that deadline if
    /// so.
    pub(crate) fn take_due(&mut self, now: Timestamp) -> bool {
        self.due.take_if(|due| now >= *due).is_some()
    }

    /// Delays an update until the next message to the same replica, or the next tick.
    pub(crate) fn delay(&mut self, to: ReplicaId, update: CallerUpdate) {
        self.delayed.entry(to).or_default().push(update);
    }

    /// Removes and returns the delayed updates for a replica.
    pub(crate) fn take_delayed(&mut self, to: ReplicaId) -> Vec<CallerUpdate> {
        self.delayed.remove(&to).unwrap_or_default()
    }

    /// Records that a tick has passed, and removes and returns all delayed updates.
    pub(crate) fn tick(&mut self) -> Vec<(ReplicaId, CallerUpdate)> {
        self.has_ticked = self.has_caller_limits();
        let delayed = std::mem::take(&mut self.delayed).into_iter();
        delayed.flat_map(|(to, all)| all.into_iter().map(move |update| (to, update))).collect()
    }

    /// Returns whether a gossip tick has run since the last call. Ticks count only while there are per-caller limits.
    pub(crate) fn take_tick(&mut self) -> bool {
        std::mem::take(&mut self.has_ticked)
    }

    /// Schedules the limiter to process waiting per-caller requests no later than `due`. Returns whether that moved the
    /// deadline earlier.
    pub(crate) fn schedule_wakeup(&mut self, due: Option<Timestamp>) -> bool {
        let known = self.due;
        self.due = known.into_iter().chain(due).min();
        self.due != known
    }
}
