//! The clock that the simulator sets and a limiter reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quotum::{Clock, Timestamp};

/// A manually set clock.
#[derive(Clone, Debug, Default)]
pub(super) struct SharedClock(Arc<AtomicU64>);

impl SharedClock {
    pub(super) fn set(&self, ms: u64) {
        self.0.store(ms, Ordering::Relaxed);
    }
}

impl Clock for SharedClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(self.0.load(Ordering::Relaxed))
    }
}
