//! Prices in the format of LiteLLM's `model_prices_and_context_window.json`, and the lookup of a model in them.
//!
//! Invariant: an entry that cannot be understood has no price. It is never free.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use super::rates::{Part, Price, Rate, SearchFee};
use super::searches::CONTEXT_SIZES;
use super::tier::Tier;
use crate::layer::provider::model_ids::{DATES, profile_model, without_ending};

/// The start of the field names of each part. A name may continue with a threshold and a tier.
const FIELDS: [(&str, Part); 12] = [
    ("input_cost_per_token", Part::Input),
    ("cache_read_input_token_cost", Part::CachedInput),
    ("cache_creation_input_token_cost", Part::CacheWrite),
    ("cache_creation_input_token_cost_above_1hr", Part::CacheWrite1h),
    ("cache_creation_input_token_cost_above_12hr", Part::CacheWrite12h),
    ("input_cost_per_audio_token", Part::AudioInput),
    ("input_cost_per_image_token", Part::ImageInput),
    ("input_cost_per_video_token", Part::VideoInput),
    ("output_cost_per_token", Part::Output),
    ("output_cost_per_reasoning_token", Part::Reasoning),
    ("output_cost_per_audio_token", Part::AudioOutput),
    ("output_cost_per_image_token", Part::ImageOutput),
];

/// The values of `mode` whose usage is priced by tokens.
const TOKEN_MODES: [&str; 5] = ["chat", "completion", "responses", "embedding", "moderation"];

/// The most entries of one model's `scheduled_pricing`.
const MAX_CHANGES: usize = 100;

/// Words at the end of a price field that name no tier, but a condition that is not applied.
const NO_TIERS: [&str; 3] = ["above", "batches", "cache"];

/// Parses the name of a price field: its part, the prompt length above which it applies, and its tier.
pub fn price_field(name: &str) -> Option<(Part, u64, Tier)> {
    let matching = FIELDS.iter().filter_map(|(start, part)| Some((*part, name.strip_prefix(start)?)));
    let (part, rest) = matching.min_by_key(|(_, rest)| rest.len())?;

    let (above, rest) = match rest.strip_prefix("_above_").and_then(|rest| rest.split_once("_tokens")) {
        Some((above, rest)) => (above.replace('k', "000").parse().ok()?, rest),
        None => (0, rest),
    };
    if rest.is_empty() {
        return Some((part, above, Tier::STANDARD));
    }

    let suffix = rest.strip_prefix('_').filter(|suffix| !suffix.split('_').any(|word| NO_TIERS.contains(&word)))?;
    Some((part, above, Tier::of(suffix).filter(|tier| *tier != Tier::STANDARD)?))
}

/// What a prices file says about a model.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Listing {
    /// It is priced by tokens.
    Tokens(Arc<Price>),
    /// It is priced in another way, such as by images or seconds.
    Other,
}

/// The contents of a prices file.
#[derive(Default, PartialEq, Eq)]
pub struct Prices {
    /// The provider and the listing of each model, by its name in lower case.
    models: BTreeMap<String, (String, Listing)>,
    /// The target of each entry with `alias_of`, by its name in lower case.
    aliases: BTreeMap<String, String>,
    /// Each provider's highest price.
    highest: BTreeMap<String, Arc<Price>>,
    /// Each provider's price with the highest rate for an image's tokens.
    highest_for_images: BTreeMap<String, Arc<Price>>,
}

impl Prices {
    /// Parses a prices file. Unknown fields and entries without a valid price are skipped.
    ///
    /// # Errors
    /// If the text is not a JSON object, or has no price at all.
    pub fn parse(text: &str) -> Result<Self, String> {
        let entries: BTreeMap<String, &RawValue> = serde_json::from_str(text).map_err(|error| {
            let line = error.line();
            let column = error.column();
            format!("is not a JSON object (line {line}, column {column}). Use the format of LiteLLM's price file")
        })?;

        let Self { mut models, mut aliases, mut highest, mut highest_for_images } = Self::default();
        // In LiteLLM's file, `sample_spec` describes the format and is no model.
        for (name, entry) in entries.into_iter().filter(|(name, _)| name != "sample_spec") {
            let Ok(entry) = serde_json::from_str::<Map<String, Value>>(entry.get()) else { continue };
            if let Some(target) = entry.get("alias_of").and_then(Value::as_str) {
                aliases.insert(name.to_lowercase(), target.to_owned());
            }

            let Some(listing) = scheduled_listing(&entry) else { continue };
            let provider = entry.get("litellm_provider").and_then(Value::as_str).unwrap_or_default();
            if let Listing::Tokens(price) = &listing
                && !price.is_output_free()
                && highest.get(provider).is_none_or(|known| known.rank() < price.rank())
            {
                highest.insert(provider.to_owned(), Arc::clone(price));
            }
            if let Listing::Tokens(price) = &listing
                && price.image_rate() > highest_for_images.get(provider).and_then(|known| known.image_rate())
            {
                highest_for_images.insert(provider.to_owned(), Arc::clone(price));
            }

            let other_names = entry.get("aliases").and_then(Value::as_array).into_iter().flatten();
            for alias in other_names.filter_map(Value::as_str) {
                models.entry(alias.to_lowercase()).or_insert_with(|| (provider.to_owned(), listing.clone()));
            }
            models.insert(name.to_lowercase(), (provider.to_owned(), listing));
        }

        if models.is_empty() {
            return Err("has no prices. Give each model an input_cost_per_token and an output_cost_per_token".into());
        }
        Ok(Self { models, aliases, highest, highest_for_images })
    }

    /// Looks up a model with and without its provider's prefix, and then without its date or version.
    pub fn find(&self, provider: Option<&str>, model: &str) -> Option<&Listing> {
        self.entry(provider, model).map(|(_, listing)| listing)
    }

    /// Returns the provider of the model that has exactly this name.
    #[cfg(feature = "server")]
    pub(crate) fn provider_of(&self, model: &str) -> Option<&str> {
        self.models.get(&model.to_lowercase()).map(|(provider, _)| provider.as_str())
    }

    /// Looks up Bedrock's price for a model in one region.
    #[cfg(feature = "server")]
    pub(crate) fn find_in_region(&self, region: &str, model: &str) -> Option<&Listing> {
        let routes = ["bedrock/", "converse/", "invoke/"];
        let model = routes.iter().fold(model, |name, route| name.trim_start_matches(route));
        self.models.get(&format!("bedrock/{region}/{model}").to_lowercase()).map(|(_, listing)| listing)
    }

    /// Returns the provider's name for a model that the file lists as `alias_of` another.
    pub fn resolve(&self, provider: Option<&str>, model: &str) -> Option<&str> {
        let model = model.to_lowercase();
        let prefix = provider.map(|provider| format!("{provider}/")).unwrap_or_default();
        let bare = model.strip_prefix(&prefix).unwrap_or(&model);

        let is_served = |target: &&String| {
            let listed = self.models.get(&target.to_lowercase());
            provider.zip(listed).is_none_or(|(provider, (listed, _))| serves(provider, listed))
        };
        let target =
            self.aliases.get(&format!("{prefix}{bare}")).or_else(|| self.aliases.get(bare).filter(is_served))?;
        Some(target.strip_prefix(&prefix).unwrap_or(target))
    }

    /// Returns the highest price of a provider. If that is unknown, it is the provider that lists `model`, or any.
    pub(super) fn highest(&self, provider: Option<&str>, model: &str) -> Option<&Price> {
        self.highest_in(&self.highest, provider, model, Price::rank)
    }

    /// As [`Self::highest`], for the tokens of images.
    pub(super) fn highest_for_images(&self, provider: Option<&str>, model: &str) -> Option<&Price> {
        self.highest_in(&self.highest_for_images, provider, model, |price| price.image_rate().unwrap_or_default())
    }

    fn highest_in<'a>(
        &self,
        by_provider: &'a BTreeMap<String, Arc<Price>>,
        provider: Option<&str>,
        model: &str,
        rank: fn(&Price) -> Rate,
    ) -> Option<&'a Price> {
        let provider = provider.or_else(|| Some(&self.entry(None, model)?.0)).unwrap_or_default();
        let of = |is_same: fn(&str, &str) -> bool| {
            let prices = by_provider.iter().filter(|(listed, _)| is_same(provider, listed));
            prices.map(|(_, price)| &**price.current()).max_by_key(|price| rank(price))
        };
        of(is_variant).or_else(|| of(serves))
    }

    /// Returns the provider and the listing of a model, by the lookup of [`Self::find`].
    fn entry(&self, provider: Option<&str>, model: &str) -> Option<&(String, Listing)> {
        let model = self.resolve(provider, model).unwrap_or(model).to_lowercase();
        let bare = provider.and_then(|provider| model.strip_prefix(provider)?.strip_prefix('/')).unwrap_or(&model);
        let bare = bare.strip_prefix("responses/").unwrap_or(bare);
        let in_arn = [":inference-profile/", ":foundation-model/"].iter().find_map(|kind| bare.split_once(kind));
        let bare = in_arn.map_or(bare, |(_, name)| name);

        let get = |name: &str| {
            let prefixed = provider.and_then(|provider| self.models.get(&format!("{provider}/{name}")));
            let is_same = |listed: &str| provider.is_none_or(|provider| serves(provider, listed));
            let plain = || self.models.get(name).filter(|(listed, _)| name.starts_with(listed) || is_same(listed));
            prefixed.or_else(plain)
        };
        let any_version = |name| get(name).or_else(|| get(without_version(provider.unwrap_or_default(), name)?));

        any_version(bare).or_else(|| match provider? {
            // Vertex AI needs the publisher before the name, and the file omits it.
            "vertex_ai" => any_version(bare.split_once('/')?.1),
            // Azure AI also serves the models of Azure OpenAI.
            "azure_ai" => self.entry(Some("azure"), bare),
            _ => None,
        })
    }
}

impl fmt::Debug for Prices {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Prices({} models)", self.models.len())
    }
}

/// Returns whether the price that is listed for one provider applies to a deployment of `provider`.
fn serves(provider: &str, listed: &str) -> bool {
    is_variant(provider, listed)
        || (provider.starts_with("azure") && listed == "openai")
        || ["litellm_proxy", "github"].contains(&provider)
}

fn is_variant(provider: &str, listed: &str) -> bool {
    listed.contains(provider) || provider.contains(listed)
}

/// Returns a model's name without its provider, region and date.
pub(super) fn base_name(model: &str) -> &str {
    let name = model.rsplit('/').next().unwrap_or(model);
    without_version("", name).unwrap_or(name)
}

/// Returns the name of the model that this one is a snapshot, a fine-tuned version or a regional profile of.
fn without_version<'a>(provider: &str, model: &'a str) -> Option<&'a str> {
    if model.starts_with("ft:") {
        // The name is `ft:MODEL:ORGANIZATION:SUFFIX:ID`, and its price is that of `ft:MODEL`.
        return model.rsplitn(4, ':').nth(3);
    }
    if let Some(rest) = profile_model(model) {
        return Some(rest);
    }
    let has_versions = provider.starts_with("vertex_ai") || provider == "gemini";
    without_ending(model, DATES.into_iter().chain(has_versions.then_some("-000")))
}

/// Reads a number, which may be quoted.
fn number(value: &Value) -> Option<f64> {
    value.as_f64().or_else(|| value.as_str()?.trim().parse().ok())
}

/// Returns the entries of `scheduled_pricing` in order of time.
fn schedule(changes: &Value) -> Option<Vec<(Timestamp, &Map<String, Value>)>> {
    let time =
        |text: &str| text.parse().ok().or_else(|| TimeZone::UTC.to_timestamp(text.parse::<DateTime>().ok()?).ok());

    let entries = changes.as_array().filter(|all| all.len() <= MAX_CHANGES)?;
    let mut changes = Vec::new();
    for change in entries {
        changes.push((time(change["effective_at"].as_str()?)?, change.as_object()?));
    }

    changes.sort_by_key(|(from, _)| *from);
    Some(changes)
}

/// Reads an entry with its `scheduled_pricing`, whose fields replace the entry's from their `effective_at` on.
fn scheduled_listing(entry: &Map<String, Value>) -> Option<Listing> {
    let Some(changes) = entry.get("scheduled_pricing").filter(|changes| !changes.is_null()) else {
        return listing(entry);
    };
    let Some(changes) = schedule(changes) else {
        // An invalid schedule is ignored and reported. A free model then has no price, because it may not stay free.
        let Listing::Tokens(mut price) = listing(entry)? else { return Some(Listing::Other) };
        Arc::make_mut(&mut price)
            .unapplied
            .push("scheduled_pricing, whose entries each need an ISO 8601 effective_at".into());
        return (!price.is_free()).then_some(Listing::Tokens(price));
    };

    let mut fields = entry.clone();
    let mut earlier = Vec::new();
    for (from, change) in changes {
        if from > Timestamp::now() {
            earlier.push((listing(&fields)?, from));
        }
        fields.extend(change.clone());
    }

    // Each price links to its successor, so the chain is built from the last one.
    Some(earlier.into_iter().rfold(listing(&fields)?, |next, (before, until)| match (before, next) {
        (Listing::Tokens(mut price), Listing::Tokens(next)) => {
            Arc::make_mut(&mut price).next = Some((until, next));
            Listing::Tokens(price)
        }
        _ => Listing::Other,
    }))
}

/// Returns whether a field that is not the rate of a [`Part`] changes the bill, but no cost that is computed here.
fn is_unapplied(name: &str, value: &Value) -> bool {
    ["cost", "pric", "multiplier", "discount"].iter().any(|word| name.contains(word))
        && !["tiered_pricing", "scheduled_pricing", "search_context_cost_per_query"].contains(&name)
        && number(value) != Some(0.0)
}

/// Reads an entry without its schedule. Returns `None` if a rate is invalid, or a required one is missing.
fn listing(entry: &Map<String, Value>) -> Option<Listing> {
    let mode = entry.get("mode").and_then(Value::as_str);
    let rate = |name: &str| Rate::per_token(number(entry.get(name)?)?);
    let of_images = if mode == Some("image_generation") {
        rate("input_cost_per_token").and(rate("output_cost_per_image_token"))
    } else {
        None
    };
    if mode.is_some_and(|mode| !TOKEN_MODES.contains(&mode)) && of_images.is_none() {
        return Some(Listing::Other);
    }

    let mut price = token_rates(entry)?;
    if !price.has(Part::Output)
        && let Some(rate) = of_images
    {
        price.set(Part::Output, 0, Tier::STANDARD, rate);
    }

    // Some entries have token prices of zero beside the prices that really apply.
    let charges = |(name, value): (&String, &Value)| name.contains("cost_per_") && number(value) > Some(0.0);
    if price.is_free() && entry.iter().any(charges) {
        return Some(Listing::Other);
    }

    let surcharge = |name: &str| {
        let factor = number(entry.get("provider_specific_entry")?.get(name)?)?;
        (factor >= 1.0).then(|| (factor * 1_000.0).round() as u64)
    };
    price.fast = surcharge("fast");
    price.us_only = surcharge("us");
    price.search = search_fee(entry);

    let size = |name| entry.get(name).and_then(number).map(|tokens| tokens as u64);
    price.max_output = size("max_output_tokens").filter(|tokens| *tokens > 0);
    price.context_window = size("max_input_tokens").filter(|tokens| *tokens > 0);
    price.reasons = entry.get("supports_reasoning").and_then(Value::as_bool);

    // An image model lists endpoints that are priced by other units too.
    if of_images.is_none() {
        let endpoints = entry.get("supported_endpoints").and_then(Value::as_array).into_iter().flatten();
        price.endpoints = endpoints.filter_map(|path| Some(path.as_str()?.strip_prefix("/v1")?.to_owned())).collect();
    }

    let has_output = price.has(Part::Output) || matches!(mode, Some("embedding" | "moderation"));
    (price.has(Part::Input) && has_output).then(|| Listing::Tokens(Arc::new(price)))
}

/// Reads an entry's rates, and the names of its unapplied fields. Returns `None` if a rate is invalid.
fn token_rates(entry: &Map<String, Value>) -> Option<Price> {
    let mut price = Price::default();
    let ranges = entry.get("tiered_pricing").and_then(Value::as_array).into_iter().flatten();
    let ranges = ranges.filter_map(|range| Some((range.as_object()?, number(&range["range"][0])? as u64)));
    for (fields, start) in [(entry, 0)].into_iter().chain(ranges) {
        for (name, value) in fields.iter().filter(|(_, value)| !value.is_null()) {
            // A suffix names a tier only if its field has a number.
            let field = price_field(name).filter(|(.., tier)| *tier == Tier::STANDARD || number(value).is_some());
            if let Some((part, above, tier)) = field {
                price.set(part, above.max(start), tier, Rate::per_token(number(value)?)?);
            } else if is_unapplied(name, value) {
                price.unapplied.push(name.escape_debug().to_string());
            }
        }
    }

    let factors = entry.get("provider_specific_entry").and_then(Value::as_object).into_iter().flatten();
    let factors = factors.filter(|(name, value)| value.is_number() && !["fast", "us"].contains(&name.as_str()));
    price.unapplied.extend(factors.map(|(name, _)| format!("provider_specific_entry.{}", name.escape_debug())));
    price.unapplied.sort_unstable();
    price.unapplied.dedup();
    Some(price)
}

/// Reads an entry's fees for a search. A context size without a fee gets the highest one.
fn search_fee(entry: &Map<String, Value>) -> SearchFee {
    let fees = CONTEXT_SIZES.map(|size| {
        let by_size = entry.get("search_context_cost_per_query")?;
        Rate::per_token(number(&by_size[format!("search_context_size_{size}")])?)
    });
    let highest = fees.into_iter().max().flatten();

    SearchFee {
        rates: fees.map(|fee| fee.or(highest).unwrap_or_default()),
        is_per_query: entry.get("web_search_billing_unit").is_some_and(|unit| unit == "per_query"),
    }
}
