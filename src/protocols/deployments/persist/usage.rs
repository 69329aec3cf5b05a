//! The state file's records of the fleet's usage, which keep a takeover from refilling a window after all pods restart.
//!
//! Invariant: the header says that the file has all usage only while every process that writes it stores usage. Any
//! other process clears that word when it starts.

use super::format::Rights;
use super::{Checkpoint, StoredTotal};
use crate::message::history::WindowKey;
use crate::protocols::deployments::history::totals::Total;
use crate::quota::Timestamp;

impl Checkpoint {
    /// Returns the stored usage of all windows.
    pub(crate) fn usage(&self) -> impl Iterator<Item = (WindowKey, Total)> {
        self.usage.records.iter().map(|(window, stored)| (*window, stored.total))
    }

    /// Stores the fleet's usage of a window or slice if it has changed.
    pub(crate) fn store_usage(&mut self, window: WindowKey, total: Total, now: Timestamp) {
        // The records of ended windows are reused.
        while let Some(ended) = self.usage.records.first_entry().filter(|entry| entry.key().end <= now) {
            self.free.push(ended.remove().index);
        }

        let stored = self.usage.records.get(&window).copied();
        if stored.map_or(0, |stored| stored.total.used) == total.used {
            return;
        }

        let index = stored.map_or_else(|| self.next_index(), |stored| stored.index);
        self.usage.records.insert(window, StoredTotal { index, total });
        self.put(index, &Rights::of_usage(window, total).encode(index));
    }

    /// If the previous process did not store usage, returns the start of the latest window in which it ran.
    pub(crate) const fn unrecorded_until(&self) -> Option<Timestamp> {
        self.usage.unrecorded_until
    }

    pub(crate) const fn has_all_usage(&self) -> bool {
        self.usage.is_complete
    }

    /// Notes in the header that the file has all usage.
    pub(crate) fn set_has_all_usage(&mut self) {
        self.usage.is_complete = true;
        self.write_header();
    }
}
