//! The fleet's usage in recently closed windows. It is reported to operators, and no admission decision depends on it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::quota::{Key, Timestamp, Window};

/// How long a window counts as recent after its end. By default, a response may take ten minutes.
const RETENTION: Duration = Duration::from_secs(900);

/// The most windows kept for one quota. This covers [`RETENTION`] in the 7.3 s slices of a provider's bucket.
const MAX_WINDOWS: usize = 128;

/// The closed windows of each quota with their usage, oldest first.
#[derive(Debug, Default)]
pub(crate) struct RecentUsage(BTreeMap<Key, VecDeque<(Window, u64)>>);

impl RecentUsage {
    pub(crate) fn record(&mut self, key: Key, window: Window, used: u64, now: Timestamp) {
        // Only a new quota grows the map, so that is when quotas without a recent window are dropped.
        if !self.0.contains_key(&key) {
            self.0.retain(|_, windows| windows.back().is_some_and(|(last, _)| is_recent(*last, now)));
        }

        let windows = self.0.entry(key).or_default();
        while windows.len() >= MAX_WINDOWS || windows.front().is_some_and(|(first, _)| !is_recent(*first, now)) {
            windows.pop_front();
        }
        windows.push_back((window, used));
    }

    /// Replaces a reservation in the closed window `number` with the actual usage.
    pub(crate) fn settle(&mut self, key: &Key, number: u64, reserved: u64, actual: u64) {
        let mut windows = self.0.get_mut(key).into_iter().flatten();
        if let Some((_, used)) = windows.find(|(window, _)| window.number() == number) {
            *used = used.saturating_sub(reserved).saturating_add(actual);
        }
    }

    #[cfg(feature = "pod")]
    pub(crate) fn all(&self) -> impl Iterator<Item = (&Key, &VecDeque<(Window, u64)>)> {
        self.0.iter()
    }

    pub(crate) fn of(&self, key: &Key, now: Timestamp) -> impl Iterator<Item = (Window, u64)> {
        self.0.get(key).into_iter().flatten().copied().filter(move |(window, _)| is_recent(*window, now))
    }
}

fn is_recent(window: Window, now: Timestamp) -> bool {
    now < window.end().plus(RETENTION)
}
