//! The exchange of summaries and histories, by which each replica learns the usage of departed ones.

use crate::membership::Fleet;
use crate::message::history::{HistoryMessage, RowKey, Summary, WindowKey};
use crate::message::{Message, ReplicaId, Row, Target};
use crate::protocols::deployments::Deployments;
use crate::protocols::deployments::history::{hash_of, is_long, is_long_fixed};
use crate::quota::{EPSILON, KeyNo, MAX_LEAD, Timestamp};

/// The ticks after which a summary is computed again, and after which an unchanged one is sent again.
const REFRESH_TICKS: u64 = 5;
const RESEND_TICKS: u64 = 20;

/// The ticks in which a changed summary is sent, in case it is lost.
const SENDS: u8 = 3;

/// The most ticks after its join for which a replica is not ready because it is reading a peer's history.
const HISTORY_TICKS: u64 = 30;

impl Deployments {
    /// Records the usage in a row, whether or not this replica has its quota.
    pub(crate) fn record_history(&mut self, fleet: &Fleet, row: &Row, now: Timestamp) {
        let is_relevant = is_long(row.key.quota) && row.window.start() <= now.plus(MAX_LEAD + EPSILON * 2);
        if !is_relevant {
            return;
        }
        let Some(window) = row.key.quota.grid().window_of(row.window) else { return };
        // With `keep`, no usage is recorded, so the history is incomplete for every window that has begun.
        if !fleet.roster.allows_takeover() {
            return self.history.miss_usage(now);
        }

        let key = RowKey { window: WindowKey::of(&row.key, window), replica: row.replica.bits() };
        self.history.record(key, [row.reserved, row.refunded], now);
    }

    /// Sends this replica's summary if it is due, and requests missing history from a peer. Call it once in each tick.
    pub(crate) fn tick_history(&mut self, fleet: &mut Fleet, now: Timestamp) {
        if !fleet.attached || !fleet.roster.allows_takeover() {
            return;
        }

        self.follow_roster(fleet, now);
        self.summaries.ticks += 1;
        let is_refresh_due = self.summaries.ticks.is_multiple_of(REFRESH_TICKS);
        // The summary is cached, because it hashes the history. A departure must show in it at once.
        let summary = match self.summaries.own {
            Some(known) if known.is_leaving == fleet.roster.is_leaving() && !is_refresh_due => known,
            _ => self.summarize(fleet, now),
        };

        // A new peer may have dropped the first summaries, and must not conclude that this replica sends none.
        let has_new_peer = fleet.new_peers(now).next().is_some();

        let summaries = &mut self.summaries;
        summaries.own = Some(summary);
        if summaries.sent != summaries.own || has_new_peer {
            summaries.sent = summaries.own;
            summaries.sends_left = SENDS;
        }
        // A leaving replica sends in every tick, because it waits until a peer has read its history and replied.
        if summaries.sends_left > 0 || summary.is_leaving || summaries.ticks.is_multiple_of(RESEND_TICKS) {
            summaries.sends_left = summaries.sends_left.saturating_sub(1);
            fleet.send(Target::Everyone, Message::History(HistoryMessage::Summary(summary)));
        }

        // A leaving peer is no member, but its summary is kept while it is reachable, so that its history can be read.
        summaries.peers.retain(|id, _| fleet.roster.is_member(*id) || fleet.is_reachable(*id, now));
        self.watch_older_peers(fleet, now);
        self.review_marks(fleet, now);

        // A peer's coverage is the time from which its history has all usage. It is not trusted if it takes the fleet
        // for new, although an older replica may have had shares.
        let sources = self.summaries.peers.iter().map(|(id, theirs)| (*id, *theirs));
        let sources =
            sources.filter(|(id, theirs)| fleet.is_reachable(*id, now) && !fleet.roster.disproves(theirs.coverage));
        if let Some((to, request)) = self.history.request(&summary, &sources.collect()) {
            fleet.send(Target::Replica(to), Message::History(request));
        }
    }

    /// Drops the summary after a change of the members, and a coverage that they disprove.
    fn follow_roster(&mut self, fleet: &Fleet, now: Timestamp) {
        let summaries = &mut self.summaries;
        if summaries.revision != fleet.roster.revision() {
            summaries.revision = fleet.roster.revision();
            summaries.own = None;
            summaries.sent = None;
        }

        if fleet.roster.disproves(self.history.coverage) {
            self.history.miss_usage(now);
            summaries.own = None;
        }
    }

    /// Computes this replica's summary, whose hashes show peers when to read its history. It first opens the long
    /// windows that a takeover needs, even idle ones.
    fn summarize(&mut self, fleet: &mut Fleet, now: Timestamp) -> Summary {
        self.history.forget_ended(now);
        self.open_for_takeover(fleet, now);

        let history = &self.history;
        let departed = history.all().filter(|(row, _)| !fleet.roster.is_member(row.id()));
        Summary {
            coverage: history.coverage,
            members: fleet.settled_members(now),
            departed: hash_of(departed.flat_map(|(row, spent)| row.numbers().into_iter().chain(*spent))),
            is_leaving: fleet.roster.is_leaving(),
            takes_over: true,
        }
    }

    /// Handles a peer's message.
    pub(crate) fn handle_history(
        &mut self,
        fleet: &mut Fleet,
        from: ReplicaId,
        message: HistoryMessage,
        now: Timestamp,
    ) {
        if !fleet.roster.allows_takeover() || !fleet.roster.knows(from) {
            return;
        }
        self.follow_roster(fleet, now);

        let sender = Target::Replica(from);
        match message {
            HistoryMessage::Summary(summary) => {
                self.summaries.peers.insert(from, summary);
                // A leaving peer waits for this receipt, which confirms that its final usage is stored here.
                if self.history.has_read_last(from) {
                    fleet.send(sender, Message::History(HistoryMessage::Receipt));
                }
            }
            HistoryMessage::Receipt => _ = self.summaries.receipts.insert(from),
            HistoryMessage::Fetch { number, after } => {
                // The default key asks for the first page. The history must then include this replica's latest usage.
                if after == RowKey::default() {
                    self.record_own_history(fleet, now);
                }
                for page in self.history.pages(number, after) {
                    fleet.send(sender, Message::History(page));
                }
            }
            page @ HistoryMessage::Page { .. } => {
                // The page may change the history, of which the summary has a hash.
                self.summaries.own = None;
                if let Some(request) = self.history.read_page(from, page, now) {
                    fleet.send(sender, Message::History(request));
                }
            }
        }
    }

    /// Copies this replica's published usage of its open long windows into the history.
    fn record_own_history(&mut self, fleet: &Fleet, now: Timestamp) {
        let states = self.limits.active.iter().map(|key| &self.limits.keys[*key]);
        for state in states.filter(|state| is_long(state.key.quota)) {
            for account in state.open.values() {
                let row =
                    RowKey { window: WindowKey::of(&account.key, account.window), replica: fleet.roster.me().bits() };
                self.history.record(row, [account.published.reserved, account.published.refunded], now);
            }
        }
    }

    /// Returns the configured quotas in force that have days or other fixed windows of over a minute.
    pub(crate) fn long_fixed_quotas(&self, now: Timestamp) -> Vec<KeyNo> {
        let limits = self.limits.iter().filter(|(_, limit)| limit.configured && limit.mode.has_rights());
        let keys = limits.flat_map(|(number, _)| self.limits.in_force(number, now));
        keys.filter(|key| is_long_fixed(self.limits.keys[*key].key.quota)).collect()
    }

    /// Returns whether this replica is about to learn a running window's usage from a peer. Until it has, the loss of the
    /// older replicas would close that window.
    pub(crate) fn awaits_history(&self, fleet: &Fleet, now: Timestamp) -> bool {
        let summaries = &self.summaries;
        let ticks = summaries.ticks.saturating_sub(summaries.joined_at);
        if !fleet.attached || !fleet.roster.allows_takeover() || ticks > HISTORY_TICKS {
            return false;
        }

        // Peers with `keep` never send a summary.
        let expects_summaries = ticks <= u64::from(SENDS);
        let may_know = |id: ReplicaId, start: Timestamp| {
            fleet.is_reachable(id, now)
                && summaries.peers.get(&id).map_or(expects_summaries, |summary| summary.coverage.since <= start)
        };
        let starts = self.long_fixed_quotas(now).into_iter().map(|key| self.limits.keys[key].window_at(now).start());
        // The history lacks usage of the windows that began before `coverage.since`.
        let mut unknown = starts.filter(|start| *start < self.history.coverage.since);
        unknown.any(|start| fleet.roster.peers().any(|(id, _)| may_know(id, start)))
    }

    /// Returns whether a peer knows the usage that this leaving replica knows, or none is going to read it.
    pub(crate) fn has_passed_on_history(&self, fleet: &Fleet, now: Timestamp) -> bool {
        // A peer that sees this replica end without a summary takes nothing over in the running windows. So stay
        // until each new peer's own summary shows that it knows this replica, and accepts its messages.
        let mut new_peers = fleet.new_peers(now);
        if fleet.roster.allows_takeover() && new_peers.any(|id| !self.summaries.peers.contains_key(&id)) {
            return false;
        }

        let stays = |id: &ReplicaId| fleet.roster.is_member(*id) && fleet.is_reachable(*id, now);
        self.summaries.receipts.iter().any(stays) || !self.summaries.peers.keys().any(stays)
    }
}
