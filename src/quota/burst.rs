//! Choice of a token bucket's burst.
//!
//! The burst determines the length of a slice, whose refill is rounded down to whole units. At 15 a minute, a burst of
//! 15 gives one unit every 7.3 s, and a burst of 8 one every 4 s.
//!
//! Pods transfer quota only between equal buckets, so a change of the default splits a fleet during its rollout.

use std::num::NonZeroU64;
use std::time::Duration;

use super::amount::Quota;
use super::kind::WindowKind;

/// A burst is kept if steady load can use this percentage of the rate.
const ACCEPTABLE_PERCENT: f64 = 90.0;

/// A burst is reduced only until steady load can use this percentage of the rate.
const TARGET_PERCENT: f64 = 95.0;

impl Quota {
    /// Returns the percentage of the amount that steady load can use.
    fn steady_percent(self) -> f64 {
        self.slices().steady_percent(self.amount(), self.window())
    }

    /// Returns this quota as a bucket, unless the burst is invalid for its rate.
    pub(crate) fn with_burst(self, burst: u64) -> Option<Self> {
        self.of_kind(WindowKind::Bucket { burst: NonZeroU64::new(burst)? }).ok()
    }

    /// Returns a smaller burst that serves more, and the percentage of the rate that it serves, if this is a bucket that
    /// loses too much to rounding.
    pub(crate) fn better_burst(self) -> Option<(u64, f64)> {
        let WindowKind::Bucket { burst } = self.kind() else { return None };
        let present = Some(self.steady_percent()).filter(|percent| *percent < ACCEPTABLE_PERCENT)?;

        // Only a refill below 10 units can lose 10%, so the burst is below 100.
        let smaller = (1..burst.get()).filter_map(|burst| Some((burst, self.with_burst(burst)?.steady_percent())));
        // Of equally good bursts, this selects the largest.
        smaller.filter(|(_, percent)| *percent > present).max_by_key(|(_, percent)| percent.min(TARGET_PERCENT) as u64)
    }

    /// Returns the bucket that enforces this quota at a provider whose own bucket holds one window's amount.
    pub(crate) fn default_bucket(self) -> Option<Self> {
        let whole = self.with_burst(self.amount())?;
        whole.better_burst().map_or(Some(whole), |(burst, _)| self.with_burst(burst))
    }

    /// Returns the longest valid `edge`. A reduced default burst shortens the lead time but not this, because such
    /// a bucket has more room for the requests in transit.
    pub(crate) fn max_edge(self) -> Duration {
        match self.with_burst(self.amount()) {
            Some(unreduced) if self.default_bucket() == Some(self) => unreduced.lead(),
            _ => self.lead(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_bucket_never_serves_less_and_leaves_room_for_its_edge() {
        for seconds in [1, 2, 3, 5, 10, 30, 60, 3_600, 86_400] {
            for amount in 3..1_000 {
                let quota = Quota::requests(amount).per(Duration::from_secs(seconds));
                let (whole, chosen) = (quota.bucket(amount), quota.default_bucket().unwrap());
                assert!(chosen == whole || chosen.steady_percent() > whole.steady_percent(), "{chosen}");
                assert!(chosen == whole || whole.steady_percent() < 90.0, "{chosen}");
                assert!(seconds < 5 || chosen.steady_percent() >= 90.0, "{chosen}");
                assert_eq!((chosen.better_burst(), chosen.max_edge()), (None, whole.lead()), "{chosen}");
                let (WindowKind::Bucket { burst }, slices) = (chosen.kind(), chosen.slices()) else { unreachable!() };
                let refills = (slices.lifetime + 1) as f64 + chosen.max_edge().div_duration_f64(slices.length());
                assert!(refills * slices.amount as f64 <= burst.get() as f64, "{chosen}");
            }
        }
    }
}
