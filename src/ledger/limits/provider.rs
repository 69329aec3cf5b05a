//! Adaptation to the provider's actual rate limit, as reported in its response headers.
//!
//! Estimates how much of the provider's limit is used by clients outside this fleet, and lowers the configured amount
//! accordingly. Invariant: the result never exceeds the configured amount.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::quota::{Quota, Timestamp, Unit};

/// Providers enforce their limits per minute.
pub(in crate::ledger) const MINUTE: Duration = Duration::from_secs(60);

/// An estimate expires after this time unless a response refreshes it.
pub(in crate::ledger) const BELIEVED: Duration = Duration::from_secs(600);

/// An estimate fades out linearly over this last part of its lifetime. An upstream without rate-limit headers then
/// rejects only one or two requests, which should be under 0.1% at 250 requests a minute.
const TAKEN_BACK: Duration = Duration::from_secs(120);

/// Divisor for a 5% safety margin on top of outside usage, which is never quite steady.
const SPARE: u64 = 20;

/// The part of a minute, in ms, in which the upstream and this replica certainly agree on the current minute, despite
/// clock skew.
const SURE: std::ops::Range<u64> = 3_000..57_000;

/// Percentage of the expected available quota that is allocated at the start of a minute. It grows with time, and the
/// rest follows when responses confirm that it is available.
const AT_START: u128 = 80;

/// Without a response that reports the remaining quota, 1/12 of the limit per minute is admitted as probes.
const PROBES: u128 = 12;

/// Bounds, as divisors of the limit, on how much a 429 without rate-limit headers lowers the estimate: at least 2%, and
/// at most 10% for the first one, which may have a cause other than this minute's usage.
const STEPS: [u64; 2] = [50, 10];

/// Divisor for the 5% of a quota that always stays usable, so that the fleet notices when the upstream's limit rises
/// again.
const LEAST: u128 = 20;

/// Fill level of the provider's token bucket, in thousandths, below which this fleet slows down. The level then settles
/// where total usage equals the refill rate.
const CALM: u64 = 300;

/// One of an upstream's limits, as reported in a response. Amounts are per minute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Told {
    /// The unit that is limited.
    pub unit: Unit,
    /// The upstream's limit.
    pub limit: u64,
    /// The amount that remains.
    pub left: u64,
    /// Whether the limit refills continuously (a token bucket). Otherwise it resets every minute.
    pub refills: bool,
}

/// The fleet's usage in the current minute at the moment that a request was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    pub(in crate::ledger) at: Timestamp,
    /// Usage by unit. `None` for a unit without a per-minute quota.
    pub(in crate::ledger) used: [Option<u64>; 4],
}

impl Mark {
    /// Returns when the request was sent.
    pub const fn sent_at(&self) -> Timestamp {
        self.at
    }

    /// Returns the usage of a unit, if it has a per-minute quota.
    pub const fn used_of(&self, unit: Unit) -> Option<u64> {
        self.used[unit as usize]
    }
}

/// The current estimate of an upstream's limit for one unit. Amounts are per minute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Learned {
    /// The upstream's limit.
    pub limit: u64,
    /// Estimated usage by clients outside this fleet.
    pub others: u64,
    /// This fleet's usage in the minute and the upstream's remaining amount, both as of `at`. `None` if unknown.
    pub seen: Option<(u64, u64)>,
    /// When the request that produced this estimate was sent.
    pub at: Timestamp,
}

impl Learned {
    /// Scales `amount` down to the fraction of `quota` that this fleet can use in the window that begins at `start`.
    /// The result never exceeds `amount`.
    pub(in crate::ledger) fn left_of(&self, quota: Quota, amount: u64, start: Timestamp, now: Timestamp) -> u64 {
        let configured = u128::from(quota.by_the_minute()).max(1);
        let others = self.others.saturating_add(self.others / SPARE);
        let mut ours = u128::from(self.limit.saturating_sub(others));
        if let Some((used, left)) = self.seen {
            let is_of_it = minute_of(self.at) == minute_of(start);
            // Release more as the minute passes, so that requests keep flowing and their responses report the remaining
            // quota.
            let passed = u128::from(start.unix_ms()) % MINUTE.as_millis();
            let dealt = AT_START * MINUTE.as_millis() + (100 - AT_START) * passed;
            ours = if is_of_it {
                u128::from(used) + self.room(left, start)
            } else {
                ours * dealt / (100 * MINUTE.as_millis())
            };
        }
        let ours = ours.max(configured / LEAST);
        let taken = configured.saturating_sub(ours) * u128::from(self.weight(now)) / 1_000;
        let left = u128::from(amount) * (configured - taken) / configured;
        (left as u64).max(amount.min(1))
    }

    /// Returns how much more this fleet can use in the current minute, given that the upstream reported `left`
    /// remaining.
    fn room(&self, left: u64, now: Timestamp) -> u128 {
        let [left, others, minute] = [u128::from(left), u128::from(self.others), MINUTE.as_millis()];
        let rest = others * (minute - u128::from(self.at.unix_ms()) % minute) / minute;
        // Gradually release a little of what outside clients are expected to use, to probe whether they really do.
        // Without quota we would send no requests and get no new headers.
        let passed = now.since(self.at).as_millis();
        let still = left.saturating_sub(others * passed / minute + u128::from(self.limit) / 50);
        let probes = u128::from(self.limit) * passed / (PROBES * minute);
        left.saturating_sub(rest).max(probes.min(still / 3))
    }

    /// Returns the weight of this estimate in thousandths. It falls to 0 as the estimate expires.
    fn weight(&self, now: Timestamp) -> u64 {
        let left = BELIEVED.saturating_sub(now.since(self.at)).min(TAKEN_BACK);
        (left.as_millis() * 1_000 / TAKEN_BACK.as_millis()) as u64
    }
}

/// Estimates of the upstream's limits behind one configured limit, by unit.
#[derive(Debug, Default)]
pub(crate) struct Upstream(BTreeMap<Unit, Known>);

#[derive(Clone, Copy, Debug)]
struct Known {
    now: Learned,
    /// The final estimate of outside usage in the previous minute, and the number of the minute that follows it.
    before: (u64, u64),
    /// Whether the estimate comes from this replica's own request, rather than from a peer.
    own: bool,
}

impl Upstream {
    /// Updates the estimate from the rate-limit headers of a response. `snapshot` is the fleet's usage when the request
    /// was sent.
    pub(in crate::ledger) fn learn(&mut self, mark: Mark, told: Told) {
        let [limit, left] = [told.limit, told.left].map(|amount| amount.min(Quota::MAX_AMOUNT));
        let told = Told { limit, left, ..told };
        let passed = mark.at.unix_ms() % MINUTE.as_millis() as u64;
        let known = self.0.get(&told.unit).map(|known| known.now);
        let (others, seen) = match mark.used[told.unit as usize] {
            _ if told.refills => (used_below_calm(told), None),
            None => (known.map_or(0, |known| known.others), None),
            Some(_) if !SURE.contains(&passed) => return,
            Some(used) => {
                let used = used.min(Quota::MAX_AMOUNT);
                (self.used_by_others(mark, told, used), Some((used, told.left)))
            }
        };
        self.note(told.unit, Learned { limit: told.limit, others, seen, at: mark.at }, true);
    }

    /// Estimates outside usage per minute for a limit that resets every minute.
    fn used_by_others(&self, mark: Mark, told: Told, used: u64) -> u64 {
        let passed = mark.at.unix_ms() % MINUTE.as_millis() as u64;
        let seen = told.limit.saturating_sub(told.left).saturating_sub(used);
        let whole = (u128::from(seen) * MINUTE.as_millis() / u128::from(passed)).min(u128::from(told.limit));
        let minute = minute_of(mark.at);
        let before = self.0.get(&told.unit).map_or(0, |known| match known.before {
            (before, of) if of == minute => u128::from(before),
            _ => u128::from(known.now.others),
        });
        // Blend with the previous minute, trusting this minute's extrapolation more as time passes.
        let weight = u128::from((2 * passed).min(60_000));
        ((whole * weight + before * (60_000 - weight)) / 60_000) as u64
    }

    /// Handles a 429 without rate-limit headers, by assuming that the fleet's usage so far this minute is all that is
    /// available. All 429s in a minute count as one, because an exhausted limit rejects requests until the minute ends.
    pub(in crate::ledger) fn refused(&mut self, quota: Quota, mark: Mark) {
        let known = self.0.get(&quota.unit()).map(|known| known.now);
        let passed = mark.at.unix_ms() % MINUTE.as_millis() as u64;
        let is_near_its_edge = !SURE.contains(&passed);
        if is_near_its_edge || known.is_some_and(|known| minute_of(known.at) == minute_of(mark.at)) {
            return;
        }
        let limit = known.map_or_else(|| quota.by_the_minute(), |known| known.limit);
        let before =
            known.map_or(0, |known| u128::from(known.others) * u128::from(known.weight(mark.at)) / 1_000) as u64;
        let [least, most] = STEPS.map(|part| before.saturating_add(limit / part).min(limit));
        let used = mark.used[quota.unit() as usize].unwrap_or(limit);
        // Another 429 in the next minute probably has the same cause, so take a larger step.
        let is_second = known.is_some_and(|known| minute_of(known.at) + 1 == minute_of(mark.at));
        let [least, most] = if is_second { [most, before.saturating_add(limit / 3).min(limit)] } else { [least, most] };
        let others = limit.saturating_sub(used).clamp(least, most);
        self.note(quota.unit(), Learned { limit, others, seen: None, at: mark.at }, true);
    }

    /// Stores an estimate if it is newer than the current one. `own` is set if it comes from this replica's own
    /// request.
    pub(in crate::ledger) fn note(&mut self, unit: Unit, learned: Learned, own: bool) {
        let minute = minute_of(learned.at);
        let known = self.0.get(&unit).copied();
        if known.is_some_and(|known| known.now.at >= learned.at) {
            return;
        }
        let before = match known {
            Some(known) if known.before.1 == minute => known.before,
            Some(known) => (known.now.others, minute),
            None => (learned.others, minute),
        };
        self.0.insert(unit, Known { now: learned, before, own });
    }

    /// Returns the unexpired estimate for each unit, and whether it comes from this replica's own request.
    pub(in crate::ledger) fn known(&self, now: Timestamp) -> impl Iterator<Item = (Unit, Learned, bool)> {
        let all = self.0.iter().map(|(unit, known)| (*unit, known.now, known.own));
        all.filter(move |(_, learned, _)| now.since(learned.at) < BELIEVED)
    }

    /// Returns the estimate that applies to a quota. Only quotas with a window of a minute or less have one.
    pub(in crate::ledger) fn behind(&self, quota: Quota) -> Option<Learned> {
        let known = self.0.get(&quota.unit())?;
        (quota.window().duration() <= MINUTE).then_some(known.now)
    }
}

/// Returns how much this fleet holds back from a token bucket limit. It grows linearly from nothing at [`CALM`] to the
/// whole limit when the bucket is empty.
fn used_below_calm(told: Told) -> u64 {
    let level = u128::from(told.left) * 1_000 / u128::from(told.limit.max(1));
    let missing = u128::from(CALM).saturating_sub(level);
    (u128::from(told.limit) * missing / u128::from(CALM)) as u64
}

fn minute_of(at: Timestamp) -> u64 {
    at.unix_ms() / MINUTE.as_millis() as u64
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LIMIT: u64 = 100_000;

    fn quota() -> Quota {
        Quota::tokens(LIMIT).per_minute()
    }

    /// Returns the time `second` seconds after the start of a minute.
    fn at(second: u64) -> Timestamp {
        Timestamp::from_unix_ms(1_000 * 60_000 + second * 1_000)
    }

    fn mark(second: u64, used: u64) -> Mark {
        Mark { at: at(second), used: [Some(used), None, None, None] }
    }

    fn told(left: u64) -> Told {
        Told { unit: Unit::Tokens, limit: LIMIT, left, refills: false }
    }

    fn left(upstream: &Upstream, start: Timestamp) -> u64 {
        upstream.behind(quota()).map_or(LIMIT, |known| known.left_of(quota(), LIMIT, start, start))
    }

    #[test]
    fn outside_usage_is_withheld_in_the_next_minute() {
        let mut upstream = Upstream::default();
        // After half a minute, outside clients have used 15,000, which extrapolates to 30,000.
        upstream.learn(mark(30, 20_000), told(65_000));
        assert_eq!(left(&upstream, at(30)), 20_000 + 65_000 - 15_000, "available to the fleet in the current minute");
        assert_eq!(left(&upstream, at(60)), (LIMIT - 31_500) * 80 / 100);
        upstream.learn(mark(59, 70_000), told(0));
        assert_eq!(
            left(&upstream, at(60)),
            (LIMIT - 31_500) * 80 / 100,
            "a report near the minute boundary is ignored"
        );
        upstream.learn(mark(90, 20_000), Told { limit: 80_000, ..told(45_000) });
        assert_eq!(left(&upstream, at(120)), (80_000 - 31_500) * 80 / 100, "the upstream lowered its limit");
    }

    #[test]
    fn usage_slows_as_the_providers_bucket_drains() {
        let mut upstream = Upstream::default();
        let refills = |left| Told { refills: true, ..told(left) };
        upstream.learn(mark(1, 0), refills(30_000));
        assert_eq!(left(&upstream, at(2)), LIMIT);
        upstream.learn(mark(2, 0), refills(15_000));
        assert_eq!(left(&upstream, at(3)), LIMIT - 52_500);
        upstream.learn(mark(1, 0), refills(30_000));
        assert_eq!(left(&upstream, at(3)), LIMIT - 52_500, "a late response to an earlier request is ignored");
    }

    #[test]
    fn bare_429_lowers_the_estimate_by_one_bounded_step_per_minute() {
        let mut upstream = Upstream::default();
        upstream.refused(quota(), mark(10, 95_000));
        upstream.refused(quota(), mark(20, 95_000));
        assert_eq!(left(&upstream, at(60)), LIMIT - 5_250);
        upstream.refused(quota(), mark(70, 94_000));
        assert_eq!(left(&upstream, at(120)), LIMIT - 15_750, "a repeat in the next minute withholds at least 10% more");
        let mut at_once = Upstream::default();
        at_once.refused(quota(), mark(1, 10));
        assert_eq!(left(&at_once, at(60)), LIMIT, "the upstream may still be in the previous minute");
        at_once.refused(quota(), mark(5, 10));
        assert_eq!(left(&at_once, at(60)), LIMIT - 10_500, "the first step is at most 10%");
    }

    #[test]
    fn estimate_fades_out_and_expires() {
        let mut upstream = Upstream::default();
        upstream.learn(mark(30, 20_000), Told { refills: true, ..told(0) });
        let left = |seconds: u64| left(&upstream, at(30 + seconds));
        assert_eq!([left(480), left(540), left(600)], [LIMIT / 20, LIMIT * 525 / 1_000, LIMIT]);
        assert_eq!(upstream.known(at(629)).count(), 1);
        assert_eq!(upstream.known(at(630)).count(), 0);
    }

    #[test]
    fn newest_estimate_wins() {
        let mut upstream = Upstream::default();
        let learned = |others, second| Learned { limit: LIMIT, others, seen: None, at: at(second) };
        upstream.note(Unit::Tokens, learned(40_000, 5), false);
        upstream.note(Unit::Tokens, learned(10_000, 4), false);
        assert_eq!(upstream.known(at(6)).next(), Some((Unit::Tokens, learned(40_000, 5), false)));
        upstream.note(Unit::Tokens, learned(20_000, 6), true);
        assert_eq!(upstream.known(at(6)).next(), Some((Unit::Tokens, learned(20_000, 6), true)));
        assert_eq!(
            upstream.behind(Quota::tokens(9).per(Duration::from_secs(3_600))),
            None,
            "an hourly quota has no estimate"
        );
    }

    proptest! {
        #[test]
        fn adapted_amount_is_between_one_and_the_configured_amount(
            words in proptest::collection::vec((0_u64..700, any::<u64>(), any::<u64>(), any::<u64>(), any::<bool>()), 1..9),
            amount in 1..=Quota::MAX_AMOUNT,
        ) {
            let mut upstream = Upstream::default();
            for (second, used, limit, left, refills) in words {
                upstream.learn(mark(second, used), Told { unit: Unit::Tokens, limit, left, refills });
                upstream.refused(quota(), mark(second + 60, used));
                let quota = Quota::tokens(amount).per_minute();
                if let Some(known) = upstream.behind(quota) {
                    for start in [second, second + 1, second + 60, second + 900] {
                        let left = known.left_of(quota, amount, at(start), at(start));
                        prop_assert!((1..=amount).contains(&left), "{left} of {amount}");
                    }
                }
            }
        }
    }
}
