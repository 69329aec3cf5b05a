//! A limiter in which every limit only observes (docs/production.md).
//!
//! Deployments and slots have a mode for that. Per-caller quotas have none, so their rejections are overridden.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use super::callers::CallerDenied;
use super::shared::Limiter;
use crate::poison::IgnorePoison;
use crate::quota::Quota;

/// The overridden rejections that no pod has collected yet, by the internal name of their limit and by its quota.
#[derive(Debug, Default)]
pub(super) struct Overridden(Mutex<BTreeMap<(Arc<str>, Quota), u64>>);

impl Overridden {
    pub(super) fn count(&self, denied: &CallerDenied) {
        // The amount is left out, because each caller can have its own.
        let key = (Arc::clone(&denied.template), denied.denied.by().with_amount(1));
        *self.0.lock().ignore_poison().entry(key).or_default() += 1;
    }
}

impl Limiter {
    /// Returns whether `QUOTUM_DRY_RUN` was set when this limiter was built.
    #[doc(hidden)]
    pub fn is_dry_run(&self) -> bool {
        self.inner.dry_run.is_some()
    }

    /// Returns how many rejections by each per-caller quota were overridden since the last call.
    #[cfg(feature = "pod")]
    pub(crate) fn take_overridden(&self) -> BTreeMap<(Arc<str>, Quota), u64> {
        let Some(overridden) = &self.inner.dry_run else { return BTreeMap::new() };
        std::mem::take(&mut overridden.0.lock().ignore_poison())
    }
}
