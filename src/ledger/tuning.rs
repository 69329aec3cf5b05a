//! Tuning constants of the wait policy, each with its unit and the workload or reason that chose it.
//!
//! The workloads are in `tests/waits.rs` (docs/decisions/0037 and 0046). No guarantee depends on these values. Add a
//! constant only with a workload that it was not tuned on.

use std::time::Duration;

/// The longest wait that is only for rights of peers; a longer one may also be for refunds. Chosen for two round trips
/// to another continent.
pub(crate) const FETCH: Duration = Duration::from_millis(250);

/// The shortest wait for peers' rights before a request moves on to another deployment. Chosen for nearby peers.
pub(super) const FETCH_NEAR: Duration = Duration::from_millis(20);

/// Milliseconds between requests for rights during a wait for refunds, at most. Matches the default gossip interval.
pub(super) const LONGEST_PAUSE_MS: u64 = 100;

/// Requests that may wait for one limit. It bounds memory and was not tuned on a workload. In a full queue each class
/// still has its part of this number.
pub(super) const MAX_PARKED: usize = 1_000;

/// Requests that may wait for one limit in a burst. Workload: requests of 200 tokens that fill 1,000,000 at one pod.
pub(super) const MAX_IN_BURST: usize = 5_000;

/// The interval at which the requests of a burst are estimated again. Workload: bursts with responses of 2 to 6 s.
pub(super) const REVIEW: Duration = Duration::from_millis(250);

/// The fraction of reserved tokens that is expected back while no earlier window is known. Workload: responses of 50
/// to 250 tokens with `max_tokens` of 300.
pub(super) const FIRST_REFUND_RATIO: (u128, u128) = (1, 2);

/// The same fraction during a window's first `wait`, before a refund rate is known. Workload: a burst of those requests.
pub(super) const BURST_REFUND_RATIO: (u128, u128) = (2, 3);

/// Milliseconds that the first request of a burst may have waited before later ones count as steady load. Workload:
/// steady load with responses of 20 s, which would otherwise keep a queue of `burst_wait` for ever.
pub(super) const LASTING_MS: u64 = 20_000;

/// The time without rejections after which a new burst can begin. Workload: a job that sends a burst every minute.
pub(super) const CALM: Duration = Duration::from_secs(20);
