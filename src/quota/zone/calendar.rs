//! Calendar weeks, months and years in a time zone. Each is a run of whole local days.

use super::{Zone, first_of, timestamp, year_of};
use crate::quota::time::Timestamp;
use crate::quota::window::Window;

impl Zone {
    /// Returns the local week that contains `at`. Weeks start on Monday.
    pub(in crate::quota) fn week_at(&self, at: Timestamp) -> Window {
        // Day 0 was a Thursday, so its week started on day -3.
        let number = (self.day_number(at) + 3) / 7;
        self.days(number, number * 7 - 3, number * 7 + 4)
    }

    /// Returns the local month that contains `at`.
    pub(in crate::quota) fn month_at(&self, at: Timestamp) -> Window {
        let day = self.day_number(at);
        let year = year_of(day);
        let month = (2..=12).rfind(|month| first_of(year, *month) <= day).unwrap_or(1);
        let next = if month == 12 { first_of(year + 1, 1) } else { first_of(year, month + 1) };
        self.days((year - 1970) * 12 + month - 1, first_of(year, month), next)
    }

    /// Returns the local year that contains `at`.
    pub(in crate::quota) fn year_at(&self, at: Timestamp) -> Window {
        let year = year_of(self.day_number(at));
        self.days(year - 1970, first_of(year, 1), first_of(year + 1, 1))
    }

    fn day_number(&self, at: Timestamp) -> i64 {
        self.day_at(at).number.cast_signed()
    }

    /// Returns the window from the start of day `first` to the start of day `next`. Like day 0, the first window starts
    /// at the Unix epoch.
    fn days(&self, number: i64, first: i64, next: i64) -> Window {
        let start = if first <= 0 { Timestamp::ZERO } else { timestamp(self.start_of(first)) };
        Window::numbered(number.unsigned_abs(), start, timestamp(self.start_of(next)))
    }
}
