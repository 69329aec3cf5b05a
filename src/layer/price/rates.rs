//! The prices of one model, and the cost of a request.
//!
//! Invariant: costs are computed in integers, and rounded up to a millionth of a dollar once per request.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use jiff::Timestamp;

use super::details::Details;
use super::searches::CONTEXT_SIZES;
use super::tier::Tier;
use crate::Usd;
use crate::layer::dialect::Usage;

/// Units of a [`Rate`] in one dollar.
const PER_DOLLAR: u64 = 1_000_000_000_000_000;

/// Units of a [`Rate`] in a millionth of a dollar.
const PER_MICRO: u64 = PER_DOLLAR / 1_000_000;

/// A surcharge factor of 1, in thousandths.
const NO_SURCHARGE: u64 = 1_000;

/// The price of one token, in units of 10^-15 dollars.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rate(u64);

impl Rate {
    /// Returns `None` unless the price lies between zero and a dollar per token.
    pub fn per_token(dollars: f64) -> Option<Self> {
        let units = (dollars * PER_DOLLAR as f64).round() as u64;
        (0.0..=1.0).contains(&dollars).then_some(Self(units.max(u64::from(dollars > 0.0))))
    }

    /// As [`Rate::per_token`], for a price per million tokens.
    pub fn per_million(dollars: f64) -> Option<Self> {
        Self::per_token(dollars / 1e6)
    }
}

/// Shows the price of a million tokens.
impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fraction = format!("{:09}", self.0 % PER_MICRO);
        write!(f, "${}.{:0<2}", self.0 / PER_MICRO, fraction.trim_end_matches('0'))
    }
}

/// A kind of token that can have its own price.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the names describe the tokens")]
pub enum Part {
    Input,
    CachedInput,
    /// Written to the cache for the default time, which is five minutes at Anthropic.
    CacheWrite,
    CacheWrite1h,
    CacheWrite12h,
    AudioInput,
    ImageInput,
    Output,
    Reasoning,
    AudioOutput,
    ImageOutput,
    VideoInput,
}

impl Part {
    /// Returns the part whose price applies if this one has none.
    const fn fallback(self) -> Option<Self> {
        match self {
            Self::Input | Self::Output => None,
            Self::CacheWrite1h | Self::CacheWrite12h => Some(Self::CacheWrite),
            Self::CachedInput | Self::CacheWrite | Self::AudioInput | Self::ImageInput | Self::VideoInput => {
                Some(Self::Input)
            }
            Self::Reasoning | Self::AudioOutput | Self::ImageOutput => Some(Self::Output),
        }
    }

    const fn is_output(self) -> bool {
        matches!(self, Self::Output | Self::Reasoning | Self::AudioOutput | Self::ImageOutput)
    }

    const fn is_cache(self) -> bool {
        matches!(self, Self::CachedInput | Self::CacheWrite | Self::CacheWrite1h | Self::CacheWrite12h)
    }
}

/// A model's fee for a search.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SearchFee {
    /// For each of [`CONTEXT_SIZES`].
    pub(super) rates: [Rate; CONTEXT_SIZES.len()],
    /// Whether Google bills each query. Otherwise it bills one fee for a prompt with any number of them.
    pub(super) is_per_query: bool,
}

/// The prices of one model.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Price {
    /// The rates by part, by the prompt length above which they apply, and by tier.
    rates: BTreeMap<(Part, u64, Tier), Rate>,
    /// Factors on the whole cost in thousandths: for Anthropic's fast mode, and for inference in the US only.
    pub(super) fast: Option<u64>,
    pub(super) us_only: Option<u64>,
    /// The most tokens that the model generates for one choice.
    pub(super) max_output: Option<u64>,
    /// The most tokens of one input.
    pub(crate) context_window: Option<u64>,
    /// `None` if the prices file does not say.
    pub(super) reasons: Option<bool>,
    /// The paths of its `supported_endpoints`, without `/v1`.
    pub(super) endpoints: Vec<String>,
    pub(super) search: SearchFee,
    /// The prices that replace these, and from when.
    pub(super) next: Option<(Timestamp, Arc<Self>)>,
    /// The price fields of the model's entry that no cost includes.
    pub(super) unapplied: Vec<String>,
}

impl Price {
    /// Returns the prices that apply now.
    pub(super) fn current(self: &Arc<Self>) -> &Arc<Self> {
        if self.next.is_some() { self.at(Timestamp::now()) } else { self }
    }

    pub(super) fn at(self: &Arc<Self>, time: Timestamp) -> &Arc<Self> {
        self.next.as_ref().filter(|(from, _)| *from <= time).map_or(self, |(_, next)| next.at(time))
    }

    /// Sets the rate of a part, in one tier and for prompts of more than `above` tokens.
    pub fn set(&mut self, part: Part, above: u64, tier: Tier, rate: Rate) {
        self.rates.insert((part, above, tier), rate);
    }

    /// Returns whether the part has a rate that applies to every request.
    pub fn has(&self, part: Part) -> bool {
        self.rates.contains_key(&(part, 0, Tier::STANDARD))
    }

    /// Returns whether one of these parts has a rate of its own, in any tier and for any length.
    pub(super) fn has_any(&self, parts: &[Part]) -> bool {
        self.rates.keys().any(|(part, ..)| parts.contains(part))
    }

    /// Returns whether a tier has a rate of its own.
    pub(super) fn has_tier(&self, tier: Tier) -> bool {
        self.rates.keys().any(|(.., of)| *of == tier)
    }

    /// Returns whether a tier has a rate below the standard one.
    pub(super) fn is_discounted(&self, tier: Tier) -> bool {
        let is_lower = |part, above: u64, rate| rate < self.rate(part, Tier::STANDARD, above.saturating_add(1));
        self.rates.iter().any(|((part, above, of), rate)| *of == tier && is_lower(*part, *above, *rate))
    }

    /// Returns the standard rate of an image's tokens, if they have one.
    pub(super) fn image_rate(&self) -> Option<Rate> {
        self.rates.get(&(Part::ImageOutput, 0, Tier::STANDARD)).copied()
    }

    /// Returns whether no rate is set.
    pub fn is_empty(&self) -> bool {
        self.rates.is_empty()
    }

    /// Returns whether every rate is zero.
    pub fn is_free(&self) -> bool {
        self.rates.values().all(|rate| rate.0 == 0)
    }

    pub(super) fn is_output_free(&self) -> bool {
        self.rate(Part::Output, Tier::STANDARD, 0).0 == 0
    }

    /// Returns a value by which prices are ordered: the sum of the standard rates of input and output.
    pub fn rank(&self) -> Rate {
        Rate([Part::Input, Part::Output].map(|part| self.rate(part, Tier::STANDARD, 0).0).iter().sum())
    }

    /// Takes what the model can do from its entry in the prices file, but no price.
    #[must_use]
    pub fn with_limits_of(self, listed: &Self) -> Self {
        let Self { max_output, context_window, reasons, .. } = *listed;
        Self { max_output, context_window, reasons, endpoints: listed.endpoints.clone(), ..self }
    }

    /// Completes the prices of a LiteLLM deployment from the model's entry in the prices file. If the deployment sets
    /// both input and output, it inherits only the cache prices, and none if it is free.
    #[must_use]
    pub fn over(&self, listed: &Self) -> Self {
        let is_complete = self.has(Part::Input) && self.has(Part::Output);
        let inherits = |part: Part| !self.has(part) && (!is_complete || part.is_cache() && !self.is_free());
        let inherited = listed.rates.iter().filter(|((part, ..), _)| inherits(*part));

        let search = if is_complete && self.is_free() { SearchFee::default() } else { listed.search };
        let rates = inherited.chain(&self.rates).map(|(key, rate)| (*key, *rate)).collect();

        // The combined price changes whenever one of the two does.
        let first_change = self.next.iter().chain(&listed.next).map(|(from, _)| *from).min();
        let next = first_change.map(|change| (change, Arc::new(self.after(change).over(listed.after(change)))));

        let unapplied =
            BTreeSet::from_iter(self.unapplied.iter().chain(&listed.unapplied)).into_iter().cloned().collect();
        Self { search, rates, next, unapplied, endpoints: listed.endpoints.clone(), ..*listed }
    }

    /// Returns the prices that replace these at exactly this time, or else these.
    fn after(&self, change: Timestamp) -> &Self {
        match &self.next {
            Some((from, next)) if *from == change => next,
            _ => self,
        }
    }

    /// Returns the rate of the highest threshold that the prompt exceeds, and at that threshold the tier's own.
    fn rate(&self, part: Part, tier: Tier, prompt: u64) -> Rate {
        let has_own = |part| self.rates.contains_key(&(part, 0, tier));
        // A tier's output price also covers reasoning, unless the tier has a price for that.
        if part == Part::Reasoning && tier != Tier::STANDARD && has_own(Part::Output) && !has_own(part) {
            return self.rate(Part::Output, tier, prompt);
        }

        // The range ends before `prompt`, because a threshold must be exceeded. Threshold 0 applies to an empty prompt.
        let applying = self.rates.range((part, 0, Tier::STANDARD)..(part, prompt.max(1), Tier::STANDARD));
        match applying.rev().find(|((.., of), _)| [tier, Tier::STANDARD].contains(of)) {
            Some((_, rate)) => *rate,
            None => part.fallback().map_or_else(Rate::default, |part| self.rate(part, tier, prompt)),
        }
    }

    /// Returns the cost of the usage that a response reports.
    pub fn cost_of(&self, usage: Usage, details: &Details) -> Usd {
        self.cost(usage.prompt, usage.completion, &Details { cached: details.cached.max(usage.cached), ..*details })
    }

    /// Returns the cost of a request. `prompt` and `output` include all kinds of tokens that `details` lists.
    pub fn cost(&self, prompt: u64, output: u64, details: &Details) -> Usd {
        // Google does not bill what its search retrieves, but reports one count for all tools.
        let prompt = prompt.saturating_sub(if details.searches.is_only_tool() { details.tool_input } else { 0 });
        let tier = details.endpoint.or(details.tier).unwrap_or_default();

        // Each part takes its tokens out of the total, so the last one gets what the others leave.
        let sum = |total: u64, parts: &[(Part, u64)]| {
            let mut left = total;
            let mut units = 0;
            for (part, tokens) in parts {
                let tokens = left.min(*tokens);
                left -= tokens;
                units += u128::from(tokens) * u128::from(self.rate(*part, tier, prompt).0);
            }
            units
        };

        let written = details.written.saturating_sub(details.written_1h).saturating_sub(details.written_12h);
        let inputs = [
            (Part::CachedInput, details.cached),
            (Part::CacheWrite12h, details.written_12h),
            (Part::CacheWrite1h, details.written_1h),
            (Part::CacheWrite, written),
            (Part::AudioInput, details.audio_input),
            (Part::ImageInput, details.image_input),
            (Part::VideoInput, details.video_input),
            (Part::Input, prompt),
        ];
        let outputs = [
            (Part::AudioOutput, details.audio_output),
            (Part::ImageOutput, details.image_output),
            (Part::Reasoning, details.reasoning),
            (Part::Output, output),
        ];
        self.rounded(sum(prompt, &inputs) + sum(output, &outputs), details)
    }

    /// Returns the most that a request can cost, given upper bounds of its tokens and the options that it asks for.
    pub(super) fn upper_bound(&self, prompt: u64, output: u64, asked: &Details) -> Usd {
        // An account can make priority its default tier. Any tier can fall back to the standard one.
        let tiers = [asked.endpoint.or(asked.tier).unwrap_or(Tier::PRIORITY), Tier::STANDARD];
        let highest = |is_output: bool| {
            let applies = |(part, above, tier): &(Part, u64, Tier)| {
                let is_possible = match part {
                    Part::CacheWrite1h | Part::CacheWrite12h => asked.may_cache_long,
                    Part::AudioInput | Part::VideoInput | Part::AudioOutput => asked.may_have_audio,
                    _ => true,
                };
                is_possible && part.is_output() == is_output && *above < prompt.max(1) && tiers.contains(tier)
            };
            u128::from(self.rates.iter().filter(|(key, _)| applies(key)).map(|(_, rate)| rate.0).max().unwrap_or(0))
        };

        // An account can also make US-only inference its default.
        self.rounded(
            u128::from(prompt) * highest(false) + u128::from(output) * highest(true),
            &Details { is_us_only: true, ..*asked },
        )
    }

    /// Adds surcharges and fees to the cost of tokens.
    fn rounded(&self, units: u128, &Details { is_fast, is_us_only, searches, .. }: &Details) -> Usd {
        let factor =
            |applies: bool, factor: Option<u64>| if applies { factor.unwrap_or(NO_SURCHARGE) } else { NO_SURCHARGE };
        let scaled = units
            .saturating_mul(factor(is_fast, self.fast).into())
            .saturating_mul(factor(is_us_only, self.us_only).into());

        let fee = self.search.rates[usize::from(searches.context_size)];
        let fees = u128::from(searches.billed(self.search.is_per_query)) * u128::from(fee.0);

        // Both factors are in thousandths, so the fees are scaled like them.
        let scaled = scaled.saturating_add(fees * u128::from(NO_SURCHARGE * NO_SURCHARGE));
        let micros = scaled.div_ceil(u128::from(PER_MICRO * NO_SURCHARGE * NO_SURCHARGE));
        Usd::from_micros(u64::try_from(micros).unwrap_or(u64::MAX))
    }
}

/// Shows the standard rates, when they change, and the fields that are not applied.
impl fmt::Display for Price {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            (Part::Input, "input"),
            (Part::CachedInput, "cached input"),
            (Part::CacheWrite, "cache write"),
            (Part::CacheWrite1h, "1h cache write"),
            (Part::Output, "output"),
        ];
        let parts = parts.into_iter().filter(|(part, _)| self.has(*part));
        let rates: Vec<_> =
            parts.map(|(part, name)| format!("{} {name}", self.rate(part, Tier::STANDARD, 0))).collect();
        write!(f, "{} per million tokens", rates.join(", "))?;

        if let Some((from, _)) = &self.next {
            write!(f, " until {from}")?;
        }
        if self.unapplied.is_empty() { Ok(()) } else { write!(f, " (not applied: {})", self.unapplied.join(", ")) }
    }
}
