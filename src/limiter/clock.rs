//! The limiter's time: the wall clock, without the steps that have not been confirmed.

use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};
use std::time::Duration;

use crate::membership::clocks::rule::{Reading, Support, Timekeeper, agree};
use crate::platform;
use crate::quota::Timestamp;

/// The wall clock is compared with the uptime, which is slower to read, once it has moved this far.
const CHECK_EVERY_MS: u64 = 100;

/// A value that no reading is near.
const UNCHECKED: u64 = 1 << 63;

/// A source of wall-clock time.
///
/// It determines window boundaries, so the clocks of all replicas should agree within two seconds.
pub trait Clock: Send + Sync + 'static {
    /// Returns the current time.
    fn now(&self) -> Timestamp;

    /// Returns the time since any fixed moment, from a source that never steps. With it, the limiter ignores a step of
    /// [`Clock::now`] until that is confirmed, as it does for the system clock. By default, every step applies at once.
    fn uptime(&self) -> Option<Duration> {
        None
    }
}

enum Source {
    System,
    Injected(Box<dyn Clock>),
}

impl Source {
    #[inline]
    fn unix_ms(&self) -> u64 {
        match self {
            Self::System => platform::unix_ms(),
            Self::Injected(clock) => clock.now().unix_ms(),
        }
    }

    fn uptime_ms(&self) -> Option<i64> {
        match self {
            Self::System => Some(platform::uptime_ms()),
            Self::Injected(clock) => clock.uptime().map(|uptime| uptime.as_millis() as i64),
        }
    }

    /// Reads both clocks, and again if the thread was paused in between, which would look like a step.
    fn read(&self) -> Option<Reading> {
        let once = || Some(Reading { uptime: self.uptime_ms()?, clock: self.unix_ms() as i64 });
        let reading = once()?;
        if self.uptime_ms()?.abs_diff(reading.uptime) <= 1 { Some(reading) } else { once() }
    }
}

/// Shares a [`Timekeeper`] between threads, none of which ever waits for it.
pub(super) struct GuardedClock {
    source: Source,
    /// The latest wall-clock reading that was compared with the uptime, unless a step is being ignored.
    checked_ms: AtomicU64,
    /// `None` if the source has no uptime.
    keeper: Option<Mutex<Timekeeper>>,
    /// Copies of the keeper's fields.
    base_ms: AtomicI64,
    step_ms: AtomicI64,
    has_step_lasted: AtomicBool,
}

impl GuardedClock {
    pub(super) fn new(injected: Option<Box<dyn Clock>>) -> Self {
        let source = injected.map_or(Source::System, Source::Injected);
        let keeper = source.read().map(Timekeeper::starting);
        Self {
            source,
            checked_ms: AtomicU64::new(UNCHECKED),
            keeper: keeper.map(Mutex::new),
            base_ms: AtomicI64::new(keeper.map_or(0, |keeper| keeper.base)),
            step_ms: AtomicI64::new(0),
            has_step_lasted: AtomicBool::new(false),
        }
    }

    #[inline]
    pub(super) fn now(&self) -> Timestamp {
        let wall = self.source.unix_ms();
        // After a step back, the difference wraps to a large value, so that is checked too.
        let is_checked = wall.wrapping_sub(self.checked_ms.load(Relaxed)) < CHECK_EVERY_MS;
        Timestamp::from_unix_ms(if is_checked { wall } else { self.check(None).unwrap_or(wall) })
    }

    /// Returns the wall clock minus the limiter's time, as of the latest reading.
    pub(super) fn step_ms(&self) -> i64 {
        self.step_ms.load(Relaxed)
    }

    /// Returns whether that step has passed its probation, and is ignored only because it goes too far back.
    pub(super) fn has_step_lasted(&self) -> bool {
        self.has_step_lasted.load(Relaxed)
    }

    /// Applies the peers' view of the step. It can be lost to a concurrent reading, so repeat it at every tick.
    pub(super) fn handle_support(&self, step_ms: i64, support: Support) {
        // The peers' view applies only if the step that they judged is still the current one.
        self.check(agree(step_ms, self.step_ms()).then_some(support));
    }

    /// Returns the time in milliseconds, or `None` if the source has no uptime.
    #[cold]
    fn check(&self, support: Option<Support>) -> Option<u64> {
        let keeper = self.keeper.as_ref()?.try_lock();
        let reading = self.source.read()?;

        let Ok(mut keeper) = keeper else {
            // Another thread has the keeper, so the copy of its base is used instead of waiting.
            let time = self.base_ms.load(Relaxed) + reading.uptime;
            return Some(if agree(time, reading.clock) { reading.clock } else { time } as u64);
        };

        let time = keeper.advance(reading, support) as u64;
        self.base_ms.store(keeper.base, Relaxed);
        self.step_ms.store(keeper.step, Relaxed);
        self.has_step_lasted.store(keeper.has_step_lasted(reading.uptime), Relaxed);
        self.checked_ms.store(if keeper.step == 0 { time } else { UNCHECKED }, Relaxed);
        Some(time)
    }
}
