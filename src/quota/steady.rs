//! A time for timeouts. They must keep running when the wall clock steps back, or a lost message would never be
//! repeated.

use std::time::Duration;

use super::time::Timestamp;

/// A reading that is earlier by less than this is taken for a delayed one, and not for a step of the clock.
const MIN_STEP: Duration = Duration::from_secs(1);

/// Derives a time that never decreases from readings of the wall clock.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(crate) struct SteadyClock {
    /// The latest reading.
    pub(crate) wall: Timestamp,
    steady: Timestamp,
    /// The sum of the steps back so far.
    offset: Duration,
}

impl SteadyClock {
    /// Records a reading, and returns the steady time.
    pub(crate) fn advance(&mut self, wall: Timestamp) -> Timestamp {
        // After a step back, raise the offset so that the steady time continues from where it was.
        if self.steady.since(wall.plus(self.offset)) >= MIN_STEP {
            self.offset = self.steady.since(wall);
        }

        self.wall = wall;
        self.steady = self.steady_at(wall);
        self.steady
    }

    pub(crate) fn steady_at(&self, wall: Timestamp) -> Timestamp {
        self.steady.max(wall.plus(self.offset))
    }

    /// Returns what the wall clock will read at a steady time.
    pub(crate) const fn wall_at(&self, steady: Timestamp) -> Timestamp {
        steady.minus(self.offset)
    }
}
