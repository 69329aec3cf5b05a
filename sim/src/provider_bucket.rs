//! A provider's token bucket, which holds one window's amount and refills continuously. Times are in ms.

use std::collections::BTreeMap;

use quotum::layer::parts::Profile;
use quotum::{Quota, Unit};

pub(crate) const INVARIANT: &str = "a provider's bucket is never overdrawn";
pub(crate) const NEARLY_EMPTY: &str = "a provider's bucket was nearly empty";

/// One provider with buckets for each way of counting tokens (docs/upstreams.md).
pub(crate) const PROVIDERS: [&str; 3] = ["anthropic", "groq", "openai"];

/// Returns the bucket with which pods enforce a limit at any of these providers.
pub(crate) fn enforced(quota: Quota) -> Quota {
    Profile::named(PROVIDERS[0]).expect("a known provider").with_default_kind(quota)
}

/// An ideal bucket, which starts full.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bucket {
    amount: u64,
    window: u64,
    at: u64,
    /// The tokens that are missing from a full bucket, multiplied by `window`.
    lack: u64,
}

impl Bucket {
    pub(crate) const fn new(amount: u64, window: u64) -> Self {
        Self { amount, window, at: 0, lack: 0 }
    }

    /// Takes units, and returns what the bucket then lacks to be full. More than its amount is an overdraft.
    pub(crate) fn take(&mut self, at: u64, units: u64) -> u64 {
        let refilled = (at - self.at).saturating_mul(self.amount);
        self.lack = self.lack.saturating_sub(refilled) + units * self.window;
        self.at = at;
        self.lack.div_ceil(self.window)
    }
}

/// A request that a provider accepted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arrival {
    pub(crate) pod: usize,
    /// The earliest time at which it can have reserved.
    pub(crate) reserved: u64,
    pub(crate) at: u64,
    /// When its pod had received its usage, if ever.
    pub(crate) reported: Option<u64>,
    pub(crate) input: u64,
    pub(crate) output: u64,
    pub(crate) max_tokens: Option<u64>,
}

/// Returns what a bucket lacks after arrivals, which are in order, counting only what `reserve: auto` must cover.
///
/// That is whatever the provider counts in advance. A pod admits nothing while it is in debt, so it is also all usage
/// that was reported before the same pod's latest admission.
pub(crate) fn covered_lack(mut bucket: Bucket, provider: &str, unit: Unit, arrivals: &[Arrival]) -> u64 {
    let mut paid_until = BTreeMap::new();
    for arrival in arrivals {
        let until = paid_until.entry(arrival.pod).or_default();
        *until = arrival.reserved.max(*until);
    }

    let covered = |arrival: &Arrival| match provider {
        _ if unit == Unit::Requests => 1,
        "openai" => arrival.max_tokens.unwrap_or(0),
        _ if arrival.reported.is_some_and(|at| at < paid_until[&arrival.pod]) => arrival.input + arrival.output,
        "groq" if arrival.max_tokens.is_some() && arrival.reported.is_some() => arrival.output,
        _ => 0,
    };

    let mut lack = 0;
    for arrival in arrivals {
        lack = bucket.take(arrival.at, covered(arrival));
    }
    lack
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_refills_at_its_rate_until_it_is_full() {
        let mut bucket = Bucket::new(100, 1_000);
        assert_eq!([bucket.take(0, 100), bucket.take(500, 51), bucket.take(9_000, 7)], [100, 101, 7]);
    }
}
