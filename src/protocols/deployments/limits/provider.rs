//! Adaptation to the provider's actual rate limit, as reported in its response headers.
//!
//! Estimates how much of the provider's limit is used by clients outside this fleet, and lowers the configured amount
//! accordingly. Invariant: the result never exceeds the configured amount.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::quota::{Quota, Timestamp, Unit, WindowKind};

/// The period of providers' rate limits, which are per minute.
pub(crate) const MINUTE: Duration = Duration::from_secs(60);

/// An estimate of the provider's rate limit expires after this time, unless a response refreshes it.
pub(crate) const ESTIMATE_TTL: Duration = Duration::from_secs(600);

/// During this last part of its lifetime, an estimate of the provider's limit throttles the fleet linearly less, so
/// that traffic rises gradually. An upstream without rate-limit headers then rejects only one or two requests before
/// its 429 renews the estimate. At 250 requests a minute, that should be under 0.1% of them.
const FADE_OUT: Duration = Duration::from_secs(120);

/// A report of a token bucket's level fades to nothing in this time, in which half of an empty bucket is refilled.
const LEVEL_FADE_OUT: Duration = Duration::from_secs(30);

/// Divisor for a 5% safety margin on top of the estimated usage by clients outside this fleet, which is never quite
/// steady.
const MARGIN_DIVISOR: u64 = 20;

/// The part of a minute, in ms, in which the upstream and this replica certainly agree on the current minute, despite
/// clock skew.
const UNAMBIGUOUS_MS: std::ops::Range<u64> = 3_000..57_000;

/// At the start of a minute, the fleet may use only this percentage of the quota that it expects the provider to have
/// for it. The percentage grows to 100 over the minute, until a response reports how much the provider really has left.
const INITIAL_PERCENT: u128 = 80;

/// While no new response reports the provider's remaining quota, requests are still admitted at 1/12 of its limit per
/// minute, so that their responses bring a fresh report.
const PROBE_DIVISOR: u128 = 12;

/// A 429 without rate-limit headers lowers the estimate of the quota available to this fleet by between 1/50 (2%) and
/// 1/10 (10%) of the limit. These are the two divisors. The step is capped because a first 429 may have a cause other
/// than this minute's usage. Another 429 in the next minute takes a larger step.
const STEP_DIVISORS: [u64; 2] = [50, 10];

/// The divisors for a 429 in the minute after the last estimate: between 1/10 and 1/3 of the limit.
const SECOND_STEP_DIVISORS: [u64; 2] = [STEP_DIVISORS[1], 3];

/// Dividing a quota by this gives the 5% that stays usable however little the upstream seems to allow. Some requests
/// then still get through, so the fleet notices when the upstream's limit rises again.
const MIN_USABLE_DIVISOR: u128 = 20;

/// Fill level of the provider's token bucket, in thousandths, below which this fleet slows down. The level then settles
/// where total usage equals the refill rate.
const LOW_WATERMARK: u64 = 300;

/// One of an upstream's limits, as reported in a response. Amounts are per minute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProviderLimit {
    /// The unit that is limited.
    pub unit: Unit,
    /// The upstream's limit.
    pub limit: u64,
    /// How much of the upstream's limit is still unused, according to its response.
    pub left: u64,
    /// Whether the limit refills continuously (a token bucket). Otherwise it resets every minute.
    pub refills: bool,
}

/// The fleet's usage in the current minute at the moment that a request was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UsageSnapshot {
    pub(crate) at: Timestamp,
    /// The fleet's usage in the current minute, indexed by `Unit`. `None` for a unit without a per-minute quota.
    pub(crate) used: [Option<u64>; 4],
}

impl UsageSnapshot {
    /// Returns when the request was sent.
    pub const fn sent_at(&self) -> Timestamp {
        self.at
    }

    /// Returns the fleet's usage of `unit` in the minute in which the request was sent, as of sending. `None` if that
    /// unit has no per-minute quota.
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
    /// This fleet's usage in the minute that contains `at`, and the remaining quota that the provider reported, both as
    /// of `at`. `None` if unknown.
    pub seen: Option<(u64, u64)>,
    /// The send time of the upstream request whose response gave this estimate of the provider's limit.
    pub at: Timestamp,
}

impl Learned {
    /// Scales `amount` down to the fraction of `quota` that this fleet can use in the window that begins at `start`.
    /// The result never exceeds `amount`.
    pub(crate) fn left_of(&self, quota: Quota, amount: u64, start: Timestamp, now: Timestamp) -> u64 {
        let configured = u128::from(quota.rate_per_minute()).max(1);
        let others = self.others.saturating_add(self.others / MARGIN_DIVISOR);
        // `ours` is the amount per minute that the provider has for this fleet.
        let mut ours = u128::from(self.limit.saturating_sub(others));

        if let Some((used, left)) = self.seen {
            let is_same_minute = minute_of(self.at) == minute_of(start);
            // Until a response reports on this minute, allow only `INITIAL_PERCENT` of the quota that the provider is
            // expected to have for us, rising to 100% as the minute passes. That keeps requests flowing, so that their
            // responses can report what really remains.
            let passed = u128::from(start.unix_ms()) % MINUTE.as_millis();
            let released = INITIAL_PERCENT * MINUTE.as_millis() + (100 - INITIAL_PERCENT) * passed;
            ours = if is_same_minute {
                u128::from(used) + self.headroom(left, start)
            } else {
                ours * released / (100 * MINUTE.as_millis())
            };
        }

        let ours = ours.max(configured / MIN_USABLE_DIVISOR);
        // The reduction fades out as the estimate nears its expiry. `weight` is in thousandths.
        let taken = configured.saturating_sub(ours) * u128::from(self.weight(now)) / 1_000;
        let left = u128::from(amount) * (configured - taken) / configured;
        // Rounding must not take a small share away, because only a response can correct the estimate.
        (left as u64).max(amount.min(1))
    }

    /// Returns whether the estimate is too old at this time to keep a request from being sent.
    pub(crate) fn can_be_withdrawn(&self, at: Timestamp) -> bool {
        at.since(self.at) >= MINUTE
    }

    /// Returns how much more this fleet can use in the current minute, given that the upstream reported `left`
    /// remaining.
    fn headroom(&self, left: u64, now: Timestamp) -> u128 {
        let left = u128::from(left);
        let others = u128::from(self.others);
        let minute = MINUTE.as_millis();
        // `rest` is what clients outside this fleet are expected to use from the report until the end of its minute.
        let rest = others * (minute - u128::from(self.at.unix_ms()) % minute) / minute;

        // Gradually release a little of what is set aside for clients outside this fleet, to probe whether they really
        // use it. Without quota we would send no requests and get no new rate-limit headers.
        let passed = now.since(self.at).as_millis();
        // `still` is what should remain by now, after the outside usage since the report and a margin of 2% of the
        // limit. Probes may take at most 1/3 of it.
        let still = left.saturating_sub(others * passed / minute + u128::from(self.limit) / 50);
        let probes = u128::from(self.limit) * passed / (PROBE_DIVISOR * minute);
        left.saturating_sub(rest).max(probes.min(still / 3))
    }

    /// Returns how fully this estimate of the provider's limit is applied, in thousandths. It falls from 1,000 to 0 as
    /// the estimate expires.
    fn weight(&self, now: Timestamp) -> u64 {
        let left = ESTIMATE_TTL.saturating_sub(now.since(self.at)).min(FADE_OUT);
        (left.as_millis() * 1_000 / FADE_OUT.as_millis()) as u64
    }
}

/// For one configured limit, the estimates of the provider's actual rate limits, one per unit (such as tokens or
/// requests).
#[derive(Debug, Default)]
pub(crate) struct ProviderEstimates(BTreeMap<Unit, Estimate>);

#[derive(Clone, Copy, Debug)]
struct Estimate {
    current: Learned,
    /// How much of the upstream's limit clients outside this fleet were last estimated to use before `minute`. New
    /// estimates in that minute are blended with it.
    others_before: u64,
    /// The number of the current minute.
    minute: u64,
    /// Whether this estimate of the provider's limit comes from a response to this replica's own request, rather than
    /// from a peer.
    own: bool,
    /// Whether this replica's latest own estimate came from rate-limit headers. Peers do not send this.
    has_headers: Option<bool>,
}

impl Estimate {
    /// Returns the estimate with the outside usage that is still assumed.
    ///
    /// Every response with headers renews it. So an old one means that nothing is being sent, perhaps because no request
    /// fits into what it leaves. An estimate from 429s alone is renewed only by another 429, and lasts until it expires.
    fn faded(&self, expects_headers: bool, now: Timestamp) -> Learned {
        let age = now.since(self.current.at);
        // `left / whole` is the fraction that still counts. `seen` is set for a limit that resets every minute, whose
        // report fades in its second minute. Other reports in headers fade at once. Peers do not send the source of an
        // estimate, so `expects_headers` decides until this replica has a response of its own.
        let (left, whole) = match self.current.seen {
            Some(_) => ((2 * MINUTE).saturating_sub(age).min(MINUTE), MINUTE),
            None if self.has_headers.unwrap_or(expects_headers) => (LEVEL_FADE_OUT.saturating_sub(age), LEVEL_FADE_OUT),
            None => return self.current,
        };
        let others = u128::from(self.current.others) * left.as_millis() / whole.as_millis();
        Learned { others: others as u64, ..self.current }
    }

    /// Returns the estimated usage by clients outside this fleet before the minute that contains `at`.
    fn others_before(&self, at: Timestamp) -> u64 {
        if self.minute == minute_of(at) { self.others_before } else { self.faded(true, at).others }
    }
}

impl ProviderEstimates {
    /// Updates the estimate from the rate-limit headers of a response. `snapshot` is the fleet's usage when the request
    /// was sent.
    pub(crate) fn learn(&mut self, snapshot: UsageSnapshot, reported: ProviderLimit) {
        let reported = ProviderLimit {
            limit: reported.limit.min(Quota::MAX_AMOUNT),
            left: reported.left.min(Quota::MAX_AMOUNT),
            ..reported
        };

        let passed = snapshot.at.unix_ms() % MINUTE.as_millis() as u64;
        let known = self.0.get(&reported.unit).map(|known| known.faded(true, snapshot.at));
        // Outside usage is what the provider has counted beyond the fleet's own. That needs a per-minute quota, and
        // a request that both sides certainly count in the same minute.
        let (others, seen) = match snapshot.used[reported.unit as usize] {
            _ if reported.refills => (withheld_below_watermark(reported), None),
            None => (known.map_or(0, |known| known.others), None),
            Some(_) if !UNAMBIGUOUS_MS.contains(&passed) => return,
            Some(used) => {
                let used = used.min(Quota::MAX_AMOUNT);
                (self.used_by_others(snapshot, reported, used), Some((used, reported.left)))
            }
        };

        self.store_own(reported.unit, Learned { limit: reported.limit, others, seen, at: snapshot.at }, true);
    }

    /// Records the amount of a provider's limit, but not how much of it is left.
    pub(crate) fn learn_amount(&mut self, at: Timestamp, reported: ProviderLimit) {
        let limit = reported.limit.min(Quota::MAX_AMOUNT);
        self.store_own(reported.unit, Learned { limit, others: 0, seen: None, at }, true);
    }

    /// Estimates the usage per minute by clients outside this fleet, for a provider limit that resets every minute.
    fn used_by_others(&self, snapshot: UsageSnapshot, reported: ProviderLimit, used: u64) -> u64 {
        let passed = snapshot.at.unix_ms() % MINUTE.as_millis() as u64;
        // `seen` is the outside usage so far in this minute, and `whole` extrapolates it to the full minute.
        let seen = reported.limit.saturating_sub(reported.left).saturating_sub(used);
        let whole = (u128::from(seen) * MINUTE.as_millis() / u128::from(passed)).min(u128::from(reported.limit));

        let before = self.0.get(&reported.unit).map_or(0, |known| u128::from(known.others_before(snapshot.at)));

        // Average two estimates of the outside clients' usage: the one extrapolated from this minute so far, and the
        // previous minute's. The weight of the first grows from 0 to 100% over the first 30 s.
        let weight = u128::from((2 * passed).min(60_000));
        ((whole * weight + before * (60_000 - weight)) / 60_000) as u64
    }

    /// Handles a 429 without rate-limit headers, by assuming that the fleet's usage so far this minute is all that is
    /// available. All 429s in a minute count as one, because an exhausted limit rejects requests until the minute ends.
    pub(crate) fn record_rejection(&mut self, quota: Quota, snapshot: UsageSnapshot) {
        let known = self.0.get(&quota.unit()).map(|known| known.faded(false, snapshot.at));
        let passed = snapshot.at.unix_ms() % MINUTE.as_millis() as u64;
        // Near a minute's boundary, the provider may have counted the request in the other minute.
        let is_near_boundary = !UNAMBIGUOUS_MS.contains(&passed);
        if is_near_boundary || known.is_some_and(|known| minute_of(known.at) == minute_of(snapshot.at)) {
            return;
        }

        let limit = known.map_or_else(|| quota.rate_per_minute(), |known| known.limit);
        // The outside usage that is assumed so far. `weight` is in thousandths.
        let before =
            known.map_or(0, |known| u128::from(known.others) * u128::from(known.weight(snapshot.at)) / 1_000) as u64;
        let raised_by = |divisor: u64| before.saturating_add(limit / divisor).min(limit);
        // Without a per-minute quota the usage is unknown. Assuming the whole limit leads to the smallest step.
        let used = snapshot.used[quota.unit() as usize].unwrap_or(limit);

        // A 429 in two consecutive minutes probably has the same cause, so raise the estimate of usage by clients
        // outside this fleet by a larger step.
        let is_second = known.is_some_and(|known| minute_of(known.at) + 1 == minute_of(snapshot.at));
        let divisors = if is_second { SECOND_STEP_DIVISORS } else { STEP_DIVISORS };
        let [min, max] = divisors.map(raised_by);
        let others = limit.saturating_sub(used).clamp(min, max);
        self.store_own(quota.unit(), Learned { limit, others, seen: None, at: snapshot.at }, false);
    }

    /// Withdraws an estimate that is a minute old and leaves no room for two requests of this `amount`. Such requests might
    /// never be sent otherwise, so no response would correct it. Returns whether it did.
    pub(crate) fn withdraw_if_blocking(&mut self, quota: Quota, amount: u64, now: Timestamp) -> bool {
        let Some(faded) = self.for_quota(quota, now).filter(|known| known.can_be_withdrawn(now)) else {
            return false;
        };

        // A peer that has had no response of its own does not let the estimate fade, so it still withholds its share.
        let stored = self.0[&quota.unit()];
        let is_bucket = matches!(quota.kind(), WindowKind::Bucket { .. });
        let at_idle_peer = Estimate { has_headers: None, ..stored }.faded(is_bucket, now);
        let known = if at_idle_peer.others > faded.others { at_idle_peer } else { faded };

        let largest = quota.largest_claim();
        // No estimate leaves more than `largest`, so two large requests are not required to fit beyond that.
        let is_blocking = known.left_of(quota, largest, now, now) < amount.saturating_mul(2).min(largest);
        if is_blocking {
            // Peers of every release take this as a newer estimate, and any response in flight still replaces it.
            let at = known.at.plus(Duration::from_millis(1));
            // A lowered limit is withdrawn too, and not only the outside usage.
            let limit = known.limit.max(quota.rate_per_minute());
            self.store(quota.unit(), Learned { limit, others: 0, seen: None, at }, true);
        }
        is_blocking
    }

    fn store_own(&mut self, unit: Unit, learned: Learned, has_headers: bool) {
        self.store(unit, learned, true);
        self.0.entry(unit).and_modify(|known| known.has_headers = Some(has_headers));
    }

    /// Stores an estimate of the provider's limit for `unit`, if it is newer than the stored one. `own` is true if it
    /// was learned from one of this replica's requests, and false if from a peer.
    pub(crate) fn store(&mut self, unit: Unit, learned: Learned, own: bool) {
        let known = self.0.get(&unit).copied();
        if known.is_some_and(|known| known.current.at >= learned.at) {
            return;
        }

        let others_before = known.map_or(learned.others, |known| known.others_before(learned.at));
        let has_headers = known.and_then(|known| known.has_headers);
        self.0.insert(
            unit,
            Estimate { current: learned, others_before, minute: minute_of(learned.at), own, has_headers },
        );
    }

    /// Returns each unit's estimate of the upstream's limit, unless it has expired. The flag is true if the estimate
    /// comes from this replica's own request, rather than from a peer.
    pub(crate) fn known(&self, now: Timestamp) -> impl Iterator<Item = (Unit, Learned, bool)> {
        let all = self.0.iter().map(|(unit, known)| (*unit, known.current, known.own));
        all.filter(move |(_, learned, _)| now.since(learned.at) < ESTIMATE_TTL)
    }

    /// Returns the estimate of the provider's limit that applies to a quota. Only quotas with a window of a minute or
    /// less have one.
    pub(crate) fn for_quota(&self, quota: Quota, now: Timestamp) -> Option<Learned> {
        let known = self.0.get(&quota.unit())?;
        let is_bucket = matches!(quota.kind(), WindowKind::Bucket { .. });
        (quota.window().duration() <= MINUTE).then(|| known.faded(is_bucket, now))
    }
}

/// Returns how much of a provider's token bucket limit this fleet leaves unused. It grows linearly from nothing when
/// the bucket's fill level is at [`LOW_WATERMARK`] to the whole limit when it is empty.
fn withheld_below_watermark(reported: ProviderLimit) -> u64 {
    let level = u128::from(reported.left) * 1_000 / u128::from(reported.limit.max(1));
    let missing = u128::from(LOW_WATERMARK).saturating_sub(level);
    (u128::from(reported.limit) * missing / u128::from(LOW_WATERMARK)) as u64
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

    fn snapshot(second: u64, used: u64) -> UsageSnapshot {
        UsageSnapshot { at: at(second), used: [Some(used), None, None, None] }
    }

    fn reported(left: u64) -> ProviderLimit {
        ProviderLimit { unit: Unit::Tokens, limit: LIMIT, left, refills: false }
    }

    fn left(upstream: &ProviderEstimates, start: Timestamp) -> u64 {
        upstream.for_quota(quota(), start).map_or(LIMIT, |known| known.left_of(quota(), LIMIT, start, start))
    }

    #[test]
    fn outside_usage_is_withheld_in_the_next_minute() {
        let mut upstream = ProviderEstimates::default();
        // After half a minute, the fleet has used 20,000 and the provider reports 65,000 left. So clients outside the
        // fleet have used 15,000, which extrapolates to 30,000 a minute.
        upstream.learn(snapshot(30, 20_000), reported(65_000));
        assert_eq!(left(&upstream, at(30)), 20_000 + 65_000 - 15_000, "available to the fleet in the current minute");
        assert_eq!(left(&upstream, at(60)), (LIMIT - 31_500) * 80 / 100);
        upstream.learn(snapshot(59, 70_000), reported(0));
        assert_eq!(
            left(&upstream, at(60)),
            (LIMIT - 31_500) * 80 / 100,
            "a report near the minute boundary is ignored"
        );
        upstream.learn(snapshot(90, 20_000), ProviderLimit { limit: 80_000, ..reported(45_000) });
        assert_eq!(left(&upstream, at(120)), (80_000 - 31_500) * 80 / 100, "the upstream lowered its limit");
    }

    #[test]
    fn usage_slows_as_the_providers_bucket_drains() {
        let mut upstream = ProviderEstimates::default();
        let refills = |left| ProviderLimit { refills: true, ..reported(left) };
        upstream.learn(snapshot(1, 0), refills(30_000));
        assert_eq!(left(&upstream, at(2)), LIMIT);
        upstream.learn(snapshot(2, 0), refills(15_000));
        assert_eq!(left(&upstream, at(2)), LIMIT - 52_500);
        upstream.learn(snapshot(1, 0), refills(30_000));
        assert_eq!(left(&upstream, at(2)), LIMIT - 52_500, "a late response to an earlier request is ignored");
    }

    #[test]
    fn bare_429_lowers_the_estimate_by_one_bounded_step_per_minute() {
        let mut upstream = ProviderEstimates::default();
        upstream.record_rejection(quota(), snapshot(10, 95_000));
        upstream.record_rejection(quota(), snapshot(20, 95_000));
        assert_eq!(left(&upstream, at(60)), LIMIT - 5_250);
        upstream.record_rejection(quota(), snapshot(70, 94_000));
        assert_eq!(left(&upstream, at(120)), LIMIT - 15_750, "a repeat in the next minute withholds at least 10% more");
        let mut at_once = ProviderEstimates::default();
        at_once.record_rejection(quota(), snapshot(1, 10));
        assert_eq!(left(&at_once, at(60)), LIMIT, "the upstream may still be in the previous minute");
        at_once.record_rejection(quota(), snapshot(5, 10));
        assert_eq!(left(&at_once, at(60)), LIMIT - 10_500, "the first step is at most 10%");
    }

    #[test]
    fn unrenewed_report_fades() {
        for (refills, ages) in [(true, [0, 15, 30]), (false, [60, 90, 120])] {
            let mut upstream = ProviderEstimates::default();
            upstream.learn(snapshot(30, 0), ProviderLimit { refills, ..reported(0) });
            assert_eq!(
                ages.map(|age| upstream.for_quota(quota(), at(30 + age)).unwrap().others),
                [LIMIT, LIMIT / 2, 0]
            );
        }
    }

    #[test]
    fn old_estimate_is_withdrawn_only_for_a_request_that_it_blocks() {
        for (limit, others) in [(LIMIT, 80_000), (16_000, 0)] {
            let mut upstream = ProviderEstimates::default();
            upstream.store(Unit::Tokens, Learned { limit, others, seen: None, at: at(0) }, false);
            let after = [(30_000, 59), (8_000, 60), (30_000, 60)].map(|(amount, second)| {
                upstream.withdraw_if_blocking(quota(), amount, at(second));
                left(&upstream, at(second))
            });
            assert_eq!(after, [16_000, 16_000, LIMIT]);
            assert!(upstream.known(at(60)).any(|(_, learned, own)| own && learned.at > at(0)), "peers get it");
        }
    }

    #[test]
    fn estimate_fades_out_and_expires() {
        let mut upstream = ProviderEstimates::default();
        upstream.learn(snapshot(30, 20_000), ProviderLimit { limit: 10, refills: true, ..reported(10) });
        let left = |seconds: u64| left(&upstream, at(30 + seconds));
        assert_eq!([left(480), left(540), left(600)], [LIMIT / 20, LIMIT * 525 / 1_000, LIMIT]);
        assert_eq!(upstream.known(at(629)).count(), 1);
        assert_eq!(upstream.known(at(630)).count(), 0);
    }

    #[test]
    fn newest_estimate_wins() {
        let mut upstream = ProviderEstimates::default();
        let learned = |others, second| Learned { limit: LIMIT, others, seen: None, at: at(second) };
        upstream.store(Unit::Tokens, learned(40_000, 5), false);
        upstream.store(Unit::Tokens, learned(10_000, 4), false);
        assert_eq!(upstream.known(at(6)).next(), Some((Unit::Tokens, learned(40_000, 5), false)));
        upstream.store(Unit::Tokens, learned(20_000, 6), true);
        assert_eq!(upstream.known(at(6)).next(), Some((Unit::Tokens, learned(20_000, 6), true)));
        assert_eq!(
            upstream.for_quota(Quota::tokens(9).per(Duration::from_secs(3_600)), at(6)),
            None,
            "an hourly quota has no estimate"
        );
    }

    fn assert_adapted_amount_is_in_range(words: Vec<(u64, u64, u64, u64, bool)>, amount: u64) {
        let mut upstream = ProviderEstimates::default();
        for (second, used, limit, left, refills) in words {
            upstream.learn(snapshot(second, used), ProviderLimit { unit: Unit::Tokens, limit, left, refills });
            upstream.record_rejection(quota(), snapshot(second + 60, used));
            let quota = Quota::tokens(amount).per_minute();
            if let Some(known) = upstream.for_quota(quota, at(second)) {
                for start in [second, second + 1, second + 60, second + 900] {
                    let left = known.left_of(quota, amount, at(start), at(start));
                    assert!((1..=amount).contains(&left), "{left} of {amount}");
                }
            }
        }
    }

    #[test]
    fn huge_spent_provider_limit_leaves_an_amount_of_one() {
        assert_adapted_amount_is_in_range(vec![(3, 0, 7_026_505_731_320_237_971, 0, false)], 1);
    }

    proptest! {
        #[test]
        fn adapted_amount_is_between_one_and_the_configured_amount(
            words in proptest::collection::vec((0_u64..700, any::<u64>(), any::<u64>(), any::<u64>(), any::<bool>()), 1..9),
            amount in 1..=Quota::MAX_AMOUNT,
        ) {
            assert_adapted_amount_is_in_range(words, amount);
        }
    }
}
