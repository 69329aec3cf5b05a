//! Usage history of a deployment's last 1,000 responses, and the estimates derived from it.
//!
//! Short responses finish first and free quota for others, so most requests still in flight at the end of a window have
//! long responses. A plain mean or the 90th percentile would underestimate those. Each response is therefore weighted
//! by the cube of its length (docs/decisions/0028). Outputs are first clamped at their 99th percentile, or a single
//! outlier would outweigh all others. Only the length within one window counts towards the weight: all responses that
//! outlast a window are in flight at its end, and the longest of them are no more likely than the others.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use super::prompt_history::{PromptHistory, PromptParts};
use crate::layer::dialect::prompt_size::{Densities, FIRST_DENSITIES, KINDS, Kind, Sample, Sizes};
use crate::layer::tuning::{
    FIRST_MEAN_DENSITY, FIRST_MEAN_OUTPUT, HISTORY, MIN_HISTORY, OVERRUN_FACTOR, PRIOR_PROMPT_SIZE, PRIOR_WEIGHT,
    RELEARN_EVERY,
};
use crate::poison::IgnorePoison;

/// One response's usage, as recorded in the history.
#[derive(Clone, Copy, Debug)]
pub(in crate::layer) struct Used {
    /// The upper bound of its prompt.
    pub(in crate::layer) bound: u64,
    /// The prompt tokens charged.
    pub(in crate::layer) prompt: u64,
    /// The prompt tokens read from the provider's cache.
    pub(in crate::layer) cached: u64,
    /// Output tokens per choice, or `None` if the API has no output.
    pub(in crate::layer) output: Option<u64>,
    /// Its duration, as a multiple of the shortest window that limits outputs.
    pub(in crate::layer) windows: f64,
}

/// The mean usage of recent responses.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(in crate::layer) struct Mean {
    /// Output tokens per choice.
    pub(in crate::layer) output: u64,
    /// Ratio of the prompt tokens charged to the prompt's upper bound.
    pub(in crate::layer) density: f64,
    /// Ratio of the cached tokens to the prompt's upper bound.
    pub(in crate::layer) cached_density: f64,
}

/// A deployment's recent usage, with cached estimates that can be read without a lock.
#[derive(Debug)]
pub(in crate::layer) struct UsageHistory {
    samples: Mutex<Samples>,
    /// The initial output estimate.
    guess: AtomicU64,
    /// The 90th percentile of the outputs, or zero until there are enough samples.
    long_output: AtomicU64,
    output: AtomicU64,
    /// The number of responses behind `output`, or zero until the history is established.
    established: AtomicU64,
    /// Tokens per unit of size for each content kind, stored as the bits of an `f64`.
    densities: [AtomicU64; KINDS.len()],
    /// `output` and `densities` without weights, for limits that repay overruns.
    unweighted_output: AtomicU64,
    unweighted_densities: [AtomicU64; KINDS.len()],
}

#[derive(Clone, Debug, Default)]
struct Samples {
    ring: Vec<(Used, Option<Sample>)>,
    seen: u64,
    is_established: bool,
    prompts: [CubeWeighted; KINDS.len()],
    parts: PromptHistory,
    /// Unweighted sums of the tokens and the sizes of each content kind.
    prompt_sums: [[i128; 2]; KINDS.len()],
    sums: Sums,
}

/// Unweighted sums over the samples.
#[derive(Clone, Debug, Default)]
struct Sums {
    outputs: i128,
    prompts: i128,
    bounds: i128,
    cached: i128,
}

impl Samples {
    /// Adds a response, which replaces the oldest once the ring is full. `sample` is its prompt's main content, if any.
    fn push(&mut self, used: Used, sample: Option<Sample>) {
        match self.ring.get_mut((self.seen % HISTORY as u64) as usize) {
            Some(place) => {
                let (oldest, oldest_sample) = std::mem::replace(place, (used, sample));
                self.count(-1, oldest, oldest_sample);
            }
            None => self.ring.push((used, sample)),
        }

        self.count(1, used, sample);
        self.seen += 1;
    }

    /// Returns the weight of the initial estimate, in responses.
    fn prior_weight(&self) -> f64 {
        if self.ring.len() == HISTORY { 0.0 } else { PRIOR_WEIGHT }
    }

    fn outputs(&self) -> Vec<u64> {
        let mut outputs = Vec::with_capacity(self.ring.len());
        outputs.extend(self.ring.iter().filter_map(|(used, _)| used.output));
        outputs
    }

    /// Adds a response to all sums, or removes it if `times` is -1.
    fn count(&mut self, times: i128, used: Used, sample: Option<Sample>) {
        if let Some(Sample { kind, tokens, size }) = sample {
            self.prompts[kind as usize].add(times, tokens, tokens, size);
            let [all_tokens, all_sizes] = &mut self.prompt_sums[kind as usize];
            *all_tokens += times * i128::from(tokens);
            *all_sizes += times * i128::from(size);
        }

        self.sums.outputs += times * i128::from(used.output.unwrap_or(0));
        self.sums.prompts += times * i128::from(used.prompt);
        self.sums.bounds += times * i128::from(used.bound);
        self.sums.cached += times * i128::from(used.cached);
    }
}

/// Sums of token counts and of their sizes, each sample weighted by the cube of its token count. The sums are exact
/// integers, so that a sample can be removed again.
#[derive(Clone, Debug, Default)]
struct CubeWeighted {
    used: i128,
    measured: i128,
}

impl CubeWeighted {
    /// Samples are clamped to this, so that the sum of 1,000 fourth powers cannot overflow. No real response is this
    /// large.
    const LARGEST: u64 = 1 << 29;

    /// Adds a sample that is weighted by the cube of `length`.
    fn add(&mut self, times: i128, length: u64, amount: u64, measure: u64) {
        let [length, amount, measure] = [length, amount, measure].map(|number| i128::from(number.min(Self::LARGEST)));
        let weight = times * length.pow(3);
        self.used += weight * amount;
        self.measured += weight * measure;
    }

    /// Returns the weighted tokens per unit of size, after adding `times` samples of an initial estimate.
    fn with(&self, times: f64, amount: f64, measure: f64) -> Option<f64> {
        let weight = times * amount.powi(3);
        let measured = self.measured as f64 + weight * measure;
        (measured > 0.0).then(|| (self.used as f64 + weight * amount) / measured)
    }
}

impl UsageHistory {
    /// Creates an empty history with an initial output estimate.
    pub(in crate::layer) fn new(guess: u64) -> Self {
        Self {
            samples: Mutex::default(),
            guess: guess.into(),
            long_output: AtomicU64::new(0),
            output: guess.into(),
            established: AtomicU64::new(0),
            densities: FIRST_DENSITIES.map(|density| density.to_bits().into()),
            unweighted_output: guess.into(),
            unweighted_densities: FIRST_DENSITIES.map(|density| density.to_bits().into()),
        }
    }

    /// Replaces the initial output estimate, which depends on the limit.
    pub(in crate::layer) fn set_guess(&self, guess: u64) {
        if self.guess.load(Ordering::Relaxed) != guess {
            self.guess.store(guess, Ordering::Relaxed);
            self.update_estimates(&self.lock());
        }
    }

    /// Copies the samples of an earlier history.
    pub(in crate::layer) fn copy_from(&self, before: &Self) {
        let samples = before.lock().clone();
        if !samples.ring.is_empty() {
            self.update_estimates(&samples);
            *self.lock() = samples;
        }
    }

    fn lock(&self) -> MutexGuard<'_, Samples> {
        self.samples.lock().ignore_poison()
    }

    /// Returns the 90th percentile of the outputs, once there are enough samples.
    pub(in crate::layer) fn long_output(&self) -> Option<u64> {
        let output = self.long_output.load(Ordering::Relaxed);
        (output > 0).then_some(output)
    }

    /// Returns the expected output tokens per choice.
    pub(in crate::layer) fn output(&self) -> u64 {
        self.output.load(Ordering::Relaxed)
    }

    /// Records that a request has arrived, which establishes a history of at least [`MIN_HISTORY`] outputs. Responses
    /// alone do not: those that end while a new pod's first burst is queued are the shortest of that burst.
    pub(in crate::layer) fn record_arrival(&self) {
        if self.established().is_none() && self.long_output().is_some() {
            let mut samples = self.lock();
            samples.is_established = true;
            self.update_estimates(&samples);
        }
    }

    /// Returns the number of known outputs, once the history is established.
    pub(in crate::layer) fn established(&self) -> Option<u64> {
        Some(self.established.load(Ordering::Relaxed)).filter(|outputs| *outputs > 0)
    }

    /// Returns the expected tokens per unit of size for each kind of prompt content.
    pub(in crate::layer) fn densities(&self) -> Densities {
        self.densities.each_ref().map(|density| f64::from_bits(density.load(Ordering::Relaxed)))
    }

    /// Like [`Self::densities`], but a few cache misses do not outweigh all hits.
    pub(in crate::layer) fn unweighted_densities(&self) -> Densities {
        self.unweighted_densities.each_ref().map(|density| f64::from_bits(density.load(Ordering::Relaxed)))
    }

    /// Returns what the parts of recent prompts were charged.
    pub(super) fn parts(&self) -> PromptHistory {
        self.lock().parts
    }

    /// Returns the plain mean of the known outputs.
    pub(in crate::layer) fn unweighted_output(&self) -> u64 {
        self.unweighted_output.load(Ordering::Relaxed)
    }

    /// Returns the mean usage. It predicts refunds and is never used to size a reservation.
    pub(in crate::layer) fn mean(&self) -> Mean {
        let samples = self.lock();
        let Sums { outputs, prompts, bounds, cached } = samples.sums;
        let count = samples.ring.len() as f64;
        // The initial estimates count as further samples, so the means are defined before the first response.
        let size = bounds as f64 + PRIOR_PROMPT_SIZE;

        let output = (outputs as f64 + PRIOR_WEIGHT * FIRST_MEAN_OUTPUT as f64) / (count + PRIOR_WEIGHT);
        let density = (prompts as f64 + PRIOR_PROMPT_SIZE * FIRST_MEAN_DENSITY) / size;
        Mean { output: output as u64, density, cached_density: cached as f64 / size }
    }

    /// Returns the mean output, unless no response has ended yet.
    pub(in crate::layer) fn known_mean_output(&self) -> Option<u64> {
        let is_known = !self.lock().ring.is_empty();
        is_known.then(|| self.mean().output)
    }

    /// Returns a high output estimate, at most `max`, for a request that is queued behind `in_flight` choices. It is
    /// available from the first response on.
    ///
    /// Short responses finish first, so the observed outputs are scaled up, by as much as 10 if only one in ten has
    /// finished. With fewer than [`MIN_HISTORY`] samples the factor is at least `sqrt(MIN_HISTORY / samples)`, which is
    /// 2 for 5 samples. The increase fades to zero as the output approaches half of `max`, because such a response is
    /// not a short one.
    pub(in crate::layer) fn long_output_behind(&self, in_flight: u64, max: u64) -> Option<u64> {
        let samples = self.lock();
        // Until there are enough samples for the 90th percentile, the longest output so far takes its place.
        let longest = || samples.ring.iter().take(MIN_HISTORY).filter_map(|(used, _)| used.output).max();
        let output = self.long_output().or_else(longest)?.max(1) as f64;

        let ended = samples.seen as f64;
        let factor = (1.0 + in_flight as f64 / ended).max((MIN_HISTORY as f64 / ended).sqrt());
        let shortness = (1.0 - 2.0 * output / max as f64).max(0.0);
        Some(((output + output * (factor - 1.0) * shortness).round() as u64).min(max))
    }

    /// Records the usage of a response to a prompt with these sizes.
    pub(in crate::layer) fn learn(&self, used: Used, sizes: &Sizes, parts: PromptParts) {
        // There is a sample only if one kind of content dominates the prompt, because only the total is reported.
        let sample = sizes.sample(used.prompt, &self.densities());
        let mut samples = self.lock();
        samples.push(used, sample);
        samples.parts.record(parts, used.prompt);

        // Updates are batched to save time, unless the history is short or an overrun suggests different traffic.
        let is_overrun = used.output > Some(self.output().saturating_mul(OVERRUN_FACTOR));
        if is_overrun || samples.seen <= MIN_HISTORY as u64 || samples.seen.is_multiple_of(RELEARN_EVERY) {
            self.update_estimates(&samples);
        } else if sample.is_some_and(|sample| sample.kind != Kind::Text) {
            // Update immediately, because samples of other kinds than text may be too rare to batch.
            self.update_densities(&samples);
        }
    }

    /// Recomputes all cached estimates from the samples.
    fn update_estimates(&self, samples: &Samples) {
        let mut outputs = samples.outputs();
        let count = outputs.len();
        let mean = (samples.sums.outputs as u64).div_ceil(count.max(1) as u64);
        self.unweighted_output.store(mean.max(1), Ordering::Relaxed);

        let mut nth_shortest = |place: usize| *outputs.select_nth_unstable(place).1;
        // Zero means that the 90th percentile is unknown, so a known one is at least 1.
        if count >= MIN_HISTORY {
            self.long_output.store(nth_shortest(count * 9 / 10).max(1), Ordering::Relaxed);
        }
        // Outputs are clamped at their 99th percentile, or a single outlier would outweigh all others.
        let longest = (count * 99 / 100).checked_sub(1).map_or(u64::MAX, nth_shortest);

        // The initial guess counts as a few further responses, until the history is established or full.
        let mut prior_weight = samples.prior_weight();
        if samples.is_established {
            self.established.store(count.max(1) as u64, Ordering::Relaxed);
            prior_weight = 0.0;
        }

        let mut weighted = CubeWeighted::default();
        for (used, _) in &samples.ring {
            let Some(output) = used.output else { continue };
            // Only the length within one window counts towards the weight.
            let per_window = (output as f64 / used.windows.max(1.0)).ceil() as u64;
            weighted.add(1, per_window.min(longest), output.min(longest), 1);
        }
        let output = weighted.with(prior_weight, self.guess.load(Ordering::Relaxed) as f64, 1.0).unwrap_or(0.0);
        // Subtract an epsilon, so that rounding errors do not raise the estimate when all outputs are equal.
        self.output.store(((output - 1e-6).ceil() as u64).max(1), Ordering::Relaxed);

        self.update_densities(samples);
    }

    /// Recomputes the plain and the weighted tokens per unit of size. The initial estimate counts as further samples.
    fn update_densities(&self, samples: &Samples) {
        let prior_weight = samples.prior_weight();
        for ((sums, first), density) in samples.prompt_sums.iter().zip(FIRST_DENSITIES).zip(&self.unweighted_densities)
        {
            let [tokens, size] = sums.map(|sum| sum as f64);
            let mean = (tokens + first * PRIOR_PROMPT_SIZE) / (size + PRIOR_PROMPT_SIZE);
            density.store(mean.to_bits(), Ordering::Relaxed);
        }

        for ((known, first), density) in samples.prompts.iter().zip(FIRST_DENSITIES).zip(&self.densities) {
            let weighted = known.with(prior_weight, first * PRIOR_PROMPT_SIZE, PRIOR_PROMPT_SIZE).unwrap_or(first);
            density.store(weighted.to_bits(), Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history() -> UsageHistory {
        UsageHistory::new(100)
    }

    fn text(history: &UsageHistory, used: Used) {
        history.learn(used, &Sizes { tokens: 0, of: [used.bound, 0, 0, 0] }, PromptParts::default());
    }

    /// Returns the expected output and the tokens per byte of text.
    fn expected(history: &UsageHistory) -> (u64, f64) {
        (history.output(), history.densities()[Kind::Text as usize])
    }

    fn learn(history: &UsageHistory, count: usize, output: u64) {
        (0..count).for_each(|_| {
            text(history, Used { bound: 4_000, prompt: 1_000, cached: 0, output: Some(output), windows: 0.0 })
        });
    }

    #[test]
    fn initial_estimate_fades_as_history_fills() {
        let history = history();
        assert_eq!(expected(&history), (100, 0.3));
        learn(&history, 2, 400);
        assert!((300..400).contains(&history.output()), "{:?}", expected(&history));
        learn(&history, 17, 10);
        assert!(history.output() > 300 && history.long_output().is_none());
        learn(&history, 1, 10);
        assert_eq!(history.long_output(), Some(400));
        learn(&history, 1_000, 10);
        assert_eq!(expected(&history), (10, 0.25));
    }

    #[test]
    fn in_flight_estimate_is_scaled_up_only_after_short_responses() {
        let behind = |ended, output, in_flight| {
            let history = history();
            learn(&history, ended, output);
            history.long_output_behind(in_flight, 4_000)
        };
        assert_eq!([behind(0, 0, 9), behind(5, 20, 0), behind(20, 20, 0)], [None, Some(40), Some(20)]);
        let outputs = [20, 1_000, 2_000, 3_000, 5_000].map(|output| behind(20, output, 40));
        assert_eq!(outputs, [60, 2_000, 2_000, 3_000, 4_000].map(Some));
        assert_eq!(behind(1, 1_000, u64::MAX), Some(4_000));
    }

    #[test]
    fn few_long_responses_dominate_the_estimate() {
        let history = history();
        learn(&history, 92, 100);
        learn(&history, 20, 8_000);
        // With eight long responses, the 90th percentile would be 100 and the plain mean 732.
        assert!((7_900..=8_000).contains(&history.output()), "{:?}", expected(&history));
    }

    #[test]
    fn responses_that_outlast_a_window_weigh_the_same() {
        let estimates = [12_000.0, 3_000.0].map(|tokens_per_window| {
            let history = history();
            for output in [3_000, 9_000].repeat(504) {
                let windows = output as f64 / tokens_per_window;
                text(&history, Used { bound: 400, prompt: 100, cached: 0, output: Some(output), windows });
            }
            history.output()
        });
        assert_eq!(estimates, [8_786, 6_000]);
    }

    #[test]
    fn longest_percent_of_responses_does_not_raise_the_estimate() {
        for (short, outliers) in [(1, 1), (19, 1), (90, 1), (990, 10)] {
            let history = history();
            learn(&history, short, 100);
            learn(&history, outliers, 20_000);
            assert_eq!(history.output(), 100);
            learn(&history, 1, 20_000);
            assert!(history.output() > 19_000, "{short}: {}", history.output());
        }
    }

    #[test]
    fn only_the_last_thousand_responses_count() {
        let history = history();
        learn(&history, 1_000, 900);
        learn(&history, 896, 5);
        assert_eq!(history.long_output(), Some(900));
        learn(&history, 112, 5);
        assert_eq!((history.long_output(), history.output()), (Some(5), 5));
    }

    #[test]
    fn extreme_values_are_fully_evicted() {
        let history = history();
        (0..1_008).for_each(|_| {
            text(&history, Used { bound: u64::MAX, prompt: u64::MAX, cached: 0, output: Some(u64::MAX), windows: 0.0 })
        });
        assert_eq!(expected(&history), (CubeWeighted::LARGEST, 1.0));
        learn(&history, 1_008, 7);
        assert_eq!(expected(&history), (7, 0.25));
    }

    #[test]
    fn large_prompts_dominate_the_density() {
        let history = history();
        for _ in 0..50 {
            text(&history, Used { bound: 16, prompt: 8, cached: 0, output: None, windows: 0.0 });
            text(&history, Used { bound: 80_000, prompt: 20_000, cached: 0, output: None, windows: 0.0 });
        }
        assert!((expected(&history).1 - 0.25).abs() < 0.001);
        // No output was recorded, so the initial estimate still applies.
        assert_eq!((history.output(), history.long_output()), (100, None));
    }
}
