//! The guarantee of each window kind and mode, computed independently of the production code.
//!
//! Guarantees are checked as users see them: an amount per interval, a token bucket that is never overdrawn, or an
//! amount per local day. Invariant: a reservation counts at the time it was made, minus any refund.

use std::collections::BTreeMap;

use quotum::ledger::WindowKind;
use quotum::{Margin, Mode, Quota};

/// All reservations of one quota without fixed windows, by time.
#[derive(Clone, Debug)]
pub(crate) struct Log {
    rule: Rule,
    /// For a token bucket, only reservations within this distance of the checked time are considered.
    farthest_ms: u64,
    entries: BTreeMap<u64, i64>,
}

#[derive(Clone, Debug)]
enum Rule {
    /// At most the amount in every interval of this many milliseconds.
    Interval(u64),
    /// At most `amount x t / window + burst` in every interval of length t.
    Bucket(u64),
    /// At most the amount between two local midnights.
    Days(Vec<u64>),
}

/// The most that may be reserved: an amount per window and, for a bucket, a burst.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Allowed {
    pub(crate) amount: u64,
    pub(crate) burst: u64,
    /// What each replica may always reserve in mode `sum`, however much of the limit that mode holds back as a safety
    /// margin. Otherwise a tiny limit would admit nothing.
    pub(crate) min_per_replica: u64,
}

impl Allowed {
    pub(crate) fn of(quota: &Quota) -> Self {
        let burst = match quota.kind() {
            WindowKind::Bucket { burst } => burst.get(),
            _ => 0,
        };
        let least = match quota.kind() {
            WindowKind::Sliding { parts } => u64::from(parts) + 1,
            _ => 1,
        };
        Self { amount: quota.amount(), burst, min_per_replica: least }
    }

    /// Effectively unlimited, for intervals in which no guarantee applies.
    pub(crate) const UNLIMITED: Self = Self { amount: 1 << 45, burst: 1 << 45, min_per_replica: 1 };

    /// Returns the allowance of a single window without a burst.
    pub(crate) const fn in_window(amount: u64) -> Self {
        Self { amount, burst: 0, min_per_replica: 1 }
    }

    /// Returns the field-wise maximum.
    pub(crate) fn or(self, other: Self) -> Self {
        Self {
            amount: self.amount.max(other.amount),
            burst: self.burst.max(other.burst),
            min_per_replica: self.min_per_replica.max(other.min_per_replica),
        }
    }

    /// Returns the sum of the amounts and of the bursts.
    pub(crate) fn and(self, other: Self) -> Self {
        Self {
            amount: self.amount + other.amount,
            burst: self.burst + other.burst,
            min_per_replica: self.min_per_replica.max(other.min_per_replica),
        }
    }

    /// Returns this allowance plus the overshoot that `mode` permits when `replicas` replicas admit requests.
    pub(crate) fn in_mode(self, mode: Mode, replicas: u64) -> Self {
        // The per-replica minimum exists only in mode `sum`, which token buckets do not support, so the burst gets
        // none.
        let amount = bound(mode, self.amount, self.min_per_replica, replicas);
        Self { amount, burst: bound(mode, self.burst, 0, replicas), ..self }
    }

    pub(crate) fn plus(self, promise: impl Fn(u64) -> u64) -> Self {
        Self { amount: self.amount + promise(self.amount), burst: self.burst + promise(self.burst), ..self }
    }
}

/// Returns the most that `replicas` replicas may admit under `limit` in `mode`. In mode `sum`, each may admit at least
/// `least`.
fn bound(mode: Mode, limit: u64, least: u64, replicas: u64) -> u64 {
    match mode {
        // `sum` mode holds back a margin for usage that peers have not reported yet. An automatic margin can shrink to
        // zero, so assume zero.
        Mode::Sum { margin } => {
            let margin = match margin {
                Margin::Fixed(part) => limit as f64 * part.as_part(),
                Margin::Auto => 0.0,
            };
            // At worst, each replica admits the limit minus the margin on its own. Round that down, so that the margin
            // is never smaller than configured.
            (replicas * ((limit as f64 - margin + 1e-6) as u64).max(least)).max(limit)
        }
        Mode::Elastic { beta } => limit + (limit as f64 * beta.as_part() + 1e-6) as u64,
        _ => limit,
    }
}

impl Log {
    /// Returns an empty log for a quota, or `None` if it has fixed windows, which are counted individually. `midnights`
    /// lists the local midnights for a daily quota.
    pub(crate) fn of(quota: &Quota, midnights: &[u64]) -> Option<Self> {
        let window_ms = quota.window().ms().get();
        let rule = match quota.kind() {
            WindowKind::Fixed => return None,
            WindowKind::Sliding { .. } => Rule::Interval(window_ms),
            WindowKind::Bucket { .. } => Rule::Bucket(window_ms),
            WindowKind::Day { .. } => Rule::Days(midnights.to_vec()),
            other => unreachable!("no guarantee is defined for {other:?}"),
        };
        Some(Self { rule, farthest_ms: u64::MAX, entries: BTreeMap::new() })
    }

    /// Makes checks of a token bucket look only one window back and ahead, because a different limit may have applied
    /// further away.
    pub(crate) fn nearby(self) -> Self {
        Self { farthest_ms: self.reach_ms(), ..self }
    }

    /// Adds a reservation at `ms`. A negative amount refunds a reservation made then.
    pub(crate) fn add(&mut self, ms: u64, amount: i64) {
        *self.entries.entry(ms).or_default() += amount;
    }

    /// Returns the total reserved in a time range.
    pub(crate) fn sum(&self, from_ms: u64, to_ms: u64) -> i64 {
        self.entries.range(from_ms..to_ms.max(from_ms)).map(|(_, amount)| amount).sum()
    }

    /// Returns how far before or after a reservation other reservations can count against the same limit: one window,
    /// or the longest day.
    pub(crate) fn reach_ms(&self) -> u64 {
        match &self.rule {
            Rule::Interval(ms) | Rule::Bucket(ms) => *ms,
            Rule::Days(_) => 90_000_000,
        }
    }

    /// Returns the start and end of the local day that contains `ms`, if both are known.
    pub(crate) fn day(&self, ms: u64) -> Option<(u64, u64)> {
        let Rule::Days(midnights) = &self.rule else { return None };
        let next = midnights.partition_point(|midnight| *midnight <= ms);
        Some((midnights[next.checked_sub(1)?], *midnights.get(next)?))
    }

    /// Returns the overshoot of the worst interval that contains `ms`. A negative value is the remaining capacity.
    pub(crate) fn over(&self, ms: u64, allowed: Allowed) -> i64 {
        let amount = allowed.amount as i64;
        let burst = allowed.burst as i64;
        match &self.rule {
            Rule::Interval(length) => self.max_in_any_interval(ms, *length) - amount,
            Rule::Bucket(window_ms) => {
                let over = self.max_beyond_refill(ms, *window_ms, allowed);
                let window_ms = i128::from(*window_ms);
                (over.div_euclid(window_ms) + i128::from(over.rem_euclid(window_ms) > 0)) as i64 - burst
            }
            Rule::Days(_) => self.day(ms).map_or(0, |(from, to)| self.sum(from, to)) - amount,
        }
    }

    fn max_in_any_interval(&self, ms: u64, length: u64) -> i64 {
        let around: Vec<(u64, i64)> =
            (self.entries.range((ms + 1).saturating_sub(length)..ms + length)).map(|(at, sum)| (*at, *sum)).collect();

        // Slide an interval over the reservations. Only one that starts at a reservation can be the fullest.
        let mut sum = 0;
        let mut most = 0;
        let mut ahead = around.iter().peekable();
        for (start, first) in &around {
            if *start > ms {
                break;
            }
            while let Some((_, amount)) = ahead.next_if(|(at, _)| *at < start + length) {
                sum += amount;
            }
            most = most.max(sum);
            sum -= first;
        }
        most
    }

    /// Returns the burst that a token bucket needs to admit the reservations around `ms`: the largest excess of
    /// reservations over refill in any interval that contains `ms`. It is multiplied by `window_ms` to avoid division.
    fn max_beyond_refill(&self, ms: u64, window_ms: u64, allowed: Allowed) -> i128 {
        let window = i128::from(window_ms);
        let rate = i128::from(allowed.amount);
        // In no interval do reservations exceed the refill by twice the burst. So once the running total is that far
        // below the best one, it cannot catch up and the scan stops.
        let cap = i128::from(allowed.burst) * 2 * window;

        let side = |entries: &mut dyn Iterator<Item = (&u64, &i64)>| {
            let mut sum = 0;
            let mut best = 0;
            for (at, amount) in entries {
                let refilled = rate * i128::from(ms.abs_diff(*at));
                if sum - refilled + cap < best {
                    break;
                }
                sum += i128::from(*amount) * window;
                best = best.max(sum - refilled);
            }
            best
        };

        let from = ms.saturating_sub(self.farthest_ms);
        let to = ms.saturating_add(self.farthest_ms);
        side(&mut self.entries.range(from..=ms).rev()) + side(&mut self.entries.range(ms + 1..to))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minute() -> Quota {
        Quota::tokens(600).per_minute()
    }

    fn log(quota: &Quota, entries: &[(u64, i64)]) -> Log {
        let mut log = Log::of(quota, &[]).expect("not fixed");
        entries.iter().for_each(|(at, amount)| log.add(*at, *amount));
        log
    }

    #[test]
    fn sliding_window_checks_every_interval() {
        let quota = minute().sliding();
        let allowed = Allowed::of(&quota);
        // The two reservations are first 1 ms less than a minute apart, then exactly a minute.
        assert_eq!(log(&quota, &[(1_000, 500), (60_999, 200)]).over(1_000, allowed), 100);
        assert_eq!(log(&quota, &[(1_000, 500), (61_000, 200)]).over(61_000, allowed), -400);
        // The middle reservation shares an interval with the first or the last, but not with both.
        assert_eq!(log(&quota, &[(0, 300), (50_000, 200), (80_000, 300)]).over(50_000, allowed), -100);
    }

    #[test]
    fn bucket_refills_up_to_its_burst() {
        let quota = minute().bucket(100);
        let allowed = Allowed::of(&quota);
        assert_eq!(log(&quota, &[(0, 100), (5_000, 50)]).over(5_000, allowed), 0);
        assert_eq!(log(&quota, &[(0, 100), (5_000, 51)]).over(5_000, allowed), 1);
        assert_eq!(log(&quota, &[(0, 100), (60_000, 101)]).over(60_000, allowed), 1, "the refill stops at the burst");
        assert_eq!(log(&quota, &[(0, 100), (5_000, 51)]).over(0, allowed), 1, "checked at the earlier reservation");
        let mut refunded = log(&quota, &[(0, 100), (5_000, 51)]);
        refunded.add(0, -1);
        assert_eq!(refunded.over(5_000, allowed), 0, "a refund applies at the reservation's time");
    }
}
