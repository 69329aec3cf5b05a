//! The ledger's view of time, built from the clock readings passed to it.

use std::time::Duration;

use crate::quota::Timestamp;

/// The ledger's time: the most recent clock reading, the latest time ever seen, and the timing of its periodic tick.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Time {
    /// The latest time seen so far. If the clock steps back, the ledger stays in the windows of this time.
    pub(crate) now: Timestamp,
    /// The most recent clock reading. It is earlier than `now` if the clock has stepped back.
    pub(crate) clock: Timestamp,
    /// The time between ticks, the periodic runs in which the ledger gossips and does its housekeeping.
    pub(crate) interval: Duration,
    last_tick: Timestamp,
    /// The number of ticks so far.
    pub(crate) ticks: u64,
}

impl Time {
    pub(crate) const fn starting(now: Timestamp) -> Self {
        Self { now, clock: now, interval: Duration::from_millis(100), last_tick: now, ticks: 0 }
    }

    /// Records a clock reading and returns the latest time seen so far.
    pub(crate) fn advance(&mut self, clock: Timestamp) -> Timestamp {
        self.clock = clock;
        self.now = self.now.max(clock);
        self.now
    }

    /// Starts a tick. Returns the milliseconds since the previous one, clamped to between 1 and 1,000.
    pub(crate) fn tick(&mut self) -> u64 {
        let elapsed_ms = self.now.since(self.last_tick).as_millis() as u64;
        self.last_tick = self.now;
        self.ticks += 1;
        elapsed_ms.clamp(1, 1_000)
    }

    /// Returns how far `clock` is behind the latest time seen. This replica stays in the same windows for that long.
    pub(crate) const fn behind(&self, clock: Timestamp) -> Duration {
        self.now.since(clock)
    }
}
