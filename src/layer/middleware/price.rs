//! The public form of a model's prices.

use std::sync::Arc;

use crate::layer::price::file::{Listing, Prices};
use crate::layer::price::list::PriceList;
use crate::layer::price::rates::{Part, Price, Rate};
use crate::layer::price::tier::Tier;

/// What a model's tokens cost.
#[derive(Clone, Debug)]
pub struct ModelPrice(pub(super) PriceList);

/// A price that is invalid or missing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PriceError(String);

impl ModelPrice {
    /// Returns the price from dollars per million tokens. Cached input costs as much as other input.
    ///
    /// # Errors
    /// If an amount is negative, or more than a dollar per token.
    pub fn per_million(input: f64, output: f64) -> Result<Self, PriceError> {
        let mut price = Price::default();
        for (part, dollars) in [(Part::Input, input), (Part::Output, output)] {
            let invalid =
                || PriceError(format!("{dollars} is not a price. Give dollars per million tokens, such as 2.5"));
            price.set(part, 0, Tier::STANDARD, Rate::per_million(dollars).ok_or_else(invalid)?);
        }
        Ok(Self(PriceList::only(price)))
    }

    /// Looks a model up in JSON with the format of LiteLLM's price file. That includes the prices of cached tokens,
    /// service tiers, long prompts, and other models that a response names.
    ///
    /// # Errors
    /// If the text is not in that format, or has no token prices for the model.
    pub fn from_litellm(json: &str, model: &str) -> Result<Self, PriceError> {
        let prices = Prices::parse(json.trim_start_matches('\u{feff}'));
        let file = Arc::new(prices.map_err(|problem| PriceError(format!("the price file {problem}")))?);

        let provider = model.split_once('/').map(|(provider, _)| provider.to_owned());
        match file.find(None, model).cloned() {
            Some(Listing::Tokens(own)) => {
                Ok(Self(PriceList { own, model: model.into(), is_written: false, is_pinned: false, file, provider }))
            }
            _ => Err(PriceError(format!("the price file has no token prices for the model {model:?}"))),
        }
    }
}
