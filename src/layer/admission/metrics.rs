//! The interface through which admission reports to a pod's metrics.

use std::time::Duration;

use crate::Quota;
use crate::layer::observer::Observer;
use crate::layer::price::blocked::Owner;
use crate::layer::response::settlement::Settlement;

/// Receives the events of admission. The default methods ignore them.
pub trait Metrics: Observer {
    /// Records the latency of a decision that did not have to wait.
    fn decided(&self, _took: Duration) {}

    /// Records how long a request was queued before it was admitted or rejected.
    fn waited(&self, _wait: Duration) {}

    /// Counts a request that was rejected for a reason other than a limit, such as a paused upstream.
    fn refused(&self, _deployment: &str, _why: &'static str) {}

    /// Counts a request that a limit in `observe` mode would have rejected. `None` is a limit on requests in flight.
    fn would_refuse(&self, _owner: &Owner, _quota: Option<Quota>) {}

    /// Counts a request that an observed budget would have rejected.
    fn budget_would_refuse(&self, _owner: &Owner, _quota: Quota) {}

    /// Counts a request that could not be sent in time for the window in which it had reserved.
    fn late(&self) {}

    /// Records that the middleware has parsed a request.
    fn request_began(&self) {}

    /// Records the end of such a request.
    fn request_ended(&self, _request: &EndedRequest<'_>) {}
}

impl Metrics for () {}

/// A request whose passage through the middleware has ended.
#[derive(Debug)]
#[non_exhaustive]
pub struct EndedRequest<'a> {
    /// The model name of `deployment`, never one that the client chose.
    pub model: &'a str,
    /// The deployment that admitted the request, or else its first choice.
    pub deployment: &'a str,
    pub team: Option<&'a str>,
    /// `None` if the request was dropped before its response.
    pub status: Option<u16>,
    /// `None` if the request was not admitted.
    pub settlement: Option<Settlement>,
    /// Whether the inner service reported that it did not send the request.
    pub is_unsent: bool,
    /// The times from its arrival to its first generated text, and to its end.
    pub first_token: Option<Duration>,
    pub duration: Duration,
}
