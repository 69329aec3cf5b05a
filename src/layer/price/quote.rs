//! What one request can cost at one deployment, and what its response did cost.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use memchr::memmem;

use super::blocked::Blocked;
use super::details::Details;
use super::file::base_name;
use super::list::PriceList;
use super::rates::{Part, Price, SearchFee};
use super::reported::{Reported, ToolUse};
use super::tier::Tier;
use super::tools::{IMAGE, IMAGE_TOKENS, OfferedTools, StreamedImages, Tool};
use crate::Usd;
use crate::layer::dialect::prompt_size::{FIRST_DENSITIES, Kind};
use crate::layer::dialect::tools::{self, OtherModels};
use crate::layer::dialect::{Bulk, CacheUse, Call, Other, Report, Usage};
use crate::layer::estimate::demand::Demand;
use crate::layer::estimate::meter::Meter;
use crate::layer::estimate::prompt_bound::Prompts;
use crate::layer::tuning::{FIRST_OUTPUT, LONGEST_OUTPUT};
use crate::poison::IgnorePoison;

/// The endpoints whose cost follows from their tokens, as does that of every native `:OPERATION`. A model's
/// `supported_endpoints` adds newer ones.
const PRICED_BY_TOKENS: [&str; 6] =
    ["/chat/completions", "/completions", "/embeddings", "/responses", "/responses/compact", "/messages"];

/// The endpoints whose output is images. Some models price those by tokens.
const IMAGES: [&str; 2] = ["/images/generations", "/images/edits"];

/// The events at the start of a stream that are read for the model's name. Azure's first event lacks it.
const FIRST_EVENTS: u8 = 2;

/// The most models that are logged as not priced.
const MAX_LOGGED: usize = 100;

/// The price and the size of a request at one deployment.
#[derive(Debug)]
pub struct Quote {
    prices: PriceList,
    /// The options that the request asks for.
    asked: Details,
    /// The other models that it lets the upstream run.
    others: Vec<String>,
    /// The largest `max_tokens` that another model has of its own, or 0.
    others_cap: u64,
    /// Its hosted tools that may run a model.
    tools: Vec<Tool>,
    images: StreamedImages,
    reported: Reported,
    events: u8,
    /// The upper bound of the prompt's tokens.
    pub(in crate::layer) prompt: u64,
    /// That bound without what is guessed.
    known_prompt: u64,
    /// The tokenizer's count of them, or else an estimate from the prompt's size.
    pub(in crate::layer) likely_prompt: u64,
    /// The part of that which is estimated from the bytes of files, and may be far too high.
    pub(super) of_files: u64,
    /// The fewest tokens that a tokenizer would count.
    least_prompt: u64,
    has_server_tools: bool,
    /// Output tokens per choice: `max_tokens`, or else the deployment's `default_max_tokens`.
    pub(super) cap: u64,
    pub(in crate::layer) choices: u64,
    pub(in crate::layer) is_capped: bool,
    /// Whether the deployment has `reserve: bound`.
    pub(in crate::layer) is_strict: bool,
}

impl Quote {
    /// Prices a request to the endpoint `path`. `body` includes the deployment's defaults.
    ///
    /// # Errors
    /// If the prices do not determine its cost.
    pub fn new(
        mut prices: PriceList,
        meter: &Meter,
        (call, prompts): (&Call, &Prompts),
        (path, body, bulk): (&str, &Bytes, &Bulk),
    ) -> Result<Self, Blocked> {
        prices.own = Arc::clone(prices.own.current());
        let makes_images = IMAGES.contains(&path) && prices.own.has(Part::ImageOutput);
        // Providers charge for reranking by the query, so only the operator can say that tokens determine its cost.
        let is_priced_scoring = prices.is_written && Other::is_scoring(path);
        let is_listed = prices.own.endpoints.iter().any(|endpoint| endpoint == path);
        let is_by_tokens = PRICED_BY_TOKENS.contains(&path) || is_listed || is_priced_scoring;
        // A cap of 0 marks an API without output, such as embeddings, which needs no price for it.
        if !prices.own.has(Part::Output) && call.cap != Some(0) {
            return Err(Blocked::UnpricedModel);
        } else if !prices.own.is_free() && !is_by_tokens && !path.starts_with(':') && !makes_images {
            return Err(Blocked::UnpricedEndpoint);
        }

        let mut other_models = OtherModels::default();
        let mut offered = OfferedTools::default();
        tools::search(body, bulk, &mut |found| {
            other_models.add(&found);
            offered.add(&found);
        });

        let others = other_models.names;
        let may_cost = |parts: &[Part]| prices.own.has_any(parts) || !others.is_empty() || prices.is_router();
        let prices_long_cache = may_cost(&[Part::CacheWrite1h, Part::CacheWrite12h]);
        let prices_audio = may_cost(&[Part::AudioInput, Part::VideoInput, Part::AudioOutput]);
        let mut asked = Details::of_request(body, bulk, prices_long_cache, prices_audio);
        asked.image_output = if makes_images { u64::MAX } else { 0 };
        asked.endpoint = Some(Tier::named(path.trim_start_matches('/'))).filter(|tier| prices.own.has_tier(*tier));
        if prompts.has_server_tools {
            for chunk in bulk.chunks(body.clone()).iter() {
                asked.searches.read_request(chunk);
            }
        }

        // The other models may have larger context windows than the deployment's own.
        let context_window = if others.is_empty() { prices.own.context_window } else { None };
        let prompts = &prompts.within([context_window]);
        let demand = Demand::new((call, prompts), [meter]);
        let sizes = meter.sizes(prompts);
        let likely = sizes.likely(prompts.counted_text(meter.model_tokenizer()));
        let without_files = likely.saturating_sub(sizes.expected_of(Kind::Files, &FIRST_DENSITIES));
        let likely_prompt = likely.min(demand.prompt);

        Ok(Self {
            asked,
            others,
            others_cap: other_models.max_tokens,
            tools: offered.tools,
            images: StreamedImages::default(),
            reported: before_response(&prices.own, asked),
            events: 0,
            prompt: demand.prompt,
            known_prompt: demand.known_prompt,
            likely_prompt,
            of_files: likely_prompt.saturating_sub(without_files),
            least_prompt: demand.least_count,
            has_server_tools: prompts.has_server_tools,
            cap: call.cap.unwrap_or(meter.terms().default_max_tokens.min(prices.own.max_output.unwrap_or(u64::MAX))),
            choices: call.choices,
            is_capped: call.cap.is_some(),
            is_strict: demand.is_strict,
            prices,
        })
    }

    /// Returns the quote for a request that budgets apply to, or `None` if it is free.
    ///
    /// # Errors
    /// If another model may run, and no price is known that bounds its cost.
    pub fn for_budgets(self) -> Result<Option<Self>, Blocked> {
        // OpenRouter reports the cost, and most of its models are not listed.
        let reports_cost = self.prices.provider.as_deref() == Some("openrouter");
        let is_priced = |model: &str| {
            reports_cost || self.prices.other(model).is_some() || (model.is_empty() && self.prices.highest().is_some())
        };
        if let Some(model) = self.other_models().find(|model| !is_priced(model)) {
            return Err(Blocked::UnpricedOther(model.to_owned()));
        }

        let has_priced_tool = self.tools.iter().any(|tool| !self.tool_price(&tool.family, &tool.model).is_free());
        let is_free = self.prices.own.is_free() && self.other_models().next().is_none() && !has_priced_tool;
        Ok((!is_free).then_some(self))
    }

    /// Returns the other models that may run. A router's choice has an empty name.
    fn other_models(&self) -> impl Iterator<Item = &str> {
        self.others.iter().map(String::as_str).chain(self.prices.is_router().then_some(""))
    }

    /// Returns whether the request names models whose work a stream does not show.
    pub(in crate::layer) fn has_other_models(&self) -> bool {
        !self.others.is_empty()
    }

    /// Returns the most that the request is known to cost with this many output tokens per choice.
    pub(super) fn upper_bound(&self, cap: u64) -> Usd {
        self.bound_with(self.known_prompt, cap)
    }

    /// Like [`Quote::upper_bound`], with what is guessed: input that the request does not show, and its tools' models.
    pub(super) fn bound_with_guesses(&self, cap: u64) -> Usd {
        let output = cap.max(self.others_cap);
        let of_text = self.tools.iter().filter(|tool| tool.family != IMAGE);
        let of_text = of_text
            .map(|tool| self.tool_price(&tool.family, &tool.model).upper_bound(self.prompt, output, &self.asked));
        sum(of_text.chain([self.bound_with(self.prompt, cap), self.image_allowance()]))
    }

    fn bound_with(&self, prompt: u64, cap: u64) -> Usd {
        // The number of searches has no bound.
        let mut asked = self.asked;
        asked.searches.calls = asked.searches.are_offered.into();
        let own = self.prices.own.upper_bound(prompt, cap.saturating_mul(self.choices), &asked);

        let others_output = cap.max(self.others_cap).saturating_mul(self.choices);
        sum(self.other_models().map(|model| self.bound_at(model, prompt, others_output)).chain([own]))
    }

    /// Returns the most that these tokens can cost at another model.
    fn bound_at(&self, model: &str, prompt: u64, output: u64) -> Usd {
        self.prices.other(model).unwrap_or_else(|| self.prices.unlisted()).upper_bound(prompt, output, &self.asked)
    }

    /// Returns the assumed cost of one image, if the request offers the image tool. The number of images has no bound.
    fn image_allowance(&self) -> Usd {
        let details = Details { image_output: IMAGE_TOKENS, ..Details::default() };
        let offered = self.tools.iter().filter(|tool| tool.family == IMAGE);
        offered
            .map(|tool| self.tool_price(IMAGE, &tool.model).cost(0, IMAGE_TOKENS, &details))
            .max()
            .unwrap_or_default()
    }

    /// Returns the cost of the request if all its models generate this output, and its image tool makes an image.
    pub(in crate::layer) fn cost_at_all_models(&self, prompt: u64, output: u64) -> Usd {
        let own = self.at_reported_model(|price| price.cost(prompt, output, &self.reported.details));
        let others = self.others.iter().map(|model| self.bound_at(model, prompt, output));
        sum(others.chain([own, self.image_allowance()])).max(self.cost(prompt, output))
    }

    /// Returns the cost of the prompt without its files if all of it is cached, and the cost of an ordinary response.
    pub(super) fn estimates(&self) -> [Usd; 2] {
        let own = &self.prices.own;
        let prompt = self.likely_prompt;
        let cached = own.cost(prompt - self.of_files, 0, &Details { cached: prompt, ..self.asked });
        [cached, own.cost(prompt, FIRST_OUTPUT.min(self.cap).saturating_mul(self.choices), &self.asked)]
    }

    /// Returns what a queued request counts as. A deployment's `mean_output` can only lower it.
    pub(in crate::layer) fn while_queued(&self, mean_output: Option<u64>) -> Usd {
        let output = FIRST_OUTPUT.min(self.cap).min(mean_output.unwrap_or(u64::MAX));
        self.prices.own.cost(self.likely_prompt, output.saturating_mul(self.choices), &self.asked)
    }

    /// Returns the least that the request reserves, whatever a tokenizer counts.
    pub fn least_cost(&self) -> Usd {
        self.prices.own.cost(self.least_prompt, 0, &self.asked)
    }

    /// Reads a response or an event. Of a stream, only the first events and those with usage are parsed.
    pub(in crate::layer) fn read(&mut self, json: &[u8], report: Report) {
        self.events = self.events.saturating_add(1);
        let may_name_model = self.events <= FIRST_EVENTS && self.reported.model.is_empty();
        let has_tool_usage = || !self.tools.is_empty() && memmem::find(json, b"\"tool_usage\"").is_some();
        if report == Report::Lie {
            // One implausible report invalidates the earlier ones too.
            self.reported = before_response(&self.prices.own, self.asked);
        } else if report != Report::None || may_name_model || has_tool_usage() {
            self.reported.read(json);
        }

        if self.has_server_tools || (report != Report::None && self.prices.own.search != SearchFee::default()) {
            self.reported.details.searches.read_response(json);
        }
        if !self.tools.is_empty() {
            self.images.read(json);
        }
    }

    /// Returns whether the model may generate tokens that a stream does not show.
    pub(in crate::layer) fn may_reason(&self) -> bool {
        self.prices.may_reason(&self.reported.model)
    }

    /// Returns the prompt tokens that were priced as read from the cache, and as written to it.
    pub(in crate::layer) fn cache_use(&self) -> CacheUse {
        CacheUse { read: self.reported.details.cached, written: self.reported.details.written }
    }

    /// Returns the cost of the reported usage.
    pub(in crate::layer) fn cost_of(&self, usage: Usage) -> Usd {
        let Reported { details, cost, .. } = &self.reported;
        if let Some(cost) = cost
            && (!self.prices.is_written || self.has_other_answered())
        {
            return *cost;
        }

        sum(self.costs_beside_usage().chain([self.at_reported_model(|price| price.cost_of(usage, details))]))
    }

    /// Returns the cost of tokens that were not reported.
    pub(in crate::layer) fn cost(&self, prompt: u64, output: u64) -> Usd {
        let own = self.at_reported_model(|price| price.cost(prompt, output, &self.reported.details));

        // A stream shows its images before their usage, which a client that leaves would otherwise never pay.
        let are_images_reported = self.reported.tool_uses.iter().any(|used| used.family == IMAGE);
        let images = if are_images_reported { 0 } else { self.images.count() };
        let of_images = Usd::from_micros(self.image_allowance().micros().saturating_mul(images));

        sum(self.costs_beside_usage().chain([own, of_images]))
    }

    /// Returns the costs of the reported steps and tools that the response's usage leaves out.
    fn costs_beside_usage(&self) -> impl Iterator<Item = Usd> {
        let steps = self.reported.steps.iter().map(|step| {
            let price = step.model.as_ref().map_or(&*self.prices.own, |model| self.price_of(model));
            price.cost_of(step.usage, &step.details)
        });
        steps.chain(self.reported.tool_uses.iter().map(|used| self.cost_of_tool(used)))
    }

    /// Returns the cost of a tool's tokens. Its model is named by its usage, by the response, or else by the request.
    fn cost_of_tool(&self, used: &ToolUse) -> Usd {
        let at_model = |model: &str| {
            if self.prices.other(model).is_none() && !self.prices.own.is_free() {
                warn_of_missing_price(if model.is_empty() { &used.family } else { model });
            }
            self.tool_price(&used.family, model).cost_of(used.usage, &used.details)
        };
        if !used.model.is_empty() {
            return at_model(&used.model);
        }

        // The usage of several tools of one family is reported as a sum, so the most expensive one applies.
        let at_named = |tools: &[Tool]| {
            let named = tools.iter().filter(|tool| tool.family == used.family && !tool.model.is_empty());
            named.map(|tool| at_model(&tool.model)).max()
        };
        at_named(&self.reported.tools).or_else(|| at_named(&self.tools)).unwrap_or_else(|| at_model(""))
    }

    /// Returns the price of a tool's model. At a free deployment, only a listed model has one.
    fn tool_price(&self, family: &str, model: &str) -> &Price {
        let prices = &self.prices;
        let if_free = || prices.own.is_free().then_some(&*prices.own);
        let for_images = || if family == IMAGE { prices.unlisted_for_images() } else { None };
        prices.other(model).or_else(if_free).or_else(for_images).unwrap_or_else(|| prices.unlisted())
    }

    /// Returns whether a router's choice, a fallback or a model that the request names has answered.
    fn has_other_answered(&self) -> bool {
        let Reported { model, has_fallen_back, cost, .. } = &self.reported;
        // A provider that reports costs may use its own name for the model.
        let is_named = |other: &String| cost.is_some() || (!model.is_empty() && base_name(other) == base_name(model));
        self.prices.is_router() || *has_fallen_back || (!self.prices.is_own(model) && self.others.iter().any(is_named))
    }

    /// Applies `cost` to the price of the model that has answered. A router's own price is added as its fee.
    fn at_reported_model(&self, cost: impl Fn(&Price) -> Usd) -> Usd {
        let prices = &self.prices;
        let model = &self.reported.model;
        if self.has_other_answered() {
            let router_fee = prices.is_router().then(|| cost(&prices.own));
            return sum(router_fee.into_iter().chain([cost(self.price_of(model))]));
        }
        if prices.is_written || prices.is_pinned {
            return cost(&prices.own);
        }

        match prices.listed(model).filter(|listed| !listed.is_free()) {
            // The deployment's entry may be that of a region, which the response does not name.
            Some(listed) if prices.is_own(model) => cost(listed).max(cost(&prices.own)),
            listed => cost(listed.unwrap_or(&prices.own)),
        }
    }

    /// Returns the price of another model that has run, and warns once if it is not listed.
    fn price_of(&self, model: &str) -> &Price {
        self.prices.other(model).unwrap_or_else(|| {
            warn_of_missing_price(model);
            self.prices.unlisted()
        })
    }

    /// Returns `max_tokens` or its default, across all choices.
    pub(in crate::layer) fn max_output(&self) -> u64 {
        self.cap.saturating_mul(self.choices)
    }

    /// Returns the most tokens per choice that can be generated, if that is known.
    pub(super) fn known_cap(&self) -> Option<u64> {
        if self.is_capped { Some(self.cap) } else { self.prices.own.max_output }
    }

    /// Returns the most tokens that can be generated across all choices.
    pub(in crate::layer) fn longest_output(&self) -> u64 {
        self.known_cap().unwrap_or(LONGEST_OUTPUT).saturating_mul(self.choices)
    }
}

/// The part of a quote that pricing a response needs, as a `background-*.json` file stores it.
#[cfg(feature = "server")]
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub(in crate::layer) struct StoredQuote {
    model: String,
    other_models: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    tools: Vec<Tool>,
    tier: Option<Tier>,
    search_context_size: u8,
    has_only_search: bool,
    prompt: u64,
    max_output: u64,
    is_strict: bool,
}

#[cfg(feature = "server")]
impl StoredQuote {
    pub(in crate::layer) fn of(quote: &Quote) -> Self {
        Self {
            model: quote.prices.model.clone(),
            other_models: quote.others.clone(),
            tools: quote.tools.clone(),
            tier: quote.reported.details.tier,
            search_context_size: quote.asked.searches.context_size,
            has_only_search: quote.asked.searches.is_only_tool(),
            prompt: quote.likely_prompt,
            max_output: quote.longest_output(),
            is_strict: quote.is_strict,
        }
    }

    /// Returns `None` if the model no longer has a price.
    pub(in crate::layer) fn restore(self, prices_of: impl FnOnce(&str) -> Option<PriceList>) -> Option<Quote> {
        let mut prices = prices_of(&self.model)?;
        prices.own = Arc::clone(prices.own.current());
        let mut asked = Details { tier: self.tier, ..Details::default() };
        asked.searches.context_size = self.search_context_size % super::searches::CONTEXT_SIZES.len() as u8;
        asked.searches.are_offered = self.has_only_search;

        Some(Quote {
            prices,
            asked,
            others: self.other_models,
            others_cap: 0,
            tools: self.tools,
            images: StreamedImages::default(),
            reported: Reported { details: asked, ..Reported::default() },
            events: 0,
            prompt: self.prompt,
            known_prompt: self.prompt,
            likely_prompt: self.prompt,
            of_files: 0,
            least_prompt: 0,
            has_server_tools: true,
            cap: self.max_output,
            choices: 1,
            is_capped: true,
            is_strict: self.is_strict,
        })
    }
}

/// Returns what is assumed until a response reports otherwise: the options that the request asks for.
fn before_response(own: &Price, mut details: Details) -> Reported {
    // An upstream may ignore a tier, so an arbitrary name must not lower a request's price.
    details.tier.take_if(|tier| !tier.is_known_discount() && own.is_discounted(*tier));
    Reported { details, ..Reported::default() }
}

/// Logs once for each model that it is charged at the highest price.
fn warn_of_missing_price(model: &str) {
    static LOGGED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut logged = LOGGED.lock().ignore_poison();
    if logged.len() < MAX_LOGGED && logged.insert(model.to_owned()) {
        tracing::warn!(
            event = "model_not_priced",
            model,
            "a response used a model without a price, and is charged at the provider's highest known price. Add the \
             model to the prices file"
        );
    }
}

fn sum(amounts: impl Iterator<Item = Usd>) -> Usd {
    Usd::from_micros(amounts.map(Usd::micros).fold(0, u64::saturating_add))
}
