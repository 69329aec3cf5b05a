//! Counts of the final rejections that a limit's usage does not explain.
//!
//! Each is judged when it happens, because scraped gauges miss the peaks of windows and do not cover callers.

use std::collections::BTreeMap;

use crate::quota::{Denied, Obstacle};

/// The part of the released quota that must be unused, if the rejection names an obstacle.
const UNUSED_PERCENT: u128 = 20;

/// The part that must be held by no reachable pod otherwise. Less than this can be in transit under overload.
const MISSING_PERCENT: u128 = 50;

/// The counts by the name of a deployment's limit. Callers' limits and budgets share the empty name.
#[derive(Debug, Default)]
pub(super) struct BelowLimit(pub(super) BTreeMap<String, u64>);

impl BelowLimit {
    pub(super) fn count(&mut self, limit: &str) {
        *self.0.entry(limit.to_owned()).or_default() += 1;
    }
}

/// Returns whether a request was rejected far below the limit. `released` is what the fleet is meant to spend so far.
pub(super) fn is_below_limit(denied: &Denied, released: u64, has_lost_peer: bool) -> bool {
    let standing = denied.standing();
    let unused = released.saturating_sub(standing.used);
    // Unreachable quota counts as missing only beyond the part of the limit that has not been released yet.
    let missing = standing.margin_unreachable.saturating_sub(standing.limit.saturating_sub(released));
    let exceeds = |amount: u64, percent: u128| u128::from(amount) * 100 > u128::from(released) * percent;

    match denied {
        Denied::TooLarge { .. } | Denied::Unreachable { why: Obstacle::TooManyCallers, .. } => false,
        // A busy peer's reply can be late, and then the usage that is known here is too low.
        Denied::Unreachable { why: Obstacle::PeersSilent, .. } if !has_lost_peer => false,
        Denied::Unreachable { .. } => exceeds(unused, UNUSED_PERCENT),
        Denied::Exhausted { .. } => exceeds(missing.min(unused), MISSING_PERCENT),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::quota::{Quota, Standing, Timestamp};

    fn standing(used: u64, margin_unreachable: u64) -> Box<Standing> {
        Box::new(Standing {
            quota: Quota::tokens(100).per_minute(),
            window_start: Timestamp::ZERO,
            window_end: Timestamp::ZERO,
            limit: 100,
            vested: 100,
            used,
            margin_reachable: 100 - used - margin_unreachable,
            margin_unreachable,
            spendable: 0,
            debt: 0,
            resets_in: Duration::ZERO,
        })
    }

    #[test]
    fn exhausted_limit_counts_only_if_most_released_quota_is_missing() {
        let denied = |standing| Denied::Exhausted { standing, retry_after: Duration::ZERO };
        assert!(is_below_limit(&denied(standing(0, 100)), 100, false), "a closed window");
        assert!(is_below_limit(&denied(standing(0, 100)), 25, false), "a closed day");
        assert!(!is_below_limit(&denied(standing(70, 30)), 100, false), "quota in transit");
        assert!(!is_below_limit(&denied(standing(25, 75)), 25, false), "the rest is not released");
        assert!(!is_below_limit(&denied(standing(30, 0)), 100, false), "a large request");
    }

    #[test]
    fn obstacle_counts_unless_the_limit_is_nearly_used() {
        let why = Obstacle::PeersSilent;
        let denied = |standing| Denied::Unreachable { standing, retry_after: Duration::ZERO, why };
        assert!(is_below_limit(&denied(standing(67, 33)), 100, true));
        assert!(!is_below_limit(&denied(standing(0, 0)), 100, false), "a late reply");
        assert!(!is_below_limit(&denied(standing(95, 5)), 100, true));
    }
}
