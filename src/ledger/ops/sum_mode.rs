//! The mode `sum`: what is held back for use that has not been heard of yet.
//!
//! At every admission, what a replica has admitted and not given back is at most the limit less the margin
//! less what it knows of its peers' use (docs/algorithm.md section 11). The wallet decides, as in every mode.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::ledger::Ledger;
use crate::ledger::message::ReplicaId;
use crate::ledger::windows::account::Account;
use crate::quota::{KeyNo, Margin, Mode, Timestamp, Window};

/// How many times the measured use is held back, because the rate of the last second says little of bursts.
/// The first simulations of this rule used this factor. It is no promise.
const SAFETY: u64 = 2;

impl Ledger {
    /// Measures the margins of a quota's windows again, because peers were heard or have been silent for
    /// longer.
    pub(in crate::ledger) fn follow_sums(&mut self, key: KeyNo, now: Timestamp) {
        let accounts = self.limits.keys[key].open.values().filter(|account| !account.mode.has_rights());
        let windows: Vec<Window> = accounts.map(|account| account.window).collect();
        for window in windows.into_iter().filter(|window| window.end() > now) {
            self.follow_sum(key, window, now);
        }
    }

    /// Brings a window's wallet in line with its margin, if the mode is `sum`.
    pub(in crate::ledger) fn follow_sum(&mut self, key: KeyNo, window: Window, now: Timestamp) {
        let Some(ceiling) = self.ceiling(key, window, now) else { return };
        let state = &mut self.limits.keys[key];
        if let Some(account) = state.open.get_mut(&window.number()) {
            account.follow(ceiling, &state.ring);
        }
    }

    /// Returns what all replicas together may use of a window; `None` but in `sum`.
    pub(in crate::ledger) fn ceiling(&self, key: KeyNo, window: Window, now: Timestamp) -> Option<u64> {
        let quota = self.limits.keys[key].version_at(window.start()).quota;
        let limit = quota.largest_claim();
        let left = self.let_through(key, quota, limit, window.start(), now);
        self.margin(key, window, now).map(|margin| left.saturating_sub(margin))
    }

    /// Returns by how much a window is expected to be over its limit: by the use that has not been heard of,
    /// as measured, less the margin.
    pub(in crate::ledger) fn unheard_over_margin(&self, key: KeyNo, window: Window, now: Timestamp) -> u64 {
        let unheard = self.unheard(key, window, now).fold(0, u64::saturating_add);
        unheard.saturating_sub(self.margin(key, window, now).unwrap_or(0))
    }

    /// Returns how many replicas may have admitted something in a window: all that are not known to have ended
    /// before it, all that are known to have used some of it, and one for each listed address at which nobody
    /// has answered.
    pub(in crate::ledger) fn replicas_in(&self, account: Option<&Account>, window: Window) -> u64 {
        let alive = self.roster.everybody().filter(|(.., gone)| gone.is_none_or(|gone| gone > window.start()));
        let mut replicas: BTreeSet<ReplicaId> = alive.map(|(id, ..)| id).chain([self.roster.me()]).collect();
        if let Some(account) = account {
            let users = account.peers.values().filter(|row| row.reserved > 0);
            replicas.extend(users.map(|row| self.actors.id_of(row.peer)));
        }
        replicas.len() as u64 + self.roster.silent_in(window.start())
    }

    /// Returns the limit and the bound that a closing slice is held to; `None` but in
    /// `sum`.
    pub(in crate::ledger) fn sum_bound(&self, account: &Account) -> Option<(u64, u64)> {
        if account.mode.has_rights() {
            return None;
        }
        let limit = account.key.quota.largest_claim();
        let replicas = self.replicas_in(Some(account), account.window);
        Some((limit, replicas.saturating_mul(account.mode.largest(limit)).saturating_sub(limit)))
    }

    /// Returns what is held back of a window; `None` but in `sum`.
    fn margin(&self, key: KeyNo, window: Window, now: Timestamp) -> Option<u64> {
        let limit = self.limits.keys[key].version_at(window.start()).quota.largest_claim();
        match self.limits.keys[key].mode_in(window) {
            Mode::Sum { margin: margin @ Margin::Fixed(_) } => Some(margin.fixed(limit)),
            Mode::Sum { margin: Margin::Auto } => {
                // A silent peer costs at most its even part, as its share would in `strict`. So one crash does
                // not close a fleet, and the parts of a fleet that has come apart add up to the limit.
                let replicas = self.roster.peers().count() as u64 + 1;
                let parts = self.unheard(key, window, now).map(|unheard| unheard.saturating_mul(SAFETY));
                Some(parts.map(|part| part.min(limit / replicas)).sum::<u64>().min(limit))
            }
            _ => None,
        }
    }

    /// Returns what each peer may have used that has not been heard of: its rate times the time since it was
    /// heard, half a round trip and the time that a row waits for its turn. A peer that has said nothing of any
    /// open window is taken to be as busy as this replica.
    fn unheard(&self, key: KeyNo, window: Window, now: Timestamp) -> impl Iterator<Item = u64> + '_ {
        let state = &self.limits.keys[key];
        // Nothing was used before the window began.
        let age = now.since(window.start());
        self.roster.peers().map(move |(id, _)| {
            let actor = self.actors.known(id);
            let rows = state.open.values().rev().filter_map(|account| account.peers.get(&actor?));
            let rate = rows.map(|row| u64::from(row.demand)).next().unwrap_or(state.demand);
            let silence = self.peers.get(id).map_or(age, |peer| {
                now.since(peer.heard)
                    + self.time.interval * self.sending.rounds
                    + Duration::from_millis(peer.rtt_ms / 2)
            });
            let unheard = u128::from(rate) * silence.min(age).as_millis() / 1_000;
            unheard.min(u128::from(state.key.quota.amount())) as u64
        })
    }
}
