//! Changed amounts of running long windows, in a fleet that takes over (docs/internals/takeover.md).
//!
//! Each replica puts its configured amount in force at once, and its rows show that amount. A raise is then a gap. A
//! cut is a surplus once every pod that counts has made it.

use crate::membership::Fleet;
use crate::message::Row;
use crate::message::history::WindowKey;
use crate::protocols::deployments::Deployments;
use crate::protocols::deployments::history::is_long;
use crate::protocols::deployments::takeover::pods::CountedPods;
use crate::protocols::deployments::windows::account::Account;
use crate::quota::{KeyNo, Quota, Timestamp, Window};

/// After a cut, the peers that have not shown it are asked for a row once in this many ticks.
const ASK_EVERY_TICKS: u64 = 10;

/// When a replica takes back a surplus, and how much of it.
#[derive(Clone, Copy, Debug)]
pub(super) struct TakeBackTerms {
    /// The number of replicas that get the chance first.
    pub(super) turn: u32,
    pub(super) most: u64,
}

impl Deployments {
    /// Puts a changed amount in force in the running window or slice, unless that is about to end anyway.
    pub(super) fn apply_changed_amount(&mut self, key: KeyNo, now: Timestamp) {
        let state = &mut self.limits.keys[key];
        if !is_long(state.key.quota) || !state.mode.has_rights() {
            return;
        }

        let running = state.window_at(now).number();
        if let Some(account) = state.open.get_mut(&running) {
            account.allows_takeover = true;
        }

        // The next window opens only shortly before the running one ends.
        if state.open.keys().last() == Some(running) {
            self.apply_amount(key, now);
        }
    }

    /// Puts the configured amount in force in the running window.
    fn apply_amount(&mut self, key: KeyNo, now: Timestamp) {
        let state = &self.limits.keys[key];
        if !state.enforced || state.version_at(now) == state.key {
            return;
        }

        let window = state.window_at(now);
        self.limits.apply_latest(key, window);
        if let Some(checkpoint) = &mut self.checkpoint
            && let Some(account) = self.limits.keys[key].open.get_mut(&window.number())
        {
            checkpoint.rewrite(account);
        }
    }

    /// Records the amount in a peer's latest row. A relayed row may have the relaying peer's amount instead.
    pub(super) fn record_peer_amount(&mut self, fleet: &Fleet, row: &Row, window: Window) {
        if fleet.roster.allows_takeover() && is_long(row.key.quota) {
            let named = WindowKey::of(&row.key, window);
            self.takeovers.peer_quotas.insert((named, row.replica), row.key.quota);
        }
    }

    /// Returns the quota of the running window at each peer that counts, if it is known.
    pub(super) fn peer_quotas(
        &self,
        pods: &CountedPods,
        key: KeyNo,
        now: Timestamp,
    ) -> impl Iterator<Item = Option<Quota>> {
        let state = &self.limits.keys[key];
        let named = WindowKey::of(&state.key, state.window_at(now));
        pods.peers.iter().map(move |peer| self.takeovers.peer_quotas.get(&(named, peer.id)).copied())
    }

    /// After a cut, asks the peers that have not shown it for a row. An idle peer sends none by itself.
    pub(super) fn ask_for_amounts(&mut self, fleet: &mut Fleet, pods: &CountedPods, key: KeyNo, now: Timestamp) {
        let Some(account) = self.lowered_account(key, now) else { return };
        if !self.summaries.ticks.is_multiple_of(ASK_EVERY_TICKS) {
            return;
        }

        let window = account.window;
        let own = account.key.quota.amount();
        let quotas = Vec::from_iter(self.peer_quotas(pods, key, now));
        for (peer, quota) in pods.peers.iter().zip(quotas) {
            if peer.is_reachable && quota.is_none_or(|quota| quota.amount() > own) {
                self.request_row(fleet, key, window, peer.id);
            }
        }
    }

    /// Returns the terms on which this replica takes back a surplus. It has issued or restored `issued` of the window.
    pub(super) fn take_back_terms(
        &self,
        fleet: &Fleet,
        pods: &CountedPods,
        key: KeyNo,
        issued: u64,
        now: Timestamp,
    ) -> TakeBackTerms {
        // A pod that has just resumed goes first, because it must do so before it is ready.
        if self.awaits_take_back(fleet) {
            return TakeBackTerms { turn: 0, most: issued };
        }

        // A new peer may be such a pod. It lends nothing until it is ready, so it would not repay a debt here.
        let first_turns = self.settle_time(fleet, pods, 1);
        let has_new_peer = pods.peers.iter().any(|peer| !peer.is_older && now.since(peer.id.started()) < first_turns);
        let Some(account) = self.lowered_account(key, now) else {
            return TakeBackTerms { turn: has_new_peer.into(), most: issued };
        };

        // All pods see this surplus. If they acted together, they would take it back several times.
        let older = pods.peers.iter().filter(|peer| peer.is_older && !peer.is_leaving);
        let turn = 1 + older.count() as u32;

        // A lowered bucket keeps the tokens that it has saved. But only the pod that has issued others can tell them
        // apart, so that ends when a pod of this slice is gone.
        let is_counted = |index| pods.peers.iter().any(|peer| peer.index == Some(index));
        let is_bucket = account.key.quota.lifetime() > 1;
        let keeps_savings = is_bucket && account.peers.values().all(|row| is_counted(row.peer));

        let knows_amounts = self.peer_quotas(pods, key, now).all(|quota| quota.is_some());
        let most = if knows_amounts && !keeps_savings { u64::MAX } else { issued };
        TakeBackTerms { turn, most }
    }

    /// Returns the account of a running long window, if some pod has had a larger amount in it than this one has now.
    fn lowered_account(&self, key: KeyNo, now: Timestamp) -> Option<&Account> {
        let state = &self.limits.keys[key];
        let window = state.window_at(now);
        let account = state.open.get(&window.number()).filter(|account| account.was_lowered())?;
        (is_long(state.key.quota) && self.limits.may_transfer(key, window, now)).then_some(account)
    }
}
