//! Rejections and configuration errors of per-caller limits.

use std::sync::Arc;

use super::registry::MAX_LIMITS;
use crate::quota::{Denied, Quota};

/// A rejection by a per-caller limit. Nothing was charged. It identifies the limit and the quota, but never the caller.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("rejected by the limit of each {template}: {denied}")]
#[non_exhaustive]
pub struct CallerDenied {
    /// The name of the per-caller limit.
    pub template: Arc<str>,
    /// The quota that rejected the request, the reason, and when to retry.
    pub denied: Denied,
}

/// The error for an invalid per-caller limit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CallersError {
    /// The limit has no quotas, or too many.
    #[error("the limit for each {0} needs 1 to {MAX_LIMITS} quotas")]
    Quotas(String),
    /// A quota's window or slice is shorter than a second or longer than 366 days.
    #[error(
        "the limit for each {template} cannot use the quota of {}: {} must last a second to 366 days",
        quota.readable(), quota.kind().counted_in()
    )]
    Window {
        /// The name of the per-caller limit.
        template: String,
        /// The invalid quota.
        quota: Quota,
    },
    /// Two quotas count the same unit in the same windows.
    #[error(
        "the limit for each {template} has two quotas with the same unit and window ({}). Keep only the smaller one",
        quota.readable()
    )]
    Repeated {
        /// The name of the per-caller limit.
        template: String,
        /// One of the two quotas.
        quota: Quota,
    },
}
