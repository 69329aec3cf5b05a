//! The bounds and estimates of a prompt's tokens at one deployment.

use super::{Meter, PromptTokens, Reserve};
use crate::Unit;
use crate::layer::dialect::prompt_size::{Densities, FIRST_DENSITIES, KINDS, Kind, Sizes};
use crate::layer::estimate::prompt_bound::Prompts;
use crate::layer::provider::accounting::Counted;
use crate::layer::tuning::{GUESSED_INPUT_DIVISOR, PROMPT_TOLERANCE_DIVISOR, SMALL_REQUEST_DIVISOR};

/// The tokens that a prompt's files add to its [`PromptTokens`].
#[derive(Default)]
struct FileTokens {
    expected: u64,
    /// What a provider that counts on arrival is taken to count, apart from `guessed`.
    on_arrival: u64,
    /// What such a provider counts for files of which only the size is known.
    guessed: u64,
    /// What must fit into the limit.
    least: u64,
}

impl Meter {
    /// Sizes a prompt from this deployment's history. A density is the tokens per unit of size of one kind of content.
    pub(super) fn prompt(&self, prompts: &Prompts) -> PromptTokens {
        let bound = self.prompt_bound(prompts);
        let sizes = self.sizes(prompts);
        let learned = self.densities(prompts);
        let capacity = self.capacity(&[Unit::Tokens, Unit::InputTokens]);
        // `by_size` is the estimate of the files from their size, and `unseen` that of content stored at the upstream.
        let [all_text, images, by_size, unseen] = KINDS.map(|kind| sizes.expected_of(kind, &learned));

        // The model may not read the text in unknown fields, so that takes at most a third of the limit.
        let known = prompts.without_guesses();
        let known_sizes = self.sizes(&known);
        let known_text = known_sizes.expected_of(Kind::Text, &learned);
        let text = all_text.min(known_text.saturating_add(capacity / GUESSED_INPUT_DIVISOR));

        let has_files = sizes.of[Kind::Files as usize] > 0;
        let files = if has_files { self.files(prompts, by_size, capacity) } else { FileTokens::default() };

        // With a discount, the densities may be those of cached conversations.
        let is_discounted = self.metering.has_cache_discount();
        let uncached = if is_discounted { self.history.parts().of_uncached_text(self.parts(&known)) } else { 0 };

        let lower_unseen = lower(&sizes, Kind::Unseen, unseen);
        // A provider that counts on arrival refunds nothing, so a guess takes at most 5% of the limit there.
        let guessed = files.guessed.saturating_add(lower_unseen).min(capacity / SMALL_REQUEST_DIVISOR);

        // Content stored at the upstream has no true bound, so its learned size applies to small requests too.
        let unseen = unseen.min((capacity / GUESSED_INPUT_DIVISOR).max(lower_unseen));
        let beyond = if self.metering.reserve == Reserve::Auto { unseen - lower_unseen } else { 0 };
        let may_hide_input = prompts.fingerprint != 0 && sizes.of[Kind::Unseen as usize] == 0;
        let hidden = if may_hide_input { self.history.parts().of_hidden(self.parts(prompts), capacity) } else { 0 };
        let most = bound.saturating_add(beyond).saturating_add(hidden);

        // Cached text may be free.
        let least_text = if self.metering.cached_input.is_some() {
            0
        } else {
            lower(&known_sizes, Kind::Text, known_text).min(bound)
        };

        // `sizes.tokens` is input that is given as token ids, which needs no estimate.
        let sum = |parts: &[u64]| parts.iter().fold(sizes.tokens, |sum, part| sum.saturating_add(*part));
        PromptTokens {
            bound: most,
            known_bound: self.prompt_bound(&known),
            floor: prompts.floor,
            expected: sum(&[text, images, unseen, hidden]).max(uncached).saturating_add(files.expected).min(most),
            // A provider that counts on arrival has not run its tools by then.
            estimated: sum(&[text, images, guessed, files.on_arrival])
                .min(bound.saturating_sub(prompts.guessed_for_tools)),
            // Estimates are slightly above the mean, so only 80% of the text's estimate must fit.
            least: sum(&[least_text - least_text / PROMPT_TOLERANCE_DIVISOR, files.least.min(bound)]),
        }
    }

    /// Sizes a prompt's files, for which the deployment's densities expect `by_size` tokens.
    fn files(&self, prompts: &Prompts, by_size: u64, capacity: u64) -> FileTokens {
        let parts = self.parts(prompts);
        let history = self.history.parts();

        // The densities may be those of other files, which say nothing about pages.
        let by_pages = if parts.has_pages { history.of_new_files(parts) } else { 0 };
        let expected = by_size.max(by_pages).min(history.most_for_files(capacity));

        let files = FileTokens { expected, ..FileTokens::default() };
        // At a provider that counts on arrival, only a bound or counted pages are reserved in full. Bytes give a guess.
        if self.metering.reserve == Reserve::Bound {
            let bound = prompts.bound_of_files(self.image_rule);
            FileTokens { on_arrival: bound, least: bound, ..files }
        } else if parts.has_pages {
            FileTokens { on_arrival: expected, ..files }
        } else {
            FileTokens { guessed: lower(&self.sizes(prompts), Kind::Files, expected), ..files }
        }
    }

    /// Returns the tokens that a prompt is expected to be charged for each unit of its size.
    fn densities(&self, prompts: &Prompts) -> Densities {
        // The weighted densities take every prompt for a cache miss, which is cheap only if a stream corrects it at once.
        // Where `max_tokens` is held, that is margin enough.
        let reserves_mean = self.metering.cached_input.is_some()
            && !prompts.is_settled_early
            && self.counting.on_arrival(0, 0).is_none()
            && (self.counting.counted == Counted::Held || self.repays_overruns(&[Unit::Tokens, Unit::InputTokens]));
        if reserves_mean { self.history.unweighted_densities() } else { self.history.densities() }
    }
}

/// Returns the lower of a learned estimate and the initial one. The history may come from very different requests, so
/// this applies where an estimate can reject a request or is never refunded.
fn lower(sizes: &Sizes, kind: Kind, learned: u64) -> u64 {
    learned.min(sizes.expected_of(kind, &FIRST_DENSITIES))
}
