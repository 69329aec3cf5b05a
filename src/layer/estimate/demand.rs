//! Upper bound and estimate of a request's usage, for per-caller token limits.
//!
//! Both depend only on the request, the configuration and the caller's own history,
//! so one caller's traffic never changes what another reserves.

use super::caller_history::{Forecast, Overruns};
use super::meter::{Meter, Metering, Reserve, TOKENS};
use super::prompt_bound::Prompts;
use super::prompt_history::{Caching, PromptParts};
use crate::layer::dialect::prompt_size::{FIRST_DENSITIES, Kind};
use crate::layer::dialect::{Call, ImageTokens};
use crate::layer::tokenizer::Tokenizer;
use crate::layer::tuning::{
    FIRST_OUTPUT, FIRST_OUTPUT_DIVISOR, GUESSED_INPUT_DIVISOR, MAX_BYTES_PER_TOKEN, PROMPT_TOLERANCE_DIVISOR,
    PROVEN_OUTPUT_DIVISOR, REMAINDER_DIVISOR, SMALL_REQUEST_DIVISOR,
};
use crate::{Claim, Quota, Unit};

/// A request's possible usage across all deployments that may serve it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Demand {
    /// The upper bound of the prompt.
    pub(in crate::layer) prompt: u64,
    /// That bound without what is guessed.
    pub(in crate::layer) known_prompt: u64,
    /// The least that is reserved as the prompt's bound, if the limits have room for it.
    floor: u64,
    /// The estimate of the prompt, apart from `guessed`.
    expected_prompt: u64,
    /// The estimate of its files and of the text in unknown fields.
    guessed: u64,
    /// The tokenizer's count of the prompt, or else an estimate from its size. It is discounted if it is at all deployments.
    pub(in crate::layer) parts: PromptParts,
    /// A likely lower bound on the prompt's tokens.
    min_prompt: u64,
    /// The fewest tokens that a tokenizer would count in the prompt.
    pub(in crate::layer) least_count: u64,
    /// Maximum tokens per choice: `max_tokens`, or else the deployments' `default_max_tokens`.
    cap: u64,
    default_cap: u64,
    /// The output per choice that the caller's history or its declaration predicts, or else zero.
    known_output: u64,
    /// Whether one of the deployments counts `max_tokens` on arrival, which the caller is then charged too.
    counts_cap: bool,
    /// Whether one of their models may generate tokens that a stream does not show.
    pub(in crate::layer) may_reason: bool,
    /// Whether the request sets `max_tokens`. Otherwise its output has no true bound.
    pub(in crate::layer) is_capped: bool,
    pub(in crate::layer) choices: u64,
    /// Whether the whole bound must be reserved, as it must if one of the deployments has `reserve: bound`.
    pub(in crate::layer) is_strict: bool,
    /// Whether the request only counts tokens, which costs nothing.
    pub(in crate::layer) is_free: bool,
}

/// The largest claim that a caller's limits can admit, for each unit.
#[derive(Clone, Copy, Debug)]
pub(in crate::layer) struct Capacity(Claim);

impl Capacity {
    /// Returns the smallest token limit in each unit, which is `u64::MAX` for a unit without one.
    pub(in crate::layer) fn of(quotas: impl Iterator<Item = Quota>) -> Self {
        let unlimited = Claim::prompt_and_output(u64::MAX, u64::MAX);
        // A caller's sliding window or bucket is enforced in shorter slices, and a claim must fit into one of them.
        let slices = quotas.filter_map(Quota::for_callers).filter(|slice| slice.unit() != Unit::Requests);
        Self(slices.fold(unlimited, |capacity, slice| {
            capacity.with(slice.unit(), slice.amount().min(capacity.amount(slice.unit())))
        }))
    }

    pub(in crate::layer) fn limits_tokens(self) -> bool {
        TOKENS.iter().any(|unit| self.0.amount(*unit) < u64::MAX)
    }

    pub(in crate::layer) fn fits(self, claim: Claim) -> bool {
        TOKENS.iter().all(|unit| claim.amount(*unit) <= self.0.amount(*unit))
    }

    /// Returns whether a claim is at most 5% of every token limit.
    pub(in crate::layer) fn is_small(self, claim: Claim) -> bool {
        TOKENS.iter().all(|unit| claim.amount(*unit) <= self.0.amount(*unit) / SMALL_REQUEST_DIVISOR)
    }

    /// Returns the capacity for a prompt or an output, which is limited by both `unit` and the total.
    fn for_part(self, unit: Unit) -> u64 {
        self.0.amount(unit).min(self.0.amount(Unit::Tokens))
    }
}

impl Demand {
    /// Returns the demand of a request that any of these deployments may serve. Without any, the defaults apply.
    pub fn new<'a>((call, prompts): (&Call, &Prompts), deployments: impl IntoIterator<Item = &'a Meter>) -> Self {
        // Any of the deployments may serve the request, so each of these takes the least favourable value.
        let known = prompts.without_guesses();
        let mut prompt = None;
        let mut known_prompt = None;
        let mut counted_text = None;
        let mut default_cap = None;
        let mut caching: Option<Caching> = None;
        let mut may_reason = None;
        let mut is_strict = false;
        let mut counts_cap = false;
        for meter in deployments {
            counted_text = counted_text.max(prompts.counted_text(meter.model_tokenizer()));
            caching = Some(caching.unwrap_or(Caching::Automatic).min(meter.caching(&meter.callers_terms())));
            may_reason = may_reason.max(Some(meter.may_reason));
            // `on_arrival` returns `None` for a provider that counts actual usage, whatever its arguments are.
            counts_cap |= meter.counts().on_arrival(0, 0).is_some();
            prompt = prompt.max(Some(meter.prompt_bound(prompts)));
            known_prompt = known_prompt.max(Some(meter.prompt_bound(&known)));
            default_cap = default_cap.max(Some(meter.terms().default_max_tokens));
            is_strict |= meter.terms().reserve == Reserve::Bound;
        }

        let prompt = prompt.unwrap_or_else(|| prompts.bound(Tokenizer::Bytes, ImageTokens::default()));
        let sizes = prompts.sizes(ImageTokens::default());
        let known_prompt = known_prompt.unwrap_or_else(|| known.bound(Tokenizer::Bytes, ImageTokens::default()));
        let known_sizes = known.sizes(ImageTokens::default());
        let known_text = known_sizes.expected_of(Kind::Text, &FIRST_DENSITIES);
        let guessed_text = sizes.expected_of(Kind::Text, &FIRST_DENSITIES) - known_text;
        let text = known_text.min(known_prompt);
        let default_cap = default_cap.unwrap_or(Metering::default().default_max_tokens);
        let parts = prompts.parts(&sizes, counted_text, caching.unwrap_or(Caching::NoDiscount));
        let guessed = parts.files().saturating_add(guessed_text);

        Self {
            // With `reserve: bound`, a prompt that is never reported is charged its floor too.
            prompt: if is_strict { prompt.max(prompts.floor) } else { prompt },
            known_prompt,
            floor: prompts.floor,
            parts,
            default_cap,
            known_output: 0,
            counts_cap,
            // Without any deployment the model is unknown, so it may reason.
            may_reason: may_reason != Some(false),
            expected_prompt: sizes.expected(&FIRST_DENSITIES).saturating_sub(guessed),
            guessed,
            // Estimates are slightly above the mean, so only 80% of the text's estimate counts.
            min_prompt: sizes.tokens.saturating_add(text - text / PROMPT_TOLERANCE_DIVISOR),
            least_count: (known_sizes.of[Kind::Text as usize] / MAX_BYTES_PER_TOKEN).min(known_prompt),
            cap: call.cap.unwrap_or(default_cap),
            is_capped: call.cap.is_some(),
            choices: call.choices,
            is_strict,
            is_free: prompts.are_only_counted(),
        }
    }

    /// Sets the usual output per choice that an operator has declared for the caller.
    #[must_use]
    pub fn with_declared_output(self, output: u64) -> Self {
        // With `max_tokens` or `reserve: bound`, a declared output can raise the default but not lower it.
        let default_cap = if self.is_capped || self.is_strict { self.default_cap.max(output) } else { output };
        let cap = if self.is_capped { self.cap } else { default_cap };
        Self { known_output: output, default_cap, cap, ..self }
    }

    /// Returns the tokenizer's count of the prompt, or else an estimate from its size.
    pub(in crate::layer) fn likely_prompt(&self) -> u64 {
        self.parts.total().min(self.prompt)
    }

    /// Returns what a choice reserves without `max_tokens` or a history.
    fn default_output(&self, capacity: Capacity) -> u64 {
        // The default takes at most 5% of the limit, so that concurrent requests fit. A known output can exceed that.
        let small = capacity.for_part(Unit::OutputTokens) / SMALL_REQUEST_DIVISOR;
        self.default_cap.min(small).max(self.known_output).max(1)
    }

    /// Returns the maximum output tokens across all choices.
    pub(in crate::layer) fn output(&self) -> u64 {
        self.cap.saturating_mul(self.choices)
    }

    /// Returns the upper bound, which the request reserves unless it is allowed to reserve an estimate.
    ///
    /// Without `max_tokens` there is no true bound. By default a choice then counts as at most 5% of the limit, so that
    /// concurrent requests fit under small limits.
    pub(in crate::layer) fn bound(&self, capacity: Capacity) -> Claim {
        let cap = if self.is_capped || self.is_strict { self.cap } else { self.default_output(capacity) };
        let output = cap.saturating_mul(self.choices);

        // A guess and the floor take only what the limits can hold beside the output.
        let room = capacity.0.amount(Unit::Tokens).saturating_sub(output).min(capacity.0.amount(Unit::InputTokens));
        Claim::prompt_and_output(self.prompt.max(self.floor).min(room).max(self.known_prompt), output)
    }

    /// Returns the demand of a request whose overrun will be repaid. Its bound is what the request is expected to use.
    pub(in crate::layer) fn expected(&self, capacity: Capacity, overruns: Overruns, forecast: Forecast) -> Self {
        let Forecast { proven_output, mean_output, repeated_output, .. } = forecast;
        // A request is proven if enough of the caller's responses have ended recently to predict its output.
        let unproven = self.default_output(capacity);
        // The floor limits how many proven requests can be in flight at once.
        let floor = capacity.for_part(Unit::OutputTokens) / PROVEN_OUTPUT_DIVISOR;
        // A proven request reserves the mean with `overruns: repay`, and otherwise more than the longest recent output.
        let proven = proven_output.map(|longest| if overruns == Overruns::Repay { mean_output } else { longest });
        // Being proven can only lower the reservation, whereas long outputs that have repeated always raise it.
        let output = proven.map_or(unproven, |proven| proven.max(floor).min(unproven)).max(repeated_output);

        let cap = if !self.is_capped {
            output
        } else if self.counts_cap {
            // The caller is charged `max_tokens` however short the response is.
            self.cap
        } else {
            self.cap.min(output)
        };
        let known_output = mean_output.max(self.known_output).min(output);
        // With `is_capped`, `bound` takes this `cap` as it is. Only `overruns: repay` also lowers the prompt.
        let demand = Self { cap, is_capped: true, known_output, ..*self };
        if overruns == Overruns::Prevent {
            return demand;
        }

        let prompt = self.expected_charge(capacity.for_part(Unit::InputTokens), forecast);
        // Cached text may be free, so it never makes a request too large.
        let min_prompt = if self.parts.is_discounted { 0 } else { self.min_prompt };
        let known_prompt = prompt.min(self.known_prompt);
        let demand = Self { prompt, known_prompt, floor: 0, expected_prompt: prompt, guessed: 0, min_prompt, ..demand };

        // Unreported usage is never repaid, so a request that may end like that must not get in with a window's remainder.
        Self { is_strict: forecast.is_unreported && capacity.fits(demand.bound(capacity)), ..demand }
    }

    /// Returns what the prompt is expected to be charged. A history can always raise that, but lowers it only if it
    /// proves the request.
    fn expected_charge(&self, capacity: u64, forecast: Forecast) -> u64 {
        let parts = self.parts;
        let history = forecast.prompts;
        let expected =
            |first: u64, learned| if forecast.proven_output.is_some() { learned } else { first.max(learned) };

        // Without a history, the cached part is taken for a hit, and reserves at most 5% of the limit.
        let on_hit = parts.all_cached().min(capacity / SMALL_REQUEST_DIVISOR);
        let cached = match history.of_cached(parts, capacity) {
            Some(learned) => expected(on_hit, learned),
            // Twenty misses of a prompt that is larger than the limit would be a debt of any size.
            None if self.min_prompt > capacity => parts.cached,
            None => on_hit,
        };

        let files = expected(parts.new_files, history.of_new_files(parts)).min(history.most_for_files(capacity));
        let new = expected(parts.new, history.of_new(parts));
        let most = self.prompt.min(self.known_prompt.saturating_add(capacity / GUESSED_INPUT_DIVISOR));
        let shown = new.saturating_add(cached).saturating_add(files).min(most);
        shown.saturating_add(history.of_hidden(parts, capacity))
    }

    /// Returns the reservation if the caller has no other request in flight.
    pub(in crate::layer) fn alone(&self, capacity: Capacity) -> Claim {
        let bound = self.bound(capacity);
        // A bound of at most 5% of the limit is cheap enough to reserve in full.
        if self.is_strict || capacity.is_small(bound) { bound } else { self.estimate(capacity) }
    }

    /// Returns the least that must be left of a quota for the request, whatever a tokenizer counts.
    pub(in crate::layer) fn least(&self, capacity: Capacity, quota: Quota) -> u64 {
        let estimate = Self { expected_prompt: self.least_count, guessed: 0, ..*self }.estimate(capacity);
        // A request that reserves an estimate is admitted while 10% of the limit is left, however large that is.
        let remainder = quota.for_callers().map_or(0, |slice| slice.amount() / REMAINDER_DIVISOR);
        estimate.amount(quota.unit()).min(remainder.max(1))
    }

    /// Returns what a queued request counts as. A deployment's `mean_output` can only lower it.
    ///
    /// Whatever is uncertain counts as at most 5% of the limit, because the request can still be rejected later.
    pub(in crate::layer) fn while_queued(&self, capacity: Capacity, mean_output: Option<u64>) -> Claim {
        let input = capacity.for_part(Unit::InputTokens) / SMALL_REQUEST_DIVISOR;
        let output = capacity.for_part(Unit::OutputTokens) / SMALL_REQUEST_DIVISOR;

        // Cache hits and the tokens of files are uncertain. Any other prompt counts in full.
        let prompt = match self.parts {
            PromptParts { is_discounted: true, .. } => input,
            PromptParts { new_files: 1.., new, .. } => new.saturating_add(input),
            _ => u64::MAX,
        };

        let cap = self.cap.min(output.max(1)).min(mean_output.unwrap_or(u64::MAX));
        Self { prompt: self.prompt.min(prompt), cap, ..*self }.estimate(capacity)
    }

    /// Returns the expected usage. It is clamped to the capacity, unless the prompt is very unlikely to fit.
    pub(in crate::layer) fn estimate(&self, capacity: Capacity) -> Claim {
        // The output is guessed at 2% of the limit, up to `FIRST_OUTPUT`, unless it is known to be longer.
        let output = (capacity.for_part(Unit::OutputTokens) / FIRST_OUTPUT_DIVISOR)
            .clamp(1, FIRST_OUTPUT)
            .max(self.known_output)
            .min(self.cap);
        // A guess takes at most a third of the limit, so that it cannot block all other requests.
        let guessed = self.guessed.min(capacity.for_part(Unit::InputTokens) / GUESSED_INPUT_DIVISOR);
        let prompt = self.expected_prompt.saturating_add(guessed).min(self.prompt);

        let estimate = Claim::prompt_and_output(prompt, output.saturating_mul(self.choices));
        if self.min_prompt <= capacity.for_part(Unit::InputTokens) {
            estimate.zip_with(capacity.0, u64::min)
        } else {
            estimate
        }
    }
}
