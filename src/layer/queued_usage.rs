//! Expected usage of each caller's queued requests on this pod.
//!
//! A queued request reserves nothing, so this is what keeps a caller from queueing more than its limit allows. A request
//! counts in the windows in which it arrived. A caller that stays below its rate can therefore keep queueing.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use crate::poison::IgnorePoison;
use crate::quota::{CallerId, MAX_OBEYED_DELAY};
use crate::{Caller, CallerDenied, Claim, Quota, Timestamp};

/// One caller's quota in the window with this start.
type Key = (CallerId, Quota, Timestamp);

#[derive(Debug, Default)]
pub(super) struct QueuedUsage(Mutex<BTreeMap<Key, u64>>);

/// One request's part of a caller's queued usage. Dropping it subtracts that part.
#[derive(Debug)]
pub(super) struct QueuedAmounts {
    usage: Arc<QueuedUsage>,
    amounts: Vec<(Key, u64)>,
}

impl QueuedUsage {
    /// Adds a request that has `waited` so far.
    ///
    /// # Errors
    /// If the request `is_new`, and is not expected to fit a quota beside the caller's other queued requests.
    pub(super) fn add(
        self: &Arc<Self>,
        caller: &Caller,
        usage: Claim,
        waited: Duration,
        is_new: bool,
    ) -> Result<QueuedAmounts, CallerDenied> {
        let mut added = QueuedAmounts { usage: Arc::clone(self), amounts: Vec::new() };
        let arrived = caller.now().minus(waited);

        // A request that has already queued does not count in windows that began after its arrival.
        for unspent in caller.unspent().filter(|unspent| is_new || unspent.standing.window_start <= arrived) {
            let standing = unspent.standing;
            let key = (caller.id(), standing.quota, standing.window_start);
            let amount = usage.amount(standing.quota.unit()).min(standing.limit).max(1);

            let mut table = self.lock();
            let queued = table.entry(key).or_default();
            // A caller's first queued request is never rejected here.
            if is_new && *queued > 0 && queued.saturating_add(amount) > unspent.amount {
                return Err(caller.exhausted(standing, standing.resets_in.min(MAX_OBEYED_DELAY)));
            }

            *queued = queued.saturating_add(amount);
            added.amounts.push((key, amount));
        }
        Ok(added)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, u64>> {
        self.0.lock().ignore_poison()
    }
}

impl Drop for QueuedAmounts {
    fn drop(&mut self) {
        let mut table = self.usage.lock();
        for (key, amount) in &self.amounts {
            let left = table.remove(key).unwrap_or(0).saturating_sub(*amount);
            if left > 0 {
                table.insert(*key, left);
            }
        }
    }
}
