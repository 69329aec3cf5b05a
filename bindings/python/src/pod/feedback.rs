//! The reaction of wrapped clients to a provider's responses: a lowered limit, and a pause.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::{Response, StatusCode};
use quotum::layer::parts::{Profile, retry_after};
use quotum::ledger::UsageSnapshot;

use super::context::ReservationContext;

/// How long a request waits for pauses if the limiter has no `wait`. The SDKs obey a `retry-after` of up to this.
pub(super) const PAUSE_WAIT: Duration = Duration::from_secs(60);

/// The start of a provider's response.
#[derive(Debug)]
pub(crate) struct Head {
    pub(crate) status: u16,
    pub(crate) headers: BTreeMap<String, String>,
    /// The body of a 429.
    pub(crate) refusal: Option<String>,
}

/// What was known when a request to a provider was admitted.
#[derive(Debug)]
pub(crate) struct Feedback {
    pub(super) asked: ReservationContext,
    pub(super) snapshot: Option<UsageSnapshot>,
}

impl Feedback {
    /// Returns `None` for a deployment without a provider.
    pub(super) fn new(asked: ReservationContext) -> Option<Self> {
        let profile = asked.deployment.profile;
        (profile != Profile::none()).then(|| Self { snapshot: profile.mark(&asked.handle), asked })
    }

    /// Learns the provider's limits from a response, and pauses the deployment if necessary. A delay that the response
    /// requests takes precedence over one that is inferred from its rate limit headers.
    pub(crate) fn adapt(&self, head: &Head) {
        let ReservationContext { deployment, handle, prompts, .. } = &self.asked;
        let mut response = Response::new(());
        *response.status_mut() = StatusCode::from_u16(head.status).unwrap_or(StatusCode::BAD_GATEWAY);
        if !prompts.shows_limits(response.status().is_success()) {
            return;
        }

        let headers = head.headers.iter().filter_map(|(name, value)| Some((name.parse().ok()?, value.parse().ok()?)));
        *response.headers_mut() = headers.collect();
        let refusal = head.refusal.as_deref();
        retry_after::copy_from_body(&mut response, refusal.unwrap_or_default());

        let guessed =
            deployment.profile.learn(handle, self.snapshot, response.headers(), refusal, self.asked.estimate());
        let requested = retry_after::of(&response).map(|delay| handle.now().plus(delay));
        if let Some(until) = requested.or(guessed) {
            handle.pause(until);
        }
    }
}
