//! The figures that the reports of `quotum demo` and `quotum verify` share.

use std::time::Duration;

/// Sums tokens, each with its Unix time in milliseconds, in `count` consecutive intervals.
pub(crate) fn per_interval(
    tokens: impl IntoIterator<Item = (u64, u64)>,
    start_ms: u64,
    interval_ms: u64,
    count: usize,
) -> Vec<u64> {
    let mut sums = vec![0; count];
    for (at, tokens) in tokens {
        if let Some(sum) = at.checked_sub(start_ms).and_then(|since| sums.get_mut((since / interval_ms) as usize)) {
            *sum += tokens;
        }
    }
    sums
}

pub(crate) fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1_000.0
}

pub(crate) fn rounded(value: f64) -> f64 {
    (value * 10_000.0).round() / 10_000.0
}

/// Returns a percentile of sorted values, using the nearest-rank method.
pub(crate) fn quantile(sorted: &[f64], percent: usize) -> Option<f64> {
    let rank = (sorted.len() * percent).div_ceil(100).max(1);
    sorted.get(rank - 1).map(|value| (value * 1_000.0).round() / 1_000.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantile_uses_nearest_rank() {
        let sorted: Vec<f64> = (1..=100).map(f64::from).collect();
        assert_eq!(quantile(&sorted, 50), Some(50.0));
        assert_eq!(quantile(&sorted, 99), Some(99.0));
        assert_eq!(quantile(&sorted[..1], 99), Some(1.0));
        assert_eq!(quantile(&[], 50), None);
    }
}
