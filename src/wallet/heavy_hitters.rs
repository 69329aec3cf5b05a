//! Detection of heavy hitters: callers that request far more than the others in their class.
//!
//! Uses a count-min sketch of 2 x 64 counters, so no caller names are stored. A caller is heavy if both its counters
//! are. The hashes are salted with the hour, so a collision does not misclassify a caller for long.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::quota::{StableHash, Timestamp};

/// The number of counters per row, so that a `u64` has one bit for each.
const COLUMNS: usize = 64;

/// A sketch counter marks its callers as heavy hitters only if it exceeds 1/16 of the total demand and 8 times the mean
/// of the other nonzero counters.
const MIN_FRACTION_DIVISOR: u64 = 16;
const MIN_RATIO_TO_MEAN: u64 = 8;

const SALT_PERIOD_MS: u64 = 3_600_000;

/// A count-min sketch that detects the heavy hitters among the callers of one class.
#[derive(Debug)]
pub(crate) struct HeavyHitters([Row; 2]);

#[derive(Debug)]
struct Row {
    demand: [AtomicU64; COLUMNS],
    /// Bit set of the counters whose demand in the previous window was far above that of the others.
    heavy: AtomicU64,
}

impl HeavyHitters {
    pub(crate) fn new() -> Self {
        Self([(); 2].map(|()| Row { demand: std::array::from_fn(|_| AtomicU64::new(0)), heavy: AtomicU64::new(0) }))
    }

    /// Adds `amount` to a caller's demand. Returns whether the caller was a heavy hitter in the previous window.
    pub(crate) fn record(&self, caller: &[u8], amount: u64, now: Timestamp) -> bool {
        let mut hash = StableHash::new();
        hash.write_u64(now.unix_ms() / SALT_PERIOD_MS);
        hash.write(caller);
        let hash = hash.finish();
        let columns = [hash as usize % COLUMNS, (hash >> 32) as usize % COLUMNS];

        let mut is_heavy = true;
        for (row, column) in self.0.iter().zip(columns) {
            row.demand[column].fetch_add(amount, Ordering::Relaxed);
            is_heavy = is_heavy && row.heavy.load(Ordering::Relaxed) & (1 << column) != 0;
        }
        is_heavy
    }

    /// Ends a window: marks its heavy counters and resets all counts. The class requested `asked` units in it and was
    /// served `used`.
    pub(crate) fn end_window(&self, used: u64, asked: u64) {
        for row in &self.0 {
            let counts: Vec<u64> = row.demand.iter().map(|count| count.swap(0, Ordering::Relaxed)).collect();
            row.heavy.store(heavy(&counts, used, asked), Ordering::Relaxed);
        }
    }
}

/// Returns, as a bit set, the counters of one sketch row whose demand is far above the others' and above their fair
/// share. The class requested `asked` units and was served `used`.
fn heavy(counts: &[u64], used: u64, asked: u64) -> u64 {
    let all: u64 = counts.iter().sum();
    let others = counts.iter().filter(|count| **count > 0).count().saturating_sub(1) as u64;
    if used >= asked || others == 0 {
        return 0; // All demand was served, or there is only one caller.
    }

    // Apply the class's served fraction to this row's total, to get the amount that its counters compete for.
    let served = (u128::from(all) * u128::from(used) / u128::from(asked)) as u64;
    let level = level(counts, served);
    let heavy = counts.iter().enumerate().filter(|(_, count)| {
        count.saturating_mul(MIN_FRACTION_DIVISOR) > all
            && count.saturating_mul(others) > (all - **count).saturating_mul(MIN_RATIO_TO_MEAN)
            && **count > level
    });
    heavy.fold(0, |bits, (column, _)| bits | 1 << column)
}

/// Returns the max-min fair share: the cap per counter at which `amount` is used up (water-filling).
fn level(counts: &[u64], amount: u64) -> u64 {
    let mut counts = counts.to_vec();
    counts.sort_unstable();

    let mut left = amount;
    let mut level = 0;
    for (column, count) in counts.iter().enumerate() {
        let rest = (counts.len() - column) as u64;
        if (count - level).saturating_mul(rest) >= left {
            return level + left / rest;
        }
        left -= (count - level) * rest;
        level = *count;
    }
    level
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp::from_unix_ms(7);

    /// Returns the indices of the heavy hitters among callers with these demands, after a window in which half of the
    /// demand was served.
    fn heavy(asks: &[u64]) -> Vec<usize> {
        let sketch = HeavyHitters::new();
        for (caller, asks) in asks.iter().enumerate() {
            sketch.record(&[caller as u8], *asks, NOW);
        }
        let all = asks.iter().sum();
        sketch.end_window(all / 2, all);
        (0..asks.len()).filter(|caller| sketch.record(&[*caller as u8], 0, NOW)).collect()
    }

    #[test]
    fn caller_with_outsized_demand_is_heavy() {
        let mut asks = vec![10; 40];
        asks[7] = 5_000;
        assert_eq!(heavy(&asks), [7]);
        assert_eq!(heavy(&[10; 40]), Vec::<usize>::new(), "equal callers are never heavy");
        assert_eq!(heavy(&[5_000]), Vec::<usize>::new(), "a lone caller is never heavy");
    }

    #[test]
    fn no_caller_is_heavy_if_all_demand_was_served() {
        let sketch = HeavyHitters::new();
        sketch.record(b"a", 5_000, NOW);
        sketch.record(b"b", 1, NOW);
        sketch.end_window(5_001, 5_001);
        assert!(!sketch.record(b"a", 1, NOW));
    }

    #[test]
    fn level_is_the_max_min_fair_share() {
        assert_eq!(level(&[10, 20, 100], 60), 30);
        assert_eq!(level(&[10, 20, 100], 15), 5);
        assert_eq!(level(&[10, 20, 100], 500), 100);
    }
}
