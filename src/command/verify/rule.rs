//! The rules of fixed windows, sliding windows and token buckets. Usage is a fraction of the limit per time step.

use std::ops::Range;

/// The steps of a window.
pub(super) const STEPS: usize = 200;

#[derive(Clone, Debug)]
pub(super) enum Rule {
    /// Windows that start at these steps.
    Fixed(Vec<usize>),
    Sliding,
    /// A token bucket with this capacity.
    Bucket(f64),
}

impl Rule {
    pub(super) fn periodic(offset: usize, steps: usize) -> Self {
        Self::Fixed((offset..steps).step_by(STEPS).collect())
    }

    /// Returns fixed windows that each start with the first request after the previous one, like a key that expires.
    pub(super) fn started_by_requests(mut requests: Vec<usize>) -> Self {
        requests.sort_unstable();
        requests.dedup_by(|next, start| *next < *start + STEPS);
        Self::Fixed(requests)
    }

    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Fixed(_) => "fixed window",
            Self::Sliding => "sliding window",
            Self::Bucket(_) => "token bucket",
        }
    }

    /// Returns the usage up to a step, divided by what the rule allows.
    pub(super) fn level(&self, usage: &[f64], step: usize) -> f64 {
        match self {
            Self::Fixed(starts) => usage[window(starts, step, usage.len()).start..=step].iter().sum(),
            Self::Sliding => usage[..=step].iter().rev().take(STEPS).sum(),
            Self::Bucket(capacity) => {
                // In any interval, a bucket allows its capacity plus the refill. Take the fullest that ends here.
                max(totals(usage[..=step].iter().rev()).map(|(used, refill)| used / (capacity + refill)))
            }
        }
    }

    /// Returns how much more could have been admitted at a step, given earlier and later usage, under `scale` times the
    /// limit. `held` gives the provider's holds at a step, which must fit beside the usage up to that step.
    pub(super) fn room(&self, usage: &[f64], held: impl Fn(usize) -> f64, step: usize, scale: f64) -> f64 {
        let (earlier, later) = usage.split_at(step);
        let with_holds = |(used, at): (f64, usize)| used + held(at);

        match self {
            Self::Fixed(starts) => {
                let rest = totals(usage[step + 1..window(starts, step, usage.len()).end].iter()).map(|(used, _)| used);
                scale - self.level(usage, step) - max(rest.zip(step + 1..).map(with_holds)).max(held(step))
            }
            Self::Sliding => {
                // The request must also fit in every later window that contains this step.
                let leaving = |end: usize| end.checked_sub(STEPS).map_or(0.0, |start| usage[start]);
                let changes = (step + 1..usage.len().min(step + STEPS)).map(|end| usage[end] - leaving(end));
                let growth = totals(changes).map(|(change, _)| change);
                scale - self.level(usage, step) - max(growth.zip(step + 1..).map(with_holds)).max(held(step))
            }
            Self::Bucket(capacity) => {
                // Subtract what the bucket lacks before this step, and the most that later usage needs beyond refills.
                let deficit = |(used, refill)| used - refill * scale;
                capacity * scale
                    - max(totals(earlier.iter().rev()).map(deficit))
                    - max(totals(later.iter()).map(deficit).zip(step..).map(with_holds)).max(held(step))
            }
        }
    }
}

/// Returns the steps of the fixed window that contains `step`. `steps` is the length of the whole test.
fn window(starts: &[usize], step: usize, steps: usize) -> Range<usize> {
    let (earlier, later) = starts.split_at(starts.partition_point(|start| *start <= step));
    *earlier.last().unwrap_or(&0)..*later.first().unwrap_or(&steps)
}

/// Returns the running total after each step, with the time so far in windows.
fn totals(usage: impl Iterator<Item = impl std::borrow::Borrow<f64>>) -> impl Iterator<Item = (f64, f64)> {
    usage.scan((0.0, 0.0), |(total, windows), used| {
        *total += used.borrow();
        *windows += 1.0 / STEPS as f64;
        Some((*total, *windows))
    })
}

/// Returns the largest value, but at least zero.
pub(super) fn max(values: impl Iterator<Item = f64>) -> f64 {
    values.fold(0.0, f64::max)
}
