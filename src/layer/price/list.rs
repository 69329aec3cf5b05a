//! The prices at one deployment: those of its own model, and those of other models that may do a request's work.
//!
//! Invariant: a model that is not listed costs as much as its provider's most expensive one.

use std::sync::Arc;

use super::file::{Listing, Prices, base_name};
use super::rates::Price;

/// Parts of the names of models that only choose another model.
const ROUTERS: [&str; 3] = ["model-router", "model_router", "openrouter/auto"];

/// Parts of the names of models that cannot reason. The prices file omits `supports_reasoning` for many that can.
const WITHOUT_REASONING: [&str; 12] = [
    "gpt-3",
    "gpt-4",
    "claude-3-5",
    "claude-3-haiku",
    "claude-3-opus",
    "gemini-1.5",
    "gemini-2.0-flash",
    "amazon.nova-micro",
    "amazon.nova-lite",
    "amazon.nova-pro",
    "meta.llama",
    "mistral-large",
];

/// Returns whether a model's name is that of a family without reasoning.
pub(in crate::layer) fn cannot_reason(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    WITHOUT_REASONING.iter().any(|part| name.contains(part)) && !name.contains("think")
}

/// The prices that can apply to a request at one deployment.
#[derive(Clone, Debug)]
pub struct PriceList {
    /// The price of the deployment's model. A router's price is its fee.
    pub own: Arc<Price>,
    /// The name of that model.
    pub model: String,
    /// Whether the price is written on the deployment, and so applies whatever a response calls the model.
    pub is_written: bool,
    /// Whether `base_model` or a region selected the price, which then also applies whatever the response says.
    pub is_pinned: bool,
    /// The prices file, which may be empty.
    pub file: Arc<Prices>,
    /// LiteLLM's name for the deployment's provider.
    pub provider: Option<String>,
}

impl PriceList {
    /// Returns the list of a deployment that has its own price and no prices file.
    pub fn only(own: Price) -> Self {
        Self {
            own: Arc::new(own),
            model: String::new(),
            is_written: true,
            is_pinned: false,
            file: Arc::default(),
            provider: None,
        }
    }

    /// Returns whether the chosen model is billed on top. A price for output, or a written zero, covers everything.
    pub(super) fn is_router(&self) -> bool {
        let is_fee = self.own.is_output_free() && !(self.is_written && self.own.is_free());
        is_fee && ROUTERS.iter().any(|router| self.model.to_ascii_lowercase().contains(router))
    }

    /// Returns whether a response that names the model `reported` may have reasoning. An unknown model may reason.
    pub(super) fn may_reason(&self, reported: &str) -> bool {
        let reasons = |name: &str, price: Option<&Price>| {
            price.and_then(|price| price.reasons).or(cannot_reason(name).then_some(false))
        };
        let own = if self.is_router() { None } else { reasons(&self.model, Some(&self.own)) };
        // The result is false only if one of the two models is known not to reason, and neither is known to.
        own.max(reasons(reported, self.listed(reported))).unwrap_or(true)
    }

    /// Returns whether this is the deployment's model, or another version of it.
    pub(super) fn is_own(&self, model: &str) -> bool {
        !model.is_empty() && base_name(model).eq_ignore_ascii_case(base_name(&self.model))
    }

    pub(super) fn listed(&self, model: &str) -> Option<&Price> {
        match self.file.find(self.provider.as_deref(), model)? {
            Listing::Tokens(price) => Some(price.current()),
            Listing::Other => None,
        }
    }

    /// Returns the price of a model that works beside the deployment's own, or that a router chose.
    pub(super) fn other(&self, model: &str) -> Option<&Price> {
        if self.is_own(model) { (!self.is_router()).then_some(&*self.own) } else { self.listed(model) }
    }

    /// Returns the highest price that the file lists for the provider.
    pub(super) fn highest(&self) -> Option<&Price> {
        self.file.highest(self.provider.as_deref(), &self.model)
    }

    /// Returns the price that is charged for an image model that is not listed, if the file has any such price.
    pub(super) fn unlisted_for_images(&self) -> Option<&Price> {
        self.file.highest_for_images(self.provider.as_deref(), &self.model)
    }

    /// Returns the price that is charged for a model that is not listed.
    pub(super) fn unlisted(&self) -> &Price {
        self.highest().filter(|price| price.rank() > self.own.rank()).unwrap_or(&self.own)
    }
}
