//! Rejection of a request by a per-caller limit.

use crate::CallerDenied;

/// A rejection by a per-caller limit.
#[derive(Debug)]
#[non_exhaustive]
pub struct Rejected {
    /// The limit that rejected the request, and when to retry.
    pub denied: CallerDenied,
    /// Text to append to the error message when the numbers alone would be misleading.
    pub explanation: Option<&'static str>,
}

impl From<CallerDenied> for Rejected {
    fn from(denied: CallerDenied) -> Self {
        Self { denied, explanation: None }
    }
}
