//! The count of a limit's owned permits, which shows when none of a replica's requests can refund any more.
//!
//! The proxy, the tower layer and Python own all their permits. Borrowed permits are not counted, because that would
//! slow the fast path.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

#[derive(Debug, Default)]
pub(crate) struct OpenPermits {
    count: AtomicU64,
    /// Whether any permit was ever counted. Otherwise the application may be using borrowed ones.
    is_in_use: AtomicBool,
}

impl OpenPermits {
    pub(crate) fn open(&self) {
        self.count.fetch_add(1, Ordering::Relaxed);
        self.is_in_use.store(true, Ordering::Release);
    }

    /// Call it after the permit's refund, so that whoever sees the lower count also sees the refund.
    pub(crate) fn close(&self) {
        self.count.fetch_sub(1, Ordering::Release);
    }

    /// Returns whether all permits are known to be settled.
    pub(crate) fn are_all_settled(&self) -> bool {
        self.is_in_use.load(Ordering::Acquire) && self.count.load(Ordering::Acquire) == 0
    }
}
