//! What recent prompts were charged, for conversations, documents and files separately (docs/decisions/0100).
//!
//! Invariant: a prompt teaches only the ratio of its largest part, so cached conversations never make a document cheap.

use super::hidden_input::HiddenInput;
use super::moving_ratio::{KEPT, MovingRatio};
use crate::layer::tuning::{DENSE_FILE_FACTOR, GUESSED_INPUT_DIVISOR, HISTORY};

/// When a deployment charges less for a prompt that repeats an earlier one. The most favourable case is the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Caching {
    NoDiscount,
    /// Only if the request has a `cache_control`.
    WithMarkers,
    Automatic,
}

/// The first estimate of a prompt's tokens, in parts whose charges are unrelated.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::layer) struct PromptParts {
    /// What the provider's cache probably has, apart from files. Zero unless cached tokens are discounted.
    pub(super) cached: u64,
    pub(super) cached_files: u64,
    /// The rest, apart from files.
    pub(super) new: u64,
    pub(super) new_files: u64,
    /// Whether cached tokens are discounted.
    pub(super) is_discounted: bool,
    /// Whether the request lacks the marker that the cache needs. Then only a later gateway can make `cached` a hit.
    pub(super) is_unmarked: bool,
    /// Whether the files' estimate comes mostly from counted pages, and not from their bytes.
    pub(super) has_pages: bool,
    /// A hash of the names of the fields that may add input which the request does not show, or 0 if there are none.
    pub(super) fingerprint: u32,
    /// The upper bound of the whole prompt, without a tokenizer.
    pub(super) bound: u64,
}

impl PromptParts {
    pub(in crate::layer) fn files(self) -> u64 {
        self.cached_files.saturating_add(self.new_files)
    }

    pub(in crate::layer) fn without_files(self) -> u64 {
        self.cached.saturating_add(self.new)
    }

    pub(in crate::layer) fn total(self) -> u64 {
        self.without_files().saturating_add(self.files())
    }

    pub(in crate::layer) fn is_mostly_files(self) -> bool {
        self.new_files > self.new.max(self.all_cached())
    }

    pub(super) fn all_cached(self) -> u64 {
        self.cached.saturating_add(self.cached_files)
    }
}

/// The charge for each of the [`PromptParts`], as a multiple of its first estimate.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::layer) struct PromptHistory {
    /// With and without a cache marker.
    cached: [MovingRatio; 2],
    /// Without and with a discount for cached tokens.
    new: [MovingRatio; 2],
    /// About the largest recent size in each of `new`.
    largest_new: [u64; 2],
    /// For files that are estimated by their bytes, and by their pages.
    new_files: [MovingRatio; 2],
    /// What a prompt's files have recently cost. It rises at once, and falls halfway to each cheaper sample.
    file_tokens: u64,
    hidden: HiddenInput,
}

impl PromptHistory {
    /// Records the reported charge of a prompt.
    pub(in crate::layer) fn record(&mut self, parts: PromptParts, charged: u64) {
        // Only a charge above the bound proves that the upstream has added input.
        let has_hidden = parts.fingerprint != 0 && charged > parts.bound;
        let hidden = if has_hidden { charged.saturating_sub(parts.total()) } else { 0 };
        self.hidden.record(parts.fingerprint, hidden);
        let charged = charged - hidden;

        // One expensive file must not keep all later ones out, because a rejected file corrects nothing.
        self.file_tokens -= self.file_tokens / HISTORY as u64;

        // Only the total is reported. The largest part is taken to have cost what the other text is not expected to.
        let cached = self.of_cached_text(parts).unwrap_or(0);
        let beside_new = charged.saturating_sub(self.of_new(parts));
        if parts.is_mostly_files() {
            let tokens = beside_new.saturating_sub(cached);
            self.new_files[usize::from(parts.has_pages)].record(tokens, parts.new_files);
            self.file_tokens = tokens.max(tokens.midpoint(self.file_tokens));
        } else if parts.all_cached() > parts.new {
            self.cached[usize::from(parts.is_unmarked)].record(beside_new, parts.all_cached());
        } else {
            let index = usize::from(parts.is_discounted);
            self.new[index].record(charged.saturating_sub(cached), parts.new);
            // The maximum decays with each sample, so that an old large prompt is forgotten.
            self.largest_new[index] = parts.new.max((KEPT * self.largest_new[index] as f64) as u64);
        }
    }

    /// Records a prompt that was read but never reported, as a cache miss. The size of its files shows nothing.
    /// If it `is_repeated`, the earlier hits no longer describe the traffic.
    pub(in crate::layer) fn record_unreported(&mut self, parts: PromptParts, is_repeated: bool) {
        if is_repeated {
            self.cached = Default::default();
            // This is the ratio with a discount, which includes cache hits too.
            self.new[1] = MovingRatio::default();
        }

        // A miss costs the whole estimate of the text, or what the history expects if that is more.
        let parts = PromptParts { cached_files: 0, new_files: 0, ..parts };
        let learned = self.of_new(parts).saturating_add(self.of_cached_text(parts).unwrap_or(0));
        self.record(parts, learned.max(parts.total()));
    }

    /// Returns what the upstream is expected to add to the prompt. It takes at most a third of a limit, because a request
    /// that is never admitted would never correct it.
    pub(super) fn of_hidden(&self, parts: PromptParts, capacity: u64) -> u64 {
        self.hidden.of(parts.fingerprint).min(capacity / GUESSED_INPUT_DIVISOR)
    }

    /// Returns the expected charge for the cached parts under a limit, if any is known.
    pub(super) fn of_cached(&self, parts: PromptParts, capacity: u64) -> Option<u64> {
        // Index 0 is the ratio of marked prompts. An unmarked prompt has no cached files.
        let files = self.cached[0].of(parts.cached_files).unwrap_or(0).min(self.most_for_files(capacity));
        Some(self.of_cached_text(parts)?.saturating_add(files))
    }

    /// Returns the expected charge for the cached part without files. An unmarked one is a miss until hits are reported.
    fn of_cached_text(&self, parts: PromptParts) -> Option<u64> {
        let learned = self.cached[usize::from(parts.is_unmarked)].of(parts.cached);
        learned.or(parts.is_unmarked.then_some(parts.cached))
    }

    /// Returns whether earlier reports suggest that most of this prompt was read from the cache.
    pub(in crate::layer) fn expects_hit(&self, parts: PromptParts) -> bool {
        let Some(cached) = self.of_cached(parts, u64::MAX) else { return false };
        // It is a hit if the expected charge is less than half of the whole prompt.
        cached.saturating_add(parts.new).saturating_add(parts.new_files) < parts.total() / 2
    }

    /// Returns the expected charge for the text that the cache is not expected to have.
    pub(super) fn of_uncached_text(&self, parts: PromptParts) -> u64 {
        let unmarked = if parts.is_unmarked { self.of_cached_text(parts).unwrap_or(0) } else { 0 };
        self.of_new(parts).min(parts.new).saturating_add(unmarked.min(parts.cached))
    }

    /// Returns the expected charge for the new part. Such parts can share a cached prefix, but none longer than they were.
    pub(super) fn of_new(&self, parts: PromptParts) -> u64 {
        let index = usize::from(parts.is_discounted);
        let learned = |size| self.new[index].of(size).unwrap_or(size);
        // A learned discount applies only up to the largest recent size. The rest counts in full.
        let known = parts.new.min(self.largest_new[index]);
        learned(parts.new).max(learned(known).saturating_add(parts.new - known))
    }

    /// Returns the expected charge for the new files, before [`Self::most_for_files`] applies.
    pub(super) fn of_new_files(&self, parts: PromptParts) -> u64 {
        // Beside more text, the bytes are usually encrypted reasoning, whose cost is never learned.
        let factor = if parts.is_mostly_files() && !parts.has_pages { DENSE_FILE_FACTOR } else { 1 };
        let learned = self.new_files[usize::from(parts.has_pages)].of(parts.new_files);
        learned.unwrap_or(parts.new_files.saturating_mul(factor))
    }

    /// Returns the most that a prompt's files reserve of a limit. Providers' prices for a page differ tenfold, and a
    /// file that reserves too much to be admitted would never correct its estimate.
    pub(super) fn most_for_files(&self, capacity: u64) -> u64 {
        self.file_tokens.max(capacity / GUESSED_INPUT_DIVISOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(cached: u64, new: u64) -> PromptParts {
        PromptParts { cached, new, is_discounted: true, ..PromptParts::default() }
    }

    #[test]
    fn only_cached_documents_of_its_own_size_make_a_document_cheap() {
        let mut history = PromptHistory::default();
        let expected = [text(90_000, 500), text(0, 5_000), text(0, 60_000)].map(|parts| {
            (0..200).for_each(|_| history.record(parts, 500));
            history.of_new(text(0, 60_000)) / 100
        });
        assert_eq!(expected, [600, 555, 5]);
    }

    #[test]
    fn unmarked_prefix_is_a_miss_until_unmarked_prompts_report_hits() {
        let unmarked = PromptParts { is_unmarked: true, ..text(60_000, 100) };
        let mut history = PromptHistory::default();
        history.record(text(60_000, 100), 100);
        assert_eq!([text(60_000, 100), unmarked].map(|it| history.of_cached(it, 100_000)), [Some(0), Some(60_000)]);

        history.record(unmarked, 100);
        assert_eq!(history.of_cached(unmarked, 100_000), Some(0));
        assert_eq!(history.of_new(PromptParts { is_unmarked: true, ..text(0, 60_000) }), 60_000);
    }

    #[test]
    fn only_counted_pages_correct_the_estimate_of_pages() {
        let guessed = PromptParts { new_files: 60_000, ..text(0, 0) };
        let counted = PromptParts { has_pages: true, ..guessed };
        let mut history = PromptHistory::default();
        history.record(guessed, 1_000);
        assert_eq!(history.of_new_files(counted), 60_000);

        history.record(counted, 8_000);
        assert_eq!([guessed, counted].map(|it| history.of_new_files(it)), [1_000, 8_000]);
    }

    #[test]
    fn only_reported_files_raise_their_cap_and_it_falls_again() {
        let (mut history, file) = (PromptHistory::default(), PromptParts { new_files: 500_000, ..text(0, 0) });
        history.record_unreported(file, false);
        assert_eq!(history.most_for_files(90_000), 30_000);
        history.record(file, 80_000);
        assert_eq!(history.most_for_files(90_000), 80_000);
        (0..1_000).for_each(|_| history.record(text(0, 100), 100));
        assert_eq!(history.most_for_files(90_000), 30_000);
    }
}
