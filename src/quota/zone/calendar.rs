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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::quota::Quota;

    proptest! {
        /// `tests/limiter/calendar.rs` compares the dates with jiff. This covers the ends of the range of time.
        #[test]
        fn periods_are_whole_days_without_gaps(
            zone in prop_oneof![
                (-89_999..=89_999).prop_map(|offset| Zone::offset(offset).unwrap()),
                Just(Zone::parse_posix("<-04>4<-03>,M9.1.6/24,M4.1.6/24").unwrap()),
                Just(Zone::parse_posix("<+13>-13<+14>,M1.1.1/0,M12.5.0/24").unwrap()),
            ],
            ms in prop_oneof![0..40_000_000_000_u64, 0..5_000_000_000_000_u64, any::<u64>(), Just(u64::MAX - 1)],
        ) {
            let (amount, at) = (Quota::tokens(1), Timestamp::from_unix_ms(ms));
            for quota in [amount.per_week(zone), amount.per_month(zone), amount.per_year(zone)] {
                let window = quota.window_at(at);
                prop_assert!(window.start() <= at && at < window.end(), "{quota}: {window:?}");
                prop_assert_eq!(zone.day_at(window.start()).start, window.start());
                prop_assert_eq!(quota.window_at(window.start()), window);
                if window.end() < Timestamp::NEVER {
                    let next = quota.window_at(window.end());
                    prop_assert_eq!((next.number(), next.start()), (window.number() + 1, window.end()));
                    prop_assert_eq!(quota.window_at(Timestamp::from_unix_ms(window.end().unix_ms() - 1)), window);
                }
            }
        }
    }
}
