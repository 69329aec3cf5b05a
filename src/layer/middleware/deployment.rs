//! The middleware's settings for one deployment.

use std::sync::Arc;
use std::time::Duration;

use super::price::ModelPrice;
use super::provider::Provider;
use crate::Handle;
use crate::layer::admission::choose::{BURST_WAIT, WAIT};
use crate::layer::admission::deployment::{self, Settings};
use crate::layer::admission::selector::{Bill, Candidate, Request};
use crate::layer::dialect::name_for_rules;
use crate::layer::estimate::meter::{Metering, Reserve};
use crate::layer::price::blocked::Blocked;
use crate::layer::price::quote::Quote;
use crate::layer::price::spend::Spend;
use crate::layer::provider::accounting::Counting;
use crate::layer::provider::profile::Profile;
use crate::layer::tokenizer::Tokenizer;

/// A deployment's limits, and how its requests are counted, priced and queued.
///
/// Create it once, because it learns the typical usage of requests. Clones share that history, and each setter resets
/// it. The inner service finds the deployment that admitted a request in the request's extensions.
#[derive(Clone, Debug)]
pub struct Deployment(pub(super) Arc<Configured>);

#[derive(Debug)]
pub(super) struct Configured {
    pub(super) limits: deployment::Deployment,
    options: Options,
}

#[derive(Clone, Debug, Default)]
struct Options {
    metering: Option<Metering>,
    model: Option<String>,
    provider: Option<Provider>,
    price: Option<ModelPrice>,
    burst_wait: Option<Duration>,
}

impl Deployment {
    /// Returns a deployment with default settings. It follows [`Limiter::reconfigure`](crate::Limiter::reconfigure).
    pub fn new(handle: Handle) -> Self {
        Self::build(handle, Options::default())
    }

    /// Returns the deployment's id in the limiter.
    pub fn id(&self) -> &str {
        self.0.limits.handle.deployment()
    }

    /// Sets the provider's name for the model. It determines the tokenizer, how images count, Bedrock's output weight
    /// and the `model` label of metrics. Requests are not changed.
    #[must_use]
    pub fn model(self, model: impl Into<String>) -> Self {
        self.with(|options| options.model = Some(model.into()))
    }

    /// Sets how requests are metered. Its tokenizer replaces that of [`Deployment::model`], and its `reserve` that of
    /// the limiter's [`Preset`](crate::Preset).
    #[must_use]
    pub fn metering(self, metering: Metering) -> Self {
        self.with(|options| options.metering = Some(metering))
    }

    /// Counts requests as this provider does, and follows a lower limit that its response headers report. Pass the
    /// deployment's quotas through [`Provider::quotas`] too.
    #[must_use]
    pub fn provider(self, provider: Provider) -> Self {
        self.with(|options| options.provider = Some(provider))
    }

    /// Sets the model's price. Without one, a request that has a budget is rejected.
    #[must_use]
    pub fn price(self, price: ModelPrice) -> Self {
        self.with(|options| options.price = Some(price))
    }

    /// Lets a request wait for refunds and for the next window, if it is likely to be admitted in time: for up to
    /// [`Policy::wait`](crate::Policy::wait), and in a burst for up to `wait`.
    ///
    /// The default is 50 s, or `Policy::wait` if you have changed that. All waiting needs a running `Pod` or `Cluster`.
    #[must_use]
    pub fn burst_wait(self, wait: Duration) -> Self {
        self.with(|options| options.burst_wait = Some(wait))
    }

    pub(super) fn model_label(&self) -> &str {
        self.0.options.model.as_deref().unwrap_or(self.id())
    }

    fn with(self, change: impl FnOnce(&mut Options)) -> Self {
        let mut options = self.0.options.clone();
        change(&mut options);
        Self::build(self.0.limits.handle.clone(), options)
    }

    fn build(handle: Handle, options: Options) -> Self {
        let model = options.model.as_deref().unwrap_or_default();
        let profile = options.provider.map_or(Profile::none(), Provider::profile);
        let metering = options.metering.unwrap_or(Metering {
            reserve: Reserve::default_for(handle.preset()),
            tokenizer: Tokenizer::of_model(model),
            ..Metering::default()
        });
        // A `wait` that differs from the default was chosen by the program, so it applies to bursts too.
        let wait = handle.policy().wait;
        let burst_wait = options.burst_wait.unwrap_or(if wait == WAIT { BURST_WAIT } else { wait });

        let output = profile.output_weight([model]).unwrap_or(profile.counting.output);
        let settings = Settings {
            metering: Metering { cached_input: metering.cached_input.or(profile.cached_input), ..metering },
            counting: Counting { output, ..profile.counting },
            model: &name_for_rules(model, profile.serves_openai()),
            burst_wait,
            profile,
            inferred: None,
        };

        let limits = deployment::Deployment::new(handle, settings, None);
        Self(Arc::new(Configured { limits, options }))
    }
}

impl From<Handle> for Deployment {
    fn from(handle: Handle) -> Self {
        Self::new(handle)
    }
}

#[doc(hidden)]
impl Candidate for Deployment {
    fn deployment(&self) -> &deployment::Deployment {
        &self.0.limits
    }

    fn quote(&self, request: &Request<'_>, bill: Bill<'_>) -> Result<Option<Box<Spend>>, Box<Blocked>> {
        let Request { call, prompts, .. } = *request;
        if prompts.are_only_counted() {
            return Ok(None);
        }

        let prices = self.0.options.price.clone().ok_or(Blocked::UnpricedModel);
        let body = (bill.path, &call.body, bill.bulk);
        let quote = prices.and_then(|prices| Quote::new(prices.0, &self.0.limits.meter, (call, prompts), body));
        // Without a budget, a request needs no price.
        let quote = if bill.payers.is_empty() { quote.ok() } else { quote?.for_budgets()? };
        Ok(quote.map(Spend::new))
    }
}
