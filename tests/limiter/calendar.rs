//! Per-caller limits for calendar weeks, months and years, compared with jiff's time zone database.

use std::time::Duration;

use jiff::ToSpan;
use jiff::civil::{Date, Time, date};
use jiff::tz::TimeZone;
use quotum::ledger::{Grid, WindowKind, WindowLength, Zone};
use quotum::{BuildError, CallersError, Claim, Denied, Limiter, Quota, QuotaError};

use crate::fleet::ManualClock;

const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";

/// Places, with the POSIX rule at the end of their tzdata files.
const PLACES: [(&str, &str); 7] = [
    ("UTC", "UTC0"),
    ("Europe/Berlin", BERLIN),
    ("America/Los_Angeles", "PST8PDT,M3.2.0,M11.1.0"),
    ("Pacific/Kiritimati", "<+14>-14"),
    ("Pacific/Pago_Pago", "SST11"),
    ("Australia/Lord_Howe", "<+1030>-10:30<+11>-11,M10.1.0,M4.1.0"),
    // The clocks change at midnight, which in some years ends a month.
    ("Africa/Cairo", "EET-2EEST,M4.5.5/0,M10.5.4/24"),
];

pub(crate) fn limiter_at(ms: u64) -> (Limiter, ManualClock) {
    let clock = ManualClock::default();
    clock.set(ms);
    (Limiter::builder().clock(clock.clone()).seed(1).build().unwrap(), clock)
}

/// Returns the start of a day in Unix milliseconds.
pub(crate) fn start_of(day: Date, place: &str) -> u64 {
    let midnight = TimeZone::get(place).unwrap().to_zoned_datetime(day.to_datetime(Time::midnight())).unwrap();
    midnight.start_of_day().unwrap().timestamp().as_millisecond().try_into().unwrap()
}

#[test]
fn periods_match_jiff_for_thirteen_years_and_in_2100() {
    for (place, rule) in PLACES {
        let (zone, amount) = (Zone::parse_posix(rule).unwrap(), Quota::tokens(1));
        let kinds =
            [(amount.per_week(zone), 1.week()), (amount.per_month(zone), 1.month()), (amount.per_year(zone), 1.year())];
        for (quota, step) in kinds {
            let (limiter, clock) = limiter_at(0);
            let caller = limiter.callers("user", [quota]).unwrap().caller(["alice"]);
            // Both ranges start on a Monday. 2100 is not a leap year.
            for years in [2024..2037, 2091..2101] {
                let mut day = date(years.start, 1, 1);
                while years.contains(&day.year()) {
                    let next = day.checked_add(step).unwrap();
                    let expected = (start_of(day, place), start_of(next, place));
                    for at in [expected.0, expected.1 - 1] {
                        clock.set(at);
                        let standing = caller.standings()[0];
                        let window = (standing.window_start.unix_ms(), standing.window_end.unix_ms());
                        assert_eq!(window, expected, "{quota} in {place} from {day}");
                    }
                    day = next;
                }
            }
        }
    }
}

#[test]
fn a_monthly_limit_lasts_until_local_midnight_at_the_end_of_the_month() {
    let at = |month, day| start_of(date(2028, month, day), "Europe/Berlin");
    let (limiter, clock) = limiter_at(at(2, 1));
    let users = limiter.callers("user", [Quota::tokens(100).per_month(Zone::parse_posix(BERLIN).unwrap())]).unwrap();
    let alice = users.caller(["alice"]);
    // February has 29 days, and March has 31 less an hour.
    for (month, last_day) in [(2, 29), (3, 31)] {
        for (day, tokens) in [(1, 60), (15, 30), (last_day, 10)] {
            clock.set(at(month, day));
            alice.try_acquire(Claim::tokens(tokens)).unwrap().settle(tokens);
        }
        clock.set(at(month + 1, 1) - 60_000);
        let denied = alice.try_acquire(Claim::tokens(1)).unwrap_err();
        assert!(matches!(denied.denied, Denied::Exhausted { .. }), "{denied}");
        assert_eq!(denied.denied.retry_after(), Some(Duration::from_secs(60)));
        assert!(denied.to_string().contains("100 tokens per month (time zone "), "{denied}");
        assert!(denied.to_string().contains("(time zone UTC+1/UTC+2)"), "{denied}");
        assert!(users.caller(["bob"]).try_acquire(Claim::tokens(100)).is_ok());
    }
}

#[test]
fn calendar_kinds_and_fixed_windows_of_one_unit_are_counted_separately() {
    let at = |day| start_of(date(2027, 4, day), "UTC");
    let (limiter, clock) = limiter_at(at(1));
    let amount = Quota::tokens(100);
    let fixed = amount.per(WindowLength::MONTH.duration());
    let quotas = [amount.per_day(Zone::UTC), amount.per_week(Zone::UTC), amount.per_month(Zone::UTC), fixed];
    let alice = limiter.callers("user", quotas).unwrap().caller(["alice"]);
    for day in [1, 2, 4, 5, 6] {
        clock.set(at(day));
        alice.try_acquire(Claim::tokens(10)).unwrap().settle(10);
    }
    let used = |quota| alice.standings().into_iter().find(|standing| standing.quota == quota).unwrap().used;
    // A fixed window of 30 days starts on 2 April, and a week on the 5th.
    assert_eq!(at(2) % fixed.window().ms().get(), 0);
    assert_eq!(quotas.map(used), [10, 20, 50, 40]);

    let twice = limiter.callers("user", [amount.per_month(Zone::UTC), Quota::tokens(5).per_month(Zone::UTC)]);
    assert!(matches!(twice, Err(CallersError::Repeated { .. })), "{twice:?}");
    assert!(limiter.callers("user", [amount.per(WindowLength::MAX)]).is_ok());
}

#[test]
fn calendar_quotas_are_distinct_and_need_their_nominal_length() {
    let amount = Quota::tokens(100);
    let quotas = [amount.per_week(Zone::UTC), amount.per_month(Zone::UTC), amount.per_year(Zone::UTC)];
    assert_eq!(quotas.map(|quota| quota.window().duration().as_secs() / 86_400), [7, 30, 365]);
    assert_eq!(quotas[1].to_string(), "100 tokens per month of UTC");
    let mut versions = std::collections::BTreeSet::from([amount.per_day(Zone::UTC).version()]);
    for quota in quotas {
        assert_eq!(quota.grid(), Grid::Days(Zone::UTC));
        assert!(versions.insert(quota.version()) && versions.insert(amount.per(quota.window().duration()).version()));
    }
    let error = amount.per_minute().of_kind(WindowKind::Month { zone: Zone::UTC }).unwrap_err();
    assert!(matches!(error, QuotaError::Calendar { .. }) && error.to_string().contains("Omit the window"), "{error}");
}

#[test]
fn deployments_reject_weeks_months_and_years() {
    let (amount, (running, _)) = (Quota::tokens(100), limiter_at(0));
    for quota in [amount.per_week(Zone::UTC), amount.per_month(Zone::UTC), amount.per_year(Zone::UTC)] {
        let builder = || Limiter::builder().deployment("gpt", [amount.per_minute(), quota]);
        for error in [builder().build().unwrap_err(), running.reconfigure(builder()).unwrap_err()] {
            assert!(matches!(error, BuildError::Calendar { .. }), "{error}");
            assert!(error.to_string().contains(&format!("a calendar {} is only for", quota.kind().name())), "{error}");
        }
    }
}
