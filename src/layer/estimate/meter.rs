//! Sizing of a request's reservation from the limits, its upper bound (docs/internals/algorithm.md section 4) and past
//! usage.
//!
//! Invariant: an estimate never causes a request that may fit to be rejected as too large.

mod prompt;
pub(in crate::layer) mod sizing;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use serde::{Deserialize, Serialize};

use super::history::{UsageHistory, Used};
use super::in_flight::InFlightLoad;
use super::prompt_bound::Prompts;
use super::prompt_history::{Caching, PromptParts};
use super::slow_start::SlowStart;
use crate::layer::dialect::prompt_size::{FIRST_DENSITIES, Sizes};
use crate::layer::dialect::{Call, ImageTokens, Prompt};
use crate::layer::price::list::cannot_reason;
use crate::layer::provider::accounting::Counting;
use crate::layer::provider::inferred::Inferred;
use crate::layer::provider::profile::Profile;
use crate::layer::tokenizer::Tokenizer;
use crate::layer::tuning::{FIRST_OUTPUT, FIRST_OUTPUT_DIVISOR, SMALL_REQUEST_DIVISOR};
use crate::log_throttle::LogThrottle;
use crate::poison::IgnorePoison;
use crate::quota::WindowKind;
use crate::{Claim, Handle, Mode, Portion, Quota, Timestamp, Unit};

/// The claim of a request that only counts tokens.
pub(in crate::layer) const NOTHING: Claim = Claim::tokens(0).with(Unit::Requests, 0);

/// The most paths whose missing usage is logged separately, because callers choose them.
const MAX_LOGGED_PATHS: usize = 16;

/// The units that count tokens.
pub(in crate::layer) const TOKENS: [Unit; 3] = [Unit::Tokens, Unit::InputTokens, Unit::OutputTokens];

/// How much is reserved for a request's output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reserve {
    /// The request's expected usage, based on this deployment's history. An upper bound of at most 5% of each limit is
    /// reserved instead if `max_tokens` is at most 500, and for some of a new pod's first requests. Output limits
    /// always use the expected usage. While more requests are in flight than recent responses account for, each reserves
    /// a refundable surcharge too (docs/charging.md).
    #[default]
    Auto,
    /// The request's `max_tokens`, or else [`Metering::default_max_tokens`].
    Bound,
    /// The 90th percentile of this deployment's last 1,000 outputs, once there are 20.
    Learned,
}

impl Reserve {
    /// Returns the value of a deployment that does not set one.
    #[doc(hidden)]
    pub fn default_for(preset: crate::Preset) -> Self {
        if preset.values().reserves_bound { Self::Bound } else { Self::Auto }
    }
}

/// What a response without authoritative usage is charged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Unreported {
    /// Everything that was reserved.
    #[default]
    Reserved,
    /// The prompt's upper bound plus the text counted in the response.
    Counted,
}

/// How a deployment's requests are metered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Metering {
    /// How much is reserved for a request's output.
    pub reserve: Reserve,
    /// What a response without authoritative usage is charged.
    pub unreported: Unreported,
    /// Output tokens assumed per choice if a request sets no `max_tokens` and there is no usage history yet.
    pub default_max_tokens: u64,
    /// The weight of a prompt token that was read from the provider's cache. `None` means full weight, and
    /// [`Portion::ZERO`] means free. Providers differ: Anthropic excludes cached tokens from the limits of most models.
    pub cached_input: Option<Portion>,
    /// How prompt text is counted. The default is one token per byte, about four times the real count. A tokenizer must
    /// match the upstream's, or the result is not an upper bound.
    pub tokenizer: Tokenizer,
}

impl Default for Metering {
    /// Returns [`Reserve::Auto`], [`Unreported::Reserved`], 4,096 tokens, no cache discount and [`Tokenizer::Bytes`].
    fn default() -> Self {
        Self {
            reserve: Reserve::Auto,
            unreported: Unreported::Reserved,
            default_max_tokens: 4_096,
            cached_input: None,
            tokenizer: Tokenizer::Bytes,
        }
    }
}

impl Metering {
    /// Returns a usage without the cached tokens that do not count.
    pub(in crate::layer) fn discounted(&self, usage: crate::layer::dialect::Usage) -> Claim {
        // The clamps keep the subtractions from underflowing if a report is inconsistent.
        let free = self.cache_discount(usage.cached.min(usage.prompt).min(usage.total));
        Claim::prompt_and_output(usage.prompt - free, usage.completion).with(Unit::Tokens, usage.total - free)
    }

    fn has_cache_discount(&self) -> bool {
        // The count is large, so that a small discount is not rounded away.
        self.cache_discount(u32::MAX.into()) > 0
    }

    /// Returns how many of a prompt's `cached` tokens do not count against the limit.
    pub(in crate::layer) fn cache_discount(&self, cached: u64) -> u64 {
        self.cached_input.map_or(0, |weight| cached - weight.of(cached))
    }
}

/// Sizes the reservations of a deployment's requests, and learns from their responses.
#[derive(Debug)]
pub struct Meter {
    metering: Metering,
    /// The weight of a cached prompt token in callers' limits, which an inferred provider does not change.
    callers_cached_input: Option<Portion>,
    counting: Counting,
    /// Whether the provider also holds `max_tokens` in its input limits.
    holds_input: bool,
    /// Whether cached tokens are refunded in the deployment's input limits, although they count in all other limits.
    refunds_cached_input: bool,
    /// Whether the provider caches only prompts that have a `cache_control`.
    needs_cache_markers: bool,
    /// False if the model's name shows that it generates no hidden tokens.
    pub(in crate::layer) may_reason: bool,
    image_rule: ImageTokens,
    limits: Limits,
    /// By the request's path.
    unreported_log: Mutex<BTreeMap<String, LogThrottle>>,
    history: UsageHistory,
    pub(in crate::layer) flight: Arc<InFlightLoad>,
    slow_start: Arc<SlowStart>,
}

/// The limits that reservations are sized for.
#[derive(Debug)]
enum Limits {
    Fixed(Mode, Vec<Quota>),
    /// Those that are in force at the time of each request.
    Of(Handle),
}

impl Meter {
    /// Returns the meter of a deployment in this mode, with these quotas.
    pub fn new(metering: Metering, mode: Mode, quotas: Vec<Quota>) -> Self {
        Self::with_limits(metering, Limits::Fixed(mode, quotas))
    }

    /// Returns the meter of a handle's deployment. It follows changes of the limits.
    pub fn of(handle: &Handle, metering: Metering) -> Self {
        Self::with_limits(metering, Limits::Of(handle.clone()))
    }

    fn with_limits(metering: Metering, limits: Limits) -> Self {
        let meter = Self {
            metering,
            callers_cached_input: metering.cached_input,
            counting: Counting::default(),
            holds_input: false,
            refunds_cached_input: false,
            needs_cache_markers: false,
            may_reason: true,
            image_rule: ImageTokens::default(),
            limits,
            unreported_log: Mutex::default(),
            history: UsageHistory::new(1),
            flight: Arc::default(),
            slow_start: Arc::default(),
        };

        // The first estimate depends on the limits, which only a complete meter can read.
        Self { history: UsageHistory::new(meter.first_output()), ..meter }
    }

    /// Returns the smallest `measure` of the quotas with these units, or `None` if there are none.
    fn min_of_quotas(&self, units: &[Unit], measure: impl Fn(Mode, Quota) -> u64) -> Option<u64> {
        let measure = |mode, quota: Quota| units.contains(&quota.unit()).then(|| measure(mode, quota));
        match &self.limits {
            Limits::Fixed(mode, quotas) => quotas.iter().filter_map(|quota| measure(*mode, *quota)).min(),
            Limits::Of(handle) => handle.min_of_quotas(|quota| measure(handle.policy().mode, quota)),
        }
    }

    /// Returns the output estimate without any usage history.
    fn first_output(&self) -> u64 {
        // The guess is at most 2% of the limit, so that a new fleet's first requests fit together.
        let part = self.capacity(&[Unit::Tokens, Unit::OutputTokens]) / FIRST_OUTPUT_DIVISOR;
        part.min(FIRST_OUTPUT).min(self.metering.default_max_tokens).max(1)
    }

    /// Returns the deployment's id, unless the meter has fixed limits.
    pub(in crate::layer) fn deployment(&self) -> Option<&str> {
        if let Limits::Of(handle) = &self.limits { Some(handle.deployment()) } else { None }
    }

    /// Returns whether one of these units has a limit, other than the placeholder of an unlimited deployment.
    pub(in crate::layer) fn limits(&self, units: &[Unit]) -> bool {
        self.min_of_quotas(units, |_, quota| quota.amount()).is_some_and(|amount| amount < Quota::MAX_AMOUNT)
    }

    /// Logs a response without readable usage, at most once a minute for each path and reason.
    pub(crate) fn log_unreported(&self, path: &str, reason: &'static str, cause: &str) {
        let Some(deployment) = self.deployment() else { return };

        let mut paths = self.unreported_log.lock().ignore_poison();
        // Once the table is full, all further paths share the empty key. `due` counts the responses to report, if any.
        let key = if paths.len() < MAX_LOGGED_PATHS || paths.contains_key(path) { path } else { "" };
        let due = paths.entry(key.to_owned()).or_default().record(reason, tokio::time::Instant::now());
        drop(paths);

        if let Some(responses) = due {
            tracing::warn!(
                event = "usage_unreported",
                deployment,
                path = (!path.is_empty()).then_some(path),
                reason,
                responses,
                "a response {cause}, so its usage is unknown and the limit may be exceeded or underused"
            );
        }
    }

    /// Sets the provider's accounting rules.
    pub fn counting(self, counting: Counting) -> Self {
        Self { counting, ..self }
    }

    /// Applies those of a provider's rules that no setting overrides.
    #[doc(hidden)]
    pub fn at_provider(self, profile: &Profile) -> Self {
        Self {
            needs_cache_markers: profile.needs_cache_markers(),
            ..self.holding_input(profile.holds_max_tokens_as_input())
        }
    }

    /// Counts the deployment's tokens as an inferred provider does, if there is one.
    pub(in crate::layer) fn inferring(self, inferred: Option<Inferred>) -> Self {
        let Some(Inferred { profile, counting, cached_input }) = inferred else { return self };
        let metering = Metering { cached_input: cached_input.or(self.metering.cached_input), ..self.metering };
        Self { metering, counting, ..self.at_provider(profile) }
    }

    /// Sets whether the provider holds `max_tokens` in its input limits.
    fn holding_input(self, holds_input: bool) -> Self {
        Self { holds_input, ..self }
    }

    /// Sets whether input limits refund cached tokens. [`Metering::cached_input`] takes precedence.
    pub(in crate::layer) fn refunding_cached_input(self, refunds: bool) -> Self {
        Self { refunds_cached_input: refunds && self.metering.cached_input.is_none(), ..self }
    }

    /// Returns the deployment's charge after its input limits have refunded a prompt's `cached` tokens, if they do.
    pub(in crate::layer) fn after_cache_refund(&self, charge: Claim, cached: u64) -> Claim {
        let refund = if self.refunds_cached_input { cached } else { 0 };
        charge.with(Unit::InputTokens, charge.amount(Unit::InputTokens).saturating_sub(refund))
    }

    /// Sets the upstream's name for the model. If the name is recognized, its image token rule applies too.
    pub fn of_model(self, model: &str) -> Self {
        Self { image_rule: ImageTokens::of(model), may_reason: !cannot_reason(model), ..self }
    }

    /// Carries over the usage history and in-flight totals from the same deployment's previous meter.
    pub fn after(mut self, before: Option<&Self>) -> Self {
        if let Some(before) = before {
            self.history.copy_from(&before.history);
            self.flight = Arc::clone(&before.flight);
            self.slow_start = Arc::clone(&before.slow_start);
        }
        self
    }

    /// Returns what the deployment is charged for a response that had no reservation.
    #[doc(hidden)]
    pub fn charge_for(&self, usage: crate::layer::dialect::Usage) -> Claim {
        let used = self.terms().discounted(usage);
        self.after_cache_refund(self.counts().settled(used, used), usage.cached)
    }

    /// Returns how requests are metered.
    pub(in crate::layer) const fn terms(&self) -> &Metering {
        &self.metering
    }

    /// Returns how requests are metered in their callers' limits.
    pub(in crate::layer) const fn callers_terms(&self) -> Metering {
        Metering { cached_input: self.callers_cached_input, ..self.metering }
    }

    /// Returns the provider's accounting rules.
    pub(in crate::layer) const fn counts(&self) -> Counting {
        self.counting
    }

    /// Records a response's usage in the history.
    pub(in crate::layer) fn learn(&self, used: Used, sizes: &Sizes, parts: PromptParts) {
        self.history.learn(used, sizes, parts);
    }

    /// Returns the time since `began`, as a multiple of the shortest window that limits outputs.
    pub(in crate::layer) fn windows_since(&self, began: Timestamp) -> f64 {
        let length_ms = |_, quota: Quota| quota.window().duration().as_millis() as u64;
        let shortest = self.min_of_quotas(&[Unit::Tokens, Unit::OutputTokens], length_ms);
        shortest.map_or(0.0, |ms| self.now().since(began).as_millis() as f64 / ms as f64)
    }

    /// Records the complete response to a request that was admitted at `began`.
    pub(in crate::layer) fn record_response(&self, choices: u64, began: Timestamp) {
        // This finds the shortest slice of a sliding window, or 0 if no token limit is one.
        let slice_ms = self.min_of_quotas(&TOKENS, |_, quota| match quota.kind() {
            WindowKind::Sliding { .. } => quota.slices().length().as_millis() as u64,
            _ => u64::MAX,
        });
        let slice_ms = slice_ms.filter(|ms| *ms < u64::MAX).unwrap_or(0);
        self.slow_start.record_response(choices, began, self.now(), slice_ms);
    }

    /// Returns when the requests in flight will probably have ended.
    pub(in crate::layer) fn time_to_refunds(&self) -> std::time::Duration {
        let mean_ms = self.slow_start.response_ms.load(std::sync::atomic::Ordering::Relaxed);
        std::time::Duration::from_millis(mean_ms).max(crate::layer::tuning::MIN_TIME_TO_REFUNDS)
    }

    /// Returns how long peers must have reported no usage before they are taken to have nothing in flight.
    pub(in crate::layer) fn peers_idle_after(&self) -> std::time::Duration {
        // The mean is 0 before the first response.
        match self.slow_start.response_ms.load(std::sync::atomic::Ordering::Relaxed) {
            0 => self.time_to_refunds(),
            ms => {
                // A peer may report a refund a few gossip rounds after its response has ended.
                (std::time::Duration::from_millis(ms) + crate::layer::tuning::REPORT_SLACK).min(self.time_to_refunds())
            }
        }
    }

    /// Returns the time on the limiter's clock. Without a limiter, it stands still.
    fn now(&self) -> Timestamp {
        match &self.limits {
            Limits::Fixed(..) => Timestamp::default(),
            Limits::Of(handle) => handle.now(),
        }
    }

    pub(in crate::layer) fn sizes(&self, prompts: &Prompts) -> Sizes {
        prompts.sizes(self.image_rule)
    }

    pub(in crate::layer) fn parts(&self, prompts: &Prompts) -> PromptParts {
        let counted_text = prompts.counted_text(self.metering.tokenizer);
        prompts.parts(&self.sizes(prompts), counted_text, self.caching(&self.metering))
    }

    /// Returns when a prompt that repeats an earlier one counts less under these terms, the deployment's or its callers'.
    pub(super) fn caching(&self, terms: &Metering) -> Caching {
        if !terms.has_cache_discount() {
            Caching::NoDiscount
        } else if self.needs_cache_markers {
            Caching::WithMarkers
        } else {
            Caching::Automatic
        }
    }

    /// Returns whether the reported prompt replaces the reservation at a provider that counts on arrival. Only its report
    /// shows what it has counted for a file.
    pub(in crate::layer) fn awaits_report_of_files(&self, parts: PromptParts) -> bool {
        parts.is_mostly_files() || (self.metering.reserve == Reserve::Bound && parts.files() > 0)
    }

    /// Returns the tokens that this deployment's history expects in a prompt, unless no response has ended yet.
    pub(in crate::layer) fn learned_prompt(&self, sizes: &Sizes) -> Option<u64> {
        let densities = self.history.densities();
        (densities != FIRST_DENSITIES).then(|| sizes.expected(&densities))
    }

    /// Returns the tokenizer for prompts. It is [`Tokenizer::Bytes`] if no limit counts prompt tokens, to avoid
    /// needless work.
    pub fn tokenizer(&self) -> Tokenizer {
        let limits_prompts = self.capacity(&[Unit::Tokens, Unit::InputTokens]) < u64::MAX;
        if limits_prompts { self.metering.tokenizer } else { Tokenizer::Bytes }
    }

    /// Returns the tokenizer that a request's reservation needs. Expected usage is learned per byte, so a count matters
    /// only for an upper bound, for a request that takes much of a limit, or if the provider never refunds.
    pub fn tokenizer_for(&self, call: &Call) -> Tokenizer {
        let prompt = Prompt::text(call.prompt).sizes().expected(&self.history.densities());
        let is_refunded = !self.counting.keeps_unused_output();
        let is_learned = self.always_estimates(call) && self.history.established().is_some();

        if is_learned && is_refunded && self.is_small(&Claim::prompt_and_output(prompt, 0)) {
            Tokenizer::Bytes
        } else {
            self.tokenizer()
        }
    }

    /// Returns the model's tokenizer regardless of the deployment's limits. Per-caller token limits need it.
    pub const fn model_tokenizer(&self) -> Tokenizer {
        self.metering.tokenizer
    }

    /// Returns the upper bound of a prompt at this deployment.
    pub(in crate::layer) fn prompt_bound(&self, prompts: &Prompts) -> u64 {
        prompts.bound(self.metering.tokenizer, self.image_rule)
    }

    /// Returns the claim of a request that arrives now, without slow start's surcharge. It also records the arrival in
    /// the history, and updates the first estimate, because the limits may have changed.
    pub(in crate::layer) fn estimate(&self, call: &Call, prompts: &Prompts) -> Claim {
        self.history.set_guess(self.first_output());
        self.history.record_arrival();
        self.claim_by(call, prompts, self.history.long_output())
    }

    /// Like [`Meter::estimate`], assuming `long_output` tokens, if given, for a request without `max_tokens`.
    fn claim_by(&self, call: &Call, prompts: &Prompts, long_output: Option<u64>) -> Claim {
        if prompts.are_only_counted() {
            return NOTHING;
        }

        let prompt = self.prompt(prompts);
        let max_output = call.cap.map(|cap| cap.saturating_mul(call.choices));
        let claim = self.used(call, prompt, max_output, long_output);

        // Providers that count on arrival also estimate the prompt from its text, so use our estimate.
        let asked = |prompt| self.counting.on_arrival(prompt, max_output.unwrap_or(0));
        match asked(prompt.estimated).zip(asked(prompt.least)) {
            Some((asked, least)) => {
                claim.with(Unit::Tokens, clamp_if_may_fit(asked, least, self.capacity(&[Unit::Tokens])))
            }
            None => claim,
        }
    }

    /// Returns how much the requests in flight at this pod would refund if they used nothing.
    pub fn refundable(&self) -> Claim {
        let load = self.flight.sum();
        let kept = self.counting.settled(load.without_files(), Claim::NOTHING);
        load.reserved.zip_with(kept, u64::saturating_sub).with(Unit::Requests, 0)
    }

    /// Returns the claim for a request's possible usage, according to the `reserve` setting.
    fn used(&self, call: &Call, prompt: PromptTokens, max_output: Option<u64>, long_output: Option<u64>) -> Claim {
        let output = match (self.metering.reserve, max_output) {
            (Reserve::Bound, None) => self.metering.default_max_tokens.saturating_mul(call.choices),
            (Reserve::Bound | Reserve::Auto, Some(max_output)) => max_output,
            (Reserve::Learned, _) | (Reserve::Auto, None) => {
                let estimate = long_output.unwrap_or(self.metering.default_max_tokens).saturating_mul(call.choices);
                self.fitting(prompt.known_bound, max_output.map_or(estimate, |max_output| max_output.min(estimate)))
            }
        };
        if self.metering.reserve != Reserve::Auto {
            return self.counting.claim(self.fitting_bound(prompt, output), output);
        }

        // The floor is left to slow start, because a response without usage is charged this claim.
        let claim = self.counting.claim(prompt.bound, output);
        let expected = self.expected(call, prompt, max_output);
        // Output limits count generated tokens rather than `max_tokens`, so reserve the expected output.
        let output = expected.amount(Unit::OutputTokens);
        if !self.always_estimates(call) && self.is_small(&claim) {
            claim.with(Unit::OutputTokens, output)
        } else {
            expected
        }
    }

    /// Returns a prompt's bound with as much of its guesses and its floor as the limits can hold beside this output.
    fn fitting_bound(&self, prompt: PromptTokens, output: u64) -> u64 {
        let beside_output = self.capacity(&[Unit::Tokens]).saturating_sub(output.saturating_mul(self.counting.output));
        let room = beside_output.min(self.capacity(&[Unit::InputTokens]));
        prompt.bound.max(prompt.floor).min(room).max(prompt.known_bound)
    }

    /// Returns whether a request reserves its expected usage however small its upper bound is.
    fn always_estimates(&self, call: &Call) -> bool {
        let is_established = self.history.established().is_some();
        // Before the first response, slow start would reserve up to `default_max_tokens` anyway. As the estimate, it is also
        // what an upstream that never reports usage is charged.
        let gains = |cap| is_established || cap > self.metering.default_max_tokens || self.mean_output().is_some();
        // With a `max_tokens` of up to `FIRST_OUTPUT`, an estimate would gain little over a small bound.
        self.metering.reserve == Reserve::Auto
            && call.cap.map_or(is_established, |cap| cap > FIRST_OUTPUT && gains(cap))
    }

    /// Returns whether a reservation is at most 5% of every total and input token limit.
    fn is_small(&self, claim: &Claim) -> bool {
        // The minimum is 0 if the claim is too large for any of the quotas.
        let fits = |_, quota: Quota| u64::from(claim.amount(quota.unit()) <= quota.amount() / SMALL_REQUEST_DIVISOR);
        self.min_of_quotas(&[Unit::Tokens, Unit::InputTokens], fits) != Some(0)
    }

    /// Returns the claim for a request's expected usage, based on this deployment's history.
    fn expected(&self, call: &Call, prompt: PromptTokens, max_output: Option<u64>) -> Claim {
        let prompt = clamp_if_may_fit(prompt.expected, prompt.least, self.capacity(&[Unit::Tokens, Unit::InputTokens]));
        let output = self.expected_output(call).saturating_mul(call.choices).min(max_output.unwrap_or(u64::MAX));
        let claim = self.counting.claim(prompt, self.fitting(prompt, output));
        // Some providers hold `max_tokens` while the request is in flight, however short its response is.
        let held = self.counting.held(prompt, max_output.unwrap_or(0)).min(self.capacity(&[Unit::Tokens]));
        claim.with(Unit::Tokens, claim.amount(Unit::Tokens).max(held))
    }

    /// Returns the output tokens to reserve for each choice.
    ///
    /// Short responses end first, so the typical output is raised in proportion to the responses that have not ended.
    /// One long response is added to the known ones, because a short history may have missed those.
    fn expected_output(&self, call: &Call) -> u64 {
        let Some(known) = self.history.established() else { return self.history.output() };

        let max_tokens = call.cap.unwrap_or_else(|| self.assumed_max_tokens().max(self.history.output()));
        // The weighted output leans towards long responses, a margin that a limit which repays overruns does not need.
        let is_repaid = self.repays_overruns(&[Unit::Tokens, Unit::OutputTokens]);
        let typical = if is_repaid { self.history.unweighted_output() } else { self.history.output() };
        let typical = typical.min(max_tokens) as f64;

        // A long response is taken to use 2% of the limit, up to `max_tokens`. It also caps the raised output.
        let long = self.capacity(&[Unit::Tokens, Unit::OutputTokens]) / FIRST_OUTPUT_DIVISOR;
        let long = (long.min(max_tokens) as f64).max(typical);

        let known = known as f64;
        let raised = (typical * (1.0 + self.flight.sum().choices as f64 / known)).min(long);
        ((known * raised + long) / (known + 1.0)).round() as u64
    }

    /// Returns whether the limits of these units that have the shortest window are token buckets. Those repay an overrun
    /// from their next refills, so requests can reserve their mean usage (docs/decisions/0092).
    fn repays_overruns(&self, units: &[Unit]) -> bool {
        // Quotas of the other kind count as `u64::MAX`, so the minimum ignores them.
        let shortest_window = |of_buckets: bool| {
            self.min_of_quotas(units, |_, quota| {
                let is_bucket = matches!(quota.kind(), WindowKind::Bucket { .. });
                if is_bucket == of_buckets { quota.window().duration().as_millis() as u64 } else { u64::MAX }
            })
        };
        shortest_window(true) < shortest_window(false)
    }

    /// Returns the length of a long response to a request without `max_tokens`.
    fn assumed_max_tokens(&self) -> u64 {
        self.metering.default_max_tokens.max(self.history.long_output().unwrap_or(0))
    }

    /// Clamps an output estimate so that the request fits the limits. An estimate must not cause a request that may fit
    /// to be rejected.
    fn fitting(&self, prompt: u64, estimate: u64) -> u64 {
        // `counting.output` is the weight of an output token in a limit on total tokens.
        let capacity = self.capacity(&[Unit::Tokens]).saturating_sub(prompt) / self.counting.output;
        estimate.min(capacity).min(self.capacity(&[Unit::OutputTokens]))
    }

    /// Returns the largest claim that all limits of these units can ever admit.
    fn capacity(&self, units: &[Unit]) -> u64 {
        self.min_of_quotas(units, |mode, quota| mode.largest(quota.largest_claim())).unwrap_or(u64::MAX)
    }
}

/// Bounds and estimates of a prompt's tokens at one deployment.
#[derive(Clone, Copy, Debug)]
struct PromptTokens {
    bound: u64,
    /// The bound without what is guessed.
    known_bound: u64,
    /// The least that is reserved as the bound, if the limits have room for it.
    floor: u64,
    expected: u64,
    /// The count expected from a provider that estimates tokens from the request alone.
    estimated: u64,
    /// A likely lower bound.
    least: u64,
}

/// Clamps an estimate to the capacity if the request may fit, that is, if its lower bound does.
fn clamp_if_may_fit(expected: u64, least: u64, capacity: u64) -> u64 {
    if least <= capacity { expected.min(capacity) } else { expected }
}

#[cfg(test)]
mod tests;
