//! The rejection of a request by one of its caller's limits.

use crate::CallerDenied;

/// A rejection by a caller's limit.
#[derive(Debug)]
#[non_exhaustive]
pub struct Rejected {
    /// The limit, and when to try again.
    pub denied: CallerDenied,
    /// Sentences to append to the message, where the figures alone would mislead.
    pub explanation: Option<&'static str>,
}

impl From<CallerDenied> for Rejected {
    fn from(denied: CallerDenied) -> Self {
        Self { denied, explanation: None }
    }
}
