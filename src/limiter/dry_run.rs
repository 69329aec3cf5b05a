//! The requests that a dry run lets through although a limit would have rejected them (docs/dry-run.md).
//!
//! Deployments and slots have a mode in which they only observe. Per-caller quotas have none, so their rejections are
//! overridden.
//!
//! Invariant: such a request takes no quota from an observed rate limit, also when it is settled.

use std::borrow::Cow;
use std::sync::Arc;

use super::permit::{Charge, Permit};
use super::shared::Handle;
use crate::quota::{Claim, Quota, Timestamp};

impl Handle {
    /// Returns a permit without counters, so that it charges nothing. `exceeded` is the quota that would have rejected
    /// the request, or `None` if one of its caller's limits would have.
    #[cold]
    pub(crate) fn waived_permit(&self, claim: Claim, at: Timestamp, exceeded: Option<Quota>) -> Permit<'static> {
        let mut deployment = self.deployment.charging(Arc::default());
        deployment.exceeded = exceeded;

        let handle = Cow::Owned(Self { deployment: Arc::new(deployment) });
        Permit { handle, claim, at, waited_ms: 0, state: Charge::Reserved, is_counted: false }
    }
}

impl Permit<'_> {
    /// Returns the observed quota that would have rejected the request.
    #[doc(hidden)]
    pub fn exceeded(&self) -> Option<Quota> {
        self.handle.deployment.exceeded
    }

    #[cfg(feature = "tower")]
    pub(crate) fn is_observed(&self) -> bool {
        self.handle.policy().mode == crate::Mode::Observe
    }
}
