//! Runtime state of one deployment: its limit, its meter and its upstream.

use std::borrow::Cow;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::http::{Response, StatusCode};

use super::accounts::AccountHealth;
use super::first_outputs::FirstOutputs;
use crate::config::Deployment;
use crate::config::model::pattern::Wildcard;
use crate::layer::admission::deployment;
use crate::layer::parts::model_ids::normalized;
use crate::layer::parts::{BudgetPayer, LimitFormat, Prompts, Shortage};
use crate::layer::{Call, Metering};
use crate::ledger::UsageSnapshot;
use crate::server::auth::sender::Sender;
use crate::server::upstream::Upstream;
use crate::server::upstream::rejection::RejectionCause;
use crate::{Claim, Handle};

/// One deployment, ready to serve.
#[derive(Debug)]
pub(in crate::server) struct Backend {
    pub(in crate::server) configured: Arc<Deployment>,
    pub(in crate::server) limits: deployment::Deployment,
    /// The accounts of the deployment's budgets.
    pub(in crate::server) budgets: Vec<BudgetPayer>,
    pub(in crate::server) upstream: Arc<Upstream>,
    /// The pauses and cooldowns that concern only some of its requests.
    pub(in crate::server) accounts: Arc<AccountHealth>,
    pub(in crate::server) first_outputs: Arc<FirstOutputs>,
    supports_stream_options: AtomicBool,
}

impl Backend {
    /// Creates a backend, carrying over the learned state of its `previous` version after a reload.
    pub(in crate::server) fn new(
        configured: Arc<Deployment>,
        handle: Handle,
        budgets: Vec<BudgetPayer>,
        upstream: Upstream,
        previous: Option<&Self>,
    ) -> Self {
        let Deployment { reserve, unreported, default_max_tokens, cached_input, tokenizer, .. } = *configured;
        let settings = deployment::Settings {
            metering: Metering { reserve, unreported, default_max_tokens, cached_input, tokenizer },
            counting: configured.counting,
            model: &configured.name_for_rules(),
            burst_wait: configured.burst_wait,
            profile: configured.provider,
            inferred: configured.inferred,
        };

        let learned = previous.map(|previous| &previous.limits);
        let mut limits =
            deployment::Deployment::with_cache_refunds(handle, settings, learned, configured.refunds_cached_input);
        limits.has_default_wait = configured.has_default_wait;

        let supports_stream_options = AtomicBool::new(configured.stream_options);
        // With passthrough, the pauses belong to the callers' own credentials, which a reload does not change.
        let accounts = match previous {
            Some(previous) if configured.access.is_passthrough => Arc::clone(&previous.accounts),
            _ => Arc::default(),
        };
        // The times to the first output describe one model at one upstream, so any other starts without them.
        let has_same_model = |previous: &&Self| {
            previous.configured.upstream == configured.upstream
                && previous.configured.upstream_model == configured.upstream_model
        };
        let first_outputs = previous.filter(has_same_model).map(|previous| Arc::clone(&previous.first_outputs));

        Self {
            first_outputs: first_outputs.unwrap_or_default(),
            configured,
            limits,
            budgets,
            upstream: Arc::new(upstream),
            accounts,
            supports_stream_options,
        }
    }

    /// Returns the upstream's name for the model if it differs from the one in the request. `routed` is the model name
    /// that selected this deployment.
    pub(in crate::server) fn model_for(&self, call: &Call, routed: &str) -> Option<Cow<'_, str>> {
        let Deployment { model, upstream_model, access, dollars, .. } = &*self.configured;
        if let Some(wildcard) = &access.wildcard {
            // `resolve` replaces one of LiteLLM's own names, such as `claude-opus-latest`, with the provider's.
            return wildcard.upstream_model(routed).map(|name| dollars.resolve(&name).map_or(name.into(), Cow::from));
        }
        let own = upstream_model.as_deref().or_else(|| (*model != call.model).then_some(model));
        own.map(Cow::from)
    }

    /// Returns the deployment's wildcard, if it stands for several models, each with its own limits at the provider.
    fn wildcard_of_models(&self) -> Option<&Wildcard> {
        self.configured.access.wildcard.as_ref().filter(|wildcard| wildcard.has_several_models())
    }

    /// Returns the key of one model's or one tier's pauses in an account, unless all its requests share their limits.
    pub(in crate::server) fn model_account(&self, account: u64, routed: &str, prompts: &Prompts) -> Option<u64> {
        let model =
            self.wildcard_of_models().map(|wildcard| wildcard.upstream_model(routed).map(|name| normalized(&name)));
        // Only with passthrough do the requests of one deployment use different accounts.
        let account = self.configured.access.is_passthrough.then_some(account);
        (model.is_some() || prompts.has_own_tier)
            .then(|| BuildHasherDefault::<DefaultHasher>::default().hash_one((account, model, prompts.has_own_tier)))
    }

    /// Returns the context window of the request's model, if the prices file has it.
    pub(in crate::server) fn context_window(&self, call: &Call, routed: &str) -> Option<u64> {
        self.configured.dollars.price(|| self.model_for(call, routed).unwrap_or(routed.into()).into())?.context_window
    }

    /// Takes a snapshot of the fleet's usage before a request, if the provider profile compares it with the remaining
    /// quota that the response reports.
    pub(in crate::server) fn usage_snapshot(&self) -> Option<UsageSnapshot> {
        self.limits.profile.mark(&self.limits.handle)
    }

    /// Returns whether a response body with this status should be read, to find the cause of an error or the remaining
    /// quota.
    pub(in crate::server) fn should_read_body(&self, status: StatusCode) -> bool {
        let reports_limits = matches!(self.limits.profile.limit_format, LimitFormat::RateLimits { .. });
        // Behind a wildcard, only the body shows whether a 429 concerns one model or the account's credit.
        let reads_429 = reports_limits || self.wildcard_of_models().is_some();
        RejectionCause::may_have_cause(status) || reads_429 && status == StatusCode::TOO_MANY_REQUESTS
    }

    /// Updates the learned provider limit from a response. `text` is the body of an error response.
    pub(in crate::server) fn learn<B>(
        &self,
        sender: Sender,
        mark: Option<UsageSnapshot>,
        response: &Response<B>,
        text: &str,
        claim: Claim,
    ) -> Option<Shortage> {
        let refusal = (response.status() == StatusCode::TOO_MANY_REQUESTS).then_some(text);
        // The response describes one of many accounts or models, so it must not lower the limit that they share.
        let is_shared = self.configured.access.is_passthrough || self.wildcard_of_models().is_some();
        let (mark, refusal) = if is_shared { (None, None) } else { (mark, refusal) };

        // With several callers, one caller's 429s without limit details need confirmation by another.
        let caller = (!sender.is_only_caller).then_some(sender.id);
        self.limits.profile.learn_from(caller, &self.limits.handle, mark, (response.headers(), refusal), claim)
    }

    /// Returns how much longer the pause for all callers lasts.
    pub(in crate::server) fn pause(&self) -> Option<Duration> {
        let handle = &self.limits.handle;
        handle.paused_until().map(|until| until.since(handle.now()))
    }

    pub(in crate::server) fn supports_stream_options(&self) -> bool {
        self.supports_stream_options.load(Ordering::Relaxed)
    }

    /// Records that the upstream rejects `stream_options`, so that the proxy stops adding it.
    pub(in crate::server) fn disable_stream_options(&self) {
        if self.supports_stream_options.swap(false, Ordering::Relaxed) {
            let deployment = &self.configured.id;
            tracing::warn!(
                %deployment,
                "the upstream rejects stream_options; streams without usage are charged by the `unreported` setting"
            );
        }
    }
}
