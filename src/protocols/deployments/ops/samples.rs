//! Samples of the fleet's usage, for the admin page's chart. No admission decision depends on them.

use std::sync::Arc;
use std::time::Duration;

use super::rollover::closes;
use crate::protocols::deployments::Deployments;
use crate::quota::{LimitNo, Quota, Timestamp, Window};

/// The usage of a quota in one window.
pub(crate) struct UsageSample {
    pub(crate) limit: Arc<str>,
    /// The quota with the amount that applies to the window.
    pub(crate) quota: Quota,
    pub(crate) used: u64,
    /// The present time, or the window's last millisecond if it has ended.
    pub(crate) at: Timestamp,
}

impl Deployments {
    /// Returns the usage of each window that is running, or that could still change at `since`. A window's usage is
    /// final only after its end, and a short one can begin and close between two calls.
    pub(crate) fn usage_samples(&self, since: Timestamp, now: Timestamp) -> Vec<UsageSample> {
        let mut samples = Vec::new();
        let mut add = |limit: LimitNo, quota: Quota, window: Window, used: u64| {
            let limit = &self.limits[limit];
            if limit.configured && used > 0 {
                let at = window.end().minus(Duration::from_millis(1)).min(now);
                samples.push(UsageSample { limit: limit.name.clone(), quota, used, at });
            }
        };

        for state in self.limits.active.iter().map(|key| &self.limits.keys[*key]) {
            let ended = state.open.values().map(|account| account.window).filter(|window| window.end() <= now);
            for window in ended.chain([state.window_at(now)]) {
                add(state.limit, state.version_at(window.start()).quota, window, state.used_in(window));
            }
        }

        for (key, windows) in self.recent.all() {
            let Some(limit) = self.limits.number_of(key.limit) else { continue };
            let reach = key.quota.slices().settle_slices;
            for (window, used) in windows.iter().rev().take_while(|(window, _)| closes(*window, reach) >= since) {
                add(limit, key.quota, *window, *used);
            }
        }
        samples
    }
}
