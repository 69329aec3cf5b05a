//! What is wrong with a template, and why a caller is refused.

use std::sync::Arc;

use super::registry::MAX_LIMITS;
use crate::quota::{Denied, Quota, WindowKind};

/// A refusal: nothing was charged. It names the template and its quota, and never the caller.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the limit of each {template}: {denied}")]
pub struct CallerDenied {
    /// The template.
    pub template: Arc<str>,
    /// Which of its quotas refused, why, and when to try again.
    pub denied: Denied,
}

/// A template that cannot be.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CallersError {
    /// It has none or too many.
    #[error("each {0} needs one to {MAX_LIMITS} quotas")]
    Quotas(String),
    /// Callers are counted in windows or slices of a second to a day.
    #[error("a limit of each {template} cannot be {quota}: {} must last a second to a day", counted_in(*.quota))]
    Window {
        /// The template.
        template: String,
        /// Its quota.
        quota: Quota,
    },
    /// Two quotas count the same unit in the same windows.
    #[error("each {template} has two quotas like {quota}; keep the smaller one")]
    Repeated {
        /// The template.
        template: String,
        /// One of them.
        quota: Quota,
    },
}

const fn counted_in(quota: Quota) -> &'static str {
    match quota.kind() {
        WindowKind::Fixed | WindowKind::Day { .. } => "its window",
        WindowKind::Sliding { .. } => "each of its parts",
        WindowKind::Bucket { .. } => "the refill of half its burst",
    }
}
