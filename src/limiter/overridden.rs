//! Counts of the rejections by per-caller quotas that a dry run has overridden.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use crate::poison::IgnorePoison;
use crate::quota::Quota;

/// Numbers of requests, by the internal name of their limit and by its quota.
pub(super) type Counts = BTreeMap<(Arc<str>, Quota), u64>;

/// The overridden rejections that no pod has collected yet.
#[derive(Debug, Default)]
pub(super) struct Overridden(Mutex<Counts>);

impl Overridden {
    pub(super) fn count(&self, limit: &Arc<str>, quota: Quota) {
        // The amount is left out, because each caller can have its own.
        let key = (Arc::clone(limit), quota.with_amount(1));
        *self.0.lock().ignore_poison().entry(key).or_default() += 1;
    }

    #[cfg(feature = "pod")]
    pub(super) fn take(&self) -> Counts {
        std::mem::take(&mut self.0.lock().ignore_poison())
    }
}
