//! Windows: the intervals in which usage is counted.
//!
//! A window is identified by its start time, and every counter is keyed by that id. Counters therefore never need a
//! reset, because the next window uses new ones.

use std::fmt;
use std::num::NonZeroU64;
use std::time::Duration;

use super::time::{Timestamp, millis};
use super::zone::{Day, Zone};

/// The maximum [lead time](WindowLength::lead) of any window. It is 2 s on every replica.
pub const MAX_LEAD: Duration = Duration::from_secs(2);

/// The length of a window: a whole number of milliseconds from 1 ms to 366 days.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WindowLength(NonZeroU64);

impl WindowLength {
    /// The longest window: 366 days.
    pub const MAX: Duration = Duration::from_secs(366 * 86_400);

    /// One second.
    pub const SECOND: Self = Self(NonZeroU64::new(1_000).unwrap());
    /// One minute.
    pub const MINUTE: Self = Self(NonZeroU64::new(60_000).unwrap());
    /// One hour.
    pub const HOUR: Self = Self(NonZeroU64::new(3_600_000).unwrap());
    /// One day of 24 hours.
    pub const DAY: Self = Self(NonZeroU64::new(86_400_000).unwrap());
    /// Seven days, the nominal length of a calendar week.
    pub const WEEK: Self = Self(NonZeroU64::new(7 * 86_400_000).unwrap());
    /// 30 days, the nominal length of a calendar month.
    pub const MONTH: Self = Self(NonZeroU64::new(30 * 86_400_000).unwrap());
    /// 365 days, the nominal length of a calendar year.
    pub const YEAR: Self = Self(NonZeroU64::new(365 * 86_400_000).unwrap());

    /// Returns the length, or `None` if it is under 1 ms, over 366 days or not a
    /// whole number of milliseconds.
    pub const fn new(length: Duration) -> Option<Self> {
        if length.as_nanos() > Self::MAX.as_nanos() || !length.as_nanos().is_multiple_of(1_000_000) {
            return None;
        }
        match NonZeroU64::new(millis(length)) {
            Some(ms) => Some(Self(ms)),
            None => None,
        }
    }

    pub(crate) const fn from_ms(ms: u64) -> Option<Self> {
        Self::new(Duration::from_millis(ms))
    }

    /// Returns the length as a duration.
    pub const fn duration(self) -> Duration {
        Duration::from_millis(self.0.get())
    }

    /// Returns the length in milliseconds.
    pub const fn ms(self) -> NonZeroU64 {
        self.0
    }

    /// Describes the length for use after "per" in messages: `60s`, `10 minutes`, `hour`, `30 days`.
    pub(crate) fn readable(self) -> String {
        let ms = self.0.get();
        let units = [(Self::DAY, "day"), (Self::HOUR, "hour"), (Self::MINUTE, "minute")];
        match units.into_iter().find(|(unit, _)| self > Self::MINUTE && ms.is_multiple_of(unit.0.get())) {
            Some((unit, name)) if unit == self => name.to_owned(),
            Some((unit, name)) => format!("{} {name}s", ms / unit.0.get()),
            None => format!("{self:?}"),
        }
    }

    /// Returns the lead time: how long before a window starts its shares are fixed.
    ///
    /// It is `min(length / 4, 2 s)`. It depends only on the length, so every replica knows how early its peers may fix
    /// theirs.
    pub fn lead(self) -> Duration {
        lead(self.duration())
    }

    /// Returns the window that `at` falls into.
    #[doc(hidden)]
    pub const fn window_at(self, at: Timestamp) -> Window {
        let number = at.unix_ms() / self.0.get();
        let start = number * self.0.get();
        let end = start.saturating_add(self.0.get());
        Window { number, start: Timestamp::from_unix_ms(start), end: Timestamp::from_unix_ms(end) }
    }

    /// Returns the window whose nominal start is `id`, or `None` if no window of this
    /// length starts there.
    #[doc(hidden)]
    pub const fn window_of(self, id: WindowId) -> Option<Window> {
        if id.0.unix_ms().is_multiple_of(self.0.get()) { Some(self.window_at(id.0)) } else { None }
    }
}

impl fmt::Debug for WindowLength {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.duration())
    }
}

/// Identifies a window by its nominal start time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WindowId(Timestamp);

impl WindowId {
    /// Returns the id of the window that starts at `start`.
    pub const fn starting(start: Timestamp) -> Self {
        Self(start)
    }

    /// Returns the nominal start.
    pub const fn start(self) -> Timestamp {
        self.0
    }
}

impl fmt::Debug for WindowId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "w{:?}", self.0)
    }
}

/// A division of time into consecutively numbered windows, without gaps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Grid {
    /// Windows of equal length, aligned to the Unix epoch.
    Even(WindowLength),
    /// Calendar days in a time zone. They last 24 hours, except when daylight saving time starts or ends.
    Days(Zone),
}

impl Grid {
    /// Returns the window that `at` falls into.
    pub fn window_at(self, at: Timestamp) -> Window {
        match self {
            Self::Even(length) => length.window_at(at),
            Self::Days(zone) => zone.day_at(at).into(),
        }
    }

    /// Returns the window whose nominal start is `id`, or `None` if none starts there.
    pub fn window_of(self, id: WindowId) -> Option<Window> {
        let window = self.window_at(id.start());
        (window.id() == id).then_some(window)
    }

    /// Returns the window after this one.
    pub fn next(self, window: Window) -> Window {
        self.window_at(window.end())
    }
}

/// One window: the half-open interval `[start, end)`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Window {
    number: u64,
    start: Timestamp,
    end: Timestamp,
}

impl Window {
    pub(super) const fn numbered(number: u64, start: Timestamp, end: Timestamp) -> Self {
        Self { number, start, end }
    }

    /// Returns the window's index in its grid, counted from the Unix epoch.
    pub const fn number(self) -> u64 {
        self.number
    }

    /// Returns the window's id, which is its start time.
    pub const fn id(self) -> WindowId {
        WindowId(self.start)
    }

    /// Returns the start (inclusive).
    pub const fn start(self) -> Timestamp {
        self.start
    }

    /// Returns the end (exclusive).
    pub const fn end(self) -> Timestamp {
        self.end
    }

    /// Returns the length.
    pub const fn length(self) -> Duration {
        self.end.since(self.start)
    }

    /// Returns the earliest time at which this window's shares may be fixed. It precedes the start by 25% of the
    /// window's length, at most [`MAX_LEAD`].
    pub fn opens(self) -> Timestamp {
        self.start.minus(lead(self.length()))
    }

    /// Returns whether the two windows overlap.
    pub(crate) fn overlaps(self, other: Self) -> bool {
        self.start < other.end && other.start < self.end
    }

    /// Splits the window into `parts` equal intervals and returns the one with zero-based index `part`.
    pub(crate) fn part(self, part: u32, parts: u32) -> Self {
        let length_ms = u128::from(self.end.unix_ms() - self.start.unix_ms());
        let start_of = |part: u32| {
            let after_ms = length_ms * u128::from(part) / u128::from(parts);
            Timestamp::from_unix_ms(self.start.unix_ms() + after_ms as u64)
        };
        Self { number: self.number, start: start_of(part), end: start_of(part + 1) }
    }
}

impl From<Day> for Window {
    fn from(day: Day) -> Self {
        Self { number: day.number, start: day.start, end: day.end }
    }
}

impl fmt::Debug for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{:?}, {:?})", self.start(), self.end())
    }
}

pub(super) fn lead(length: Duration) -> Duration {
    Duration::from_millis(millis(length) / 4).min(MAX_LEAD)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_includes_its_start_and_excludes_its_end() {
        let minute = WindowLength::MINUTE;
        let window = minute.window_at(Timestamp::from_unix_ms(61_000));
        assert_eq!(window.start().unix_ms(), 60_000);
        assert_eq!(minute.window_at(window.end()).number(), window.number() + 1);
        assert_eq!(minute.window_of(window.id()), Some(window));
        assert_eq!(minute.window_of(WindowId::starting(Timestamp::from_unix_ms(61_000))), None);
    }

    #[test]
    fn lead_is_a_quarter_of_the_window_capped_at_two_seconds() {
        assert_eq!(WindowLength::SECOND.lead(), Duration::from_millis(250));
        assert_eq!(WindowLength::MINUTE.lead(), MAX_LEAD);
    }

    #[test]
    fn length_must_be_whole_milliseconds_in_range() {
        assert!(WindowLength::new(Duration::ZERO).is_none());
        assert!(WindowLength::new(Duration::from_nanos(1_500_000)).is_none());
        assert!(WindowLength::new(WindowLength::MAX + Duration::from_millis(1)).is_none());
        assert_eq!(WindowLength::new(Duration::from_secs(60)), Some(WindowLength::MINUTE));
    }
}
