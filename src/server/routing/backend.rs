//! One deployment as requests see it: its limit, its meter and its upstream.
//!
//! Must not know in which order deployments are asked.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::http::{Response, StatusCode};

use crate::config::Deployment;
use crate::layer::parts::{Says, Shortage};
use crate::layer::{Call, Metering};
use crate::ledger::Mark;
use crate::pod::deployment;
use crate::server::auth::sender::Sender;
use crate::server::upstream::Upstream;
use crate::server::upstream::rejection::Why;
use crate::{Claim, Handle};

/// One deployment, ready to serve.
#[derive(Debug)]
pub(in crate::server) struct Served {
    pub(in crate::server) configured: Arc<Deployment>,
    pub(in crate::server) limits: deployment::Deployment,
    pub(in crate::server) upstream: Upstream,
    takes_stream_options: AtomicBool,
}

impl Served {
    /// Returns a deployment that keeps what its `previous` version has learned.
    pub(in crate::server) fn new(
        configured: Arc<Deployment>,
        handle: Handle,
        upstream: Upstream,
        previous: Option<&Self>,
    ) -> Self {
        let Deployment { reserve, unreported, default_max_tokens, cached_input, tokenizer, .. } = *configured;
        let settings = deployment::Settings {
            quotas: configured.quotas.clone(),
            classes: configured.classes.weights.iter().map(|(class, _)| class.as_str()).collect(),
            metering: Metering { reserve, unreported, default_max_tokens, cached_input, tokenizer },
            counting: configured.counting,
            model: configured.upstream_model.as_deref().unwrap_or(&configured.model),
            burst_wait: configured.burst_wait,
            profile: configured.provider,
        };
        let limits = deployment::Deployment::new(handle, settings, previous.map(|previous| &previous.limits));
        let takes_stream_options = AtomicBool::new(configured.stream_options);
        Self { configured, limits, upstream, takes_stream_options }
    }

    /// Returns the upstream's name for the model, if the caller wrote another one. `routed` is the name that led here.
    pub(in crate::server) fn model_for(&self, call: &Call, routed: &str) -> Option<Cow<'_, str>> {
        let Deployment { model, upstream_model, access, .. } = &*self.configured;
        if let Some(wildcard) = &access.wildcard {
            return wildcard.upstream_model(routed).map(Cow::from);
        }
        let own = upstream_model.as_deref().or_else(|| (*model != call.model).then_some(model));
        own.map(Cow::from)
    }

    /// Notes what the fleet has used, if the answer to the next request is to be asked what the upstream has left.
    pub(in crate::server) fn mark(&self) -> Option<Mark> {
        self.limits.profile.mark(&self.limits.handle)
    }

    /// Returns whether the text of an answer may say why it is a refusal, or what is left.
    pub(in crate::server) fn reads(&self, status: StatusCode) -> bool {
        let tells_limits = matches!(self.limits.profile.says, Says::RateLimits { .. });
        Why::may_be_told(status) || tells_limits && status == StatusCode::TOO_MANY_REQUESTS
    }

    /// Learns from a response what the upstream lets through now. `text` is that of a rejection.
    pub(in crate::server) fn learn<B>(
        &self,
        sender: Sender,
        mark: Option<Mark>,
        (response, text): (&Response<B>, &str),
        asked: Claim,
    ) -> Option<Shortage> {
        let refusal = (response.status() == StatusCode::TOO_MANY_REQUESTS).then_some(text);
        let caller = (!sender.is_only_caller).then_some(sender.id);
        self.limits.profile.learn_from(caller, &self.limits.handle, mark, (response.headers(), refusal), asked)
    }

    /// Returns how much longer the pause for all callers lasts.
    pub(in crate::server) fn pause(&self) -> Option<Duration> {
        let handle = &self.limits.handle;
        handle.paused_until().map(|until| until.since(handle.now()))
    }

    pub(in crate::server) fn takes_stream_options(&self) -> bool {
        self.takes_stream_options.load(Ordering::Relaxed)
    }

    /// Remembers that the upstream refuses `stream_options`.
    pub(in crate::server) fn takes_no_stream_options(&self) {
        if self.takes_stream_options.swap(false, Ordering::Relaxed) {
            let deployment = &self.configured.id;
            tracing::warn!(%deployment, "the upstream refuses stream_options; streams without usage are charged as `unreported` says");
        }
    }
}
