//! Why a limit on requests in flight is invalid, and why a request gets no slot.

use std::time::Duration;

use crate::protocols::slots::Rejection;

/// The largest limit on requests in flight.
pub const MAX_PARALLEL_REQUESTS: u32 = 1_000_000;

/// The error returned when a request gets no slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{} (max_parallel_requests is {limit})", match reason {
    SlotReason::Full => "too many requests are in flight",
    SlotReason::QueueFull => "too many requests are waiting for a slot",
    SlotReason::Unavailable => "this pod could not get a slot from its peers in time",
    SlotReason::Unreachable => "the free slots are kept for pods that are not responding",
})]
#[non_exhaustive]
pub struct SlotDenied {
    /// The limit on requests in flight.
    pub limit: u32,
    /// Why the request was rejected.
    pub reason: SlotReason,
}

/// Why a request gets no slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SlotReason {
    /// All slots are in use, or go to older requests.
    Full,
    /// 5,000 requests are waiting for this limit on this replica.
    QueueFull,
    /// A slot may be free, but this replica is starting or leaving, its peers did not reply, or the request could not
    /// wait for them.
    Unavailable,
    /// The reachable replicas are below the limit, but unreachable ones may be using the other slots.
    Unreachable,
}

impl SlotDenied {
    pub(super) const fn new(limit: u32, rejection: Rejection) -> Self {
        let reason = match rejection {
            Rejection::Full => SlotReason::Full,
            Rejection::QueueFull => SlotReason::QueueFull,
            Rejection::Unreachable => SlotReason::Unreachable,
            Rejection::Unavailable => SlotReason::Unavailable,
        };
        Self { limit, reason }
    }

    /// Returns when to try again. It is always one second, because nobody knows when a request will end.
    pub const fn retry_after(&self) -> Duration {
        Duration::from_secs(1)
    }
}

/// The error returned when a limit on requests in flight does not exist or is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SlotsError {
    /// No deployment has this id.
    #[error("no deployment has the id {0:?}")]
    UnknownDeployment(String),
    /// The deployment with this id has no limit on requests in flight.
    #[error("deployment {0:?} has no limit on requests in flight. Set max_parallel_requests for it")]
    NoLimit(String),
    /// The limit is 0, or above [`MAX_PARALLEL_REQUESTS`].
    #[error("max_parallel_requests is {0}. Use a number from 1 to 1,000,000")]
    OutOfRange(u32),
}

impl SlotsError {
    pub(in crate::limiter) const fn check(limit: u32) -> Result<(), Self> {
        if limit == 0 || limit > MAX_PARALLEL_REQUESTS { Err(Self::OutOfRange(limit)) } else { Ok(()) }
    }
}
