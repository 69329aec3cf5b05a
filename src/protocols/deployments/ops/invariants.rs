//! The check of one replica's invariants, each of which is stated on its field. No message from a peer can break one.

use crate::protocols::deployments::Deployments;
use crate::wallet::RING;

impl Deployments {
    /// Panics in a debug build if an invariant is broken. No request may use the fast path meanwhile.
    pub(crate) fn check_invariants(&self) {
        for &key in &self.limits.active {
            let state = &self.limits.keys[key];
            debug_assert_eq!(state.versions.last().map(|(_, quota)| *quota), Some(state.key.quota), "versions");

            let first = state.open.keys().next();
            for account in state.open.values() {
                debug_assert!(first.is_some_and(|first| account.window.number() - first < RING as u64), "open");
                account.check_invariants(&state.ring);
            }
        }

        for (key, number) in &self.limits.indebted {
            let is_open = self.limits.active.contains(key) && self.limits.keys[*key].open.contains_key(number);
            debug_assert!(is_open, "indebted: window {number} of {key:?}");
        }
    }
}
