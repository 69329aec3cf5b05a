//! The check of the invariants that the fields of an account state.

use super::{Account, most};
use crate::protocols::deployments::peers::index::ReplicaIndex;
use crate::quota::{Mode, Quota};
use crate::wallet::Wallets;

impl Account {
    /// Panics in a debug build if a field breaks its invariant. No request may use the fast path meanwhile.
    pub(crate) fn check_invariants(&self, ring: &Wallets) {
        let slices = self.key.quota.slices();
        debug_assert!(self.released_steps() <= slices.release_steps, "released_steps: {self:?}");
        debug_assert!(self.max_rights >= most(self.key.quota), "max_rights: {self:?}");
        debug_assert!(slices.lifetime > 1 || self.carried == 0, "carried: {self:?}");
        debug_assert!(self.persisted == 0 || self.is_persisted(), "persisted: {self:?}");

        debug_assert!(!self.has_ceiling || !self.mode.has_rights(), "has_ceiling: {self:?}");
        debug_assert!(self.has_ceiling || self.unowned >= 0, "unowned: {self:?}");
        debug_assert!(self.mode != Mode::Strict || self.unowned == 0, "unowned: {self:?}");

        // Reservations are derived from the rights and the balance. If only one of those changes, they can fall.
        let refunded = ring.refunded(self.window.number()) as i64;
        let reserved = self.rights - self.unspent(ring) + refunded;
        debug_assert!(reserved >= self.published.reserved as i64, "rights, with {reserved} reserved: {self:?}");

        let used_by_peers = self.peers.values().map(|row| row.reserved as i64 - row.refunded as i64);
        debug_assert_eq!(self.used_by_peers, used_by_peers.sum::<i64>(), "used_by_peers: {self:?}");
        debug_assert!(!self.peers.contains_key(&ReplicaIndex::ME), "peers: {self:?}");

        if let Some(takeover) = &self.takeover {
            debug_assert!(self.mode.has_rights(), "takeover: {self:?}");
            debug_assert!(takeover.part.unsigned_abs() <= Quota::MAX_AMOUNT, "part: {self:?}");
            debug_assert!(takeover.part <= takeover.reported as i64, "reported: {self:?}");
            debug_assert!(takeover.withheld == 0 || self.mode == Mode::Strict, "withheld: {self:?}");
        }
    }
}
