//! Observer hooks for metrics on how requests are charged. They receive only counts and names that are safe to display.

use std::fmt;
use std::sync::Arc;

use crate::{Claim, Quota};

/// Receives reports on estimate accuracy and on per-caller usage.
pub trait Observer: Send + Sync + fmt::Debug {
    /// Records the tokens reserved for a request, and the tokens it used.
    fn estimated(&self, reserved: u64, used: u64);

    /// Records a response with unknown usage. `why` is `lie` (implausible), `silent` (missing) or `encoded`
    /// (compressed).
    fn unreported(&self, why: &'static str);

    /// Records the operation of such a response, if its deployment has a limit.
    #[doc(hidden)]
    fn unmetered(&self, _deployment: &str, _path: &str) {}

    /// Records that a request has to wait or is rejected only because its caller's other requests reserve their bounds.
    #[doc(hidden)]
    fn held_by_bounds(&self, _each: &str, _who: &str) {}

    /// Records a request that an observed quota of its caller would have rejected after a wait for refunds.
    #[doc(hidden)]
    fn would_wait_in_vain(&self, _each: &str, _who: &str, _quota: Quota) {}

    /// Records the amount charged to a caller that has its own limits. `each` is the kind of caller, such as `key`.
    fn used_by(&self, _each: &str, _who: &str, _used: Claim) {}

    /// Records that a per-caller limit rejected a caller's request.
    fn refused_to(&self, _each: &str, _who: &str) {}

    /// Records that some limit rejected a request of this caller. It may be the limit of another caller or a deployment.
    fn refused_by_any(&self, _each: &str, _who: &str) {}

    /// Records that a caller has spent 80% of a budget. Each pod reports this once per window.
    fn nearly_spent(&self, _each: &str, _who: &str) {}
}

/// Ignores everything.
impl Observer for () {
    fn estimated(&self, _: u64, _: u64) {}

    fn unreported(&self, _: &'static str) {}
}

/// Reports to a pod's metrics and to the host's own observer.
#[derive(Debug)]
pub(super) struct Both<O>(pub(super) Arc<dyn Observer>, pub(super) O);

impl<O: Observer> Observer for Both<O> {
    fn estimated(&self, reserved: u64, used: u64) {
        self.0.estimated(reserved, used);
        self.1.estimated(reserved, used);
    }

    fn unreported(&self, why: &'static str) {
        self.0.unreported(why);
        self.1.unreported(why);
    }

    fn unmetered(&self, deployment: &str, path: &str) {
        self.0.unmetered(deployment, path);
    }

    fn would_wait_in_vain(&self, each: &str, who: &str, quota: Quota) {
        self.0.would_wait_in_vain(each, who, quota);
    }

    fn used_by(&self, each: &str, who: &str, used: Claim) {
        self.0.used_by(each, who, used);
        self.1.used_by(each, who, used);
    }

    fn refused_to(&self, each: &str, who: &str) {
        self.0.refused_to(each, who);
        self.1.refused_to(each, who);
    }

    fn refused_by_any(&self, each: &str, who: &str) {
        self.0.refused_by_any(each, who);
        self.1.refused_by_any(each, who);
    }

    fn nearly_spent(&self, each: &str, who: &str) {
        self.0.nearly_spent(each, who);
        self.1.nearly_spent(each, who);
    }
}
