//! The clock that the simulator sets and a limiter reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use quotum::{Clock, Timestamp};

/// A manually set clock.
#[derive(Clone, Debug, Default)]
pub(super) struct SharedClock {
    ms: Arc<AtomicU64>,
    jump_ms: Arc<AtomicI64>,
    /// The reading at an uptime of zero, if the clock reports its uptime.
    boot_ms: Option<u64>,
}

impl SharedClock {
    pub(super) fn starting_at(ms: u64, has_uptime: bool) -> Self {
        Self { ms: Arc::new(ms.into()), jump_ms: Arc::default(), boot_ms: has_uptime.then_some(ms) }
    }

    pub(super) fn set(&self, ms: u64) {
        self.ms.store(ms, Ordering::Relaxed);
    }

    /// Makes the wall clock wrong by this much, and leaves the uptime right.
    pub(super) fn set_jump(&self, ms: i64) {
        self.jump_ms.store(ms, Ordering::Relaxed);
    }
}

impl Clock for SharedClock {
    fn now(&self) -> Timestamp {
        let jump = self.jump_ms.load(Ordering::Relaxed);
        Timestamp::from_unix_ms(self.ms.load(Ordering::Relaxed).saturating_add_signed(jump))
    }

    fn uptime(&self) -> Option<Duration> {
        self.boot_ms.map(|boot| Duration::from_millis(self.ms.load(Ordering::Relaxed) - boot))
    }
}
