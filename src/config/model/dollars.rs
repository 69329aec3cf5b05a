//! A deployment's budgets and prices.
//!
//! Invariant: a model without a price is never treated as free.

use std::path::Path;
use std::sync::Arc;

use super::secret_files::{self, FileError};
use crate::Budget;
use crate::layer::parts::{Listing, Part, Price, PriceList, Prices};

/// Dollar limits that all deployments with the same id share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SharedBudget {
    pub(crate) id: String,
    pub(crate) limits: Vec<Budget>,
}

/// The budgets and the prices of one deployment.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Dollars {
    /// Its own budget, and in a LiteLLM file also those of its provider and of the whole proxy.
    pub(crate) budgets: Vec<SharedBudget>,
    /// The prices written on the deployment.
    pub(in crate::config) own: Option<Arc<Price>>,
    /// Whether the prices file completes `own`, as in LiteLLM.
    pub(in crate::config) inherits: bool,
    /// The names to look up in the prices file before the upstream's name for the model.
    pub(in crate::config) names: Vec<String>,
    /// Whether the first of them is a `base_model` that the prices file lists.
    pub(in crate::config) has_base_model: bool,
    /// The AWS region of a Bedrock deployment.
    pub(in crate::config) region: Option<String>,
    pub(in crate::config) pricing: Pricing,
    pub(in crate::config) file: Arc<Prices>,
    /// LiteLLM's name for the deployment's provider.
    pub(in crate::config) provider: Option<String>,
}

/// The result of looking up a deployment's price.
#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::config) enum Pricing {
    /// There is none. No dollar limit may apply to the deployment.
    #[default]
    Missing,
    Found(Listing),
    /// The deployment has a wildcard or was created from one, so each request's model is looked up.
    PerRequest,
}

impl Dollars {
    /// Looks up the price for the model that the upstream knows as `model`.
    pub(in crate::config) fn look_up(&self, model: &str) -> Option<Listing> {
        let mut names = self.names.iter().map(String::as_str).chain([model]);
        let listed = names.find_map(|name| {
            let regional = self.region.as_ref().and_then(|region| self.file.find_in_region(region, name));
            match (regional, self.file.find(self.provider.as_deref(), name)) {
                (Some(Listing::Tokens(regional)), Some(Listing::Tokens(usual))) => {
                    Some(Listing::Tokens(Arc::new(regional.over(usual))))
                }
                (regional, usual) => regional.or(usual).cloned(),
            }
        });

        let own = match (&self.own, &listed) {
            (None, _) => return listed,
            (Some(own), Some(Listing::Tokens(listed))) if self.inherits => Arc::new(own.over(listed)),
            (Some(own), Some(Listing::Tokens(listed))) => Arc::new((**own).clone().with_limits_of(listed)),
            (Some(own), _) => Arc::clone(own),
        };

        let is_complete = own.has(Part::Input) && (own.has(Part::Output) || is_for_embeddings(model));
        if is_complete { Some(Listing::Tokens(own)) } else { listed }
    }

    /// Returns the price of a request's model. `model` returns the upstream's name for it.
    pub(crate) fn price(&self, model: impl Fn() -> String) -> Option<Arc<Price>> {
        let listing = match &self.pricing {
            Pricing::Missing => None,
            Pricing::Found(listing) => Some(listing.clone()),
            Pricing::PerRequest => self.look_up(&model()),
        };
        if let Listing::Tokens(price) = listing? { Some(price) } else { None }
    }

    /// Returns that price together with those of the other models that may do the request's work.
    pub(crate) fn prices(&self, model: impl Fn() -> String) -> Option<PriceList> {
        let own = self.price(&model)?;
        let file = Arc::clone(&self.file);
        let provider = self.provider.clone();

        let is_written = self.own.as_ref().is_some_and(|own| !own.is_empty());
        let model = self.names.first().cloned().unwrap_or_else(model);
        let is_regional =
            || self.region.as_ref().is_some_and(|region| self.file.find_in_region(region, &model).is_some());
        let is_pinned = self.has_base_model || is_regional();
        Some(PriceList { own, model, is_written, is_pinned, file, provider })
    }

    /// Returns the provider's name for one of LiteLLM's own, such as `claude-opus-latest`, in a LiteLLM file.
    pub(crate) fn resolve(&self, model: &str) -> Option<&str> {
        if self.inherits { self.file.resolve(self.provider.as_deref(), model) } else { None }
    }

    /// Returns whether a dollar limit on this deployment is a configuration error.
    pub(crate) fn lacks_price(&self) -> bool {
        matches!(self.pricing, Pricing::Missing)
    }

    /// Describes each budget for `check-config`. The id is omitted if it is the deployment's own.
    pub(in crate::config) fn describe_budgets<'a>(&'a self, deployment: &'a str) -> impl Iterator<Item = String> + 'a {
        self.budgets.iter().flat_map(move |SharedBudget { id, limits }| {
            let name = if id == deployment { String::new() } else { format!(" (budget {id})") };
            limits.iter().map(move |limit| format!("{limit}{name}"))
        })
    }

    /// Describes the price for `check-config`, if there is one.
    pub(in crate::config) fn describe_price(&self) -> String {
        match &self.pricing {
            Pricing::Found(Listing::Tokens(price)) => format!(", costs {price}"),
            _ => String::new(),
        }
    }
}

/// Reads a prices file.
pub(in crate::config) fn read_prices(path: &Path) -> Result<Prices, FileError> {
    let text = secret_files::text(path, secret_files::read(path)?)?;
    Prices::parse(&text).map_err(|why| FileError::unusable(path, why))
}

/// Returns whether a model's name marks it as an embedding model, which needs no output price.
pub(in crate::config) fn is_for_embeddings(model: &str) -> bool {
    model.to_ascii_lowercase().contains("embed")
}
