//! What recent prompts were charged, for conversations, documents and files separately (docs/decisions/0100).
//!
//! Invariant: a prompt teaches only the ratio of its largest part, so cached conversations never make a document cheap.

use crate::layer::tuning::{DENSE_FILE_FACTOR, GUESSED_INPUT_DIVISOR, HISTORY, MIN_HISTORY};

/// The weight that a moving average keeps with each new sample.
const KEPT: f64 = 1.0 - 1.0 / MIN_HISTORY as f64;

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

/// The ratio of two sums over about the last [`MIN_HISTORY`] samples.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct MovingRatio {
    tokens: f64,
    size: f64,
}

impl MovingRatio {
    pub(super) fn record(&mut self, tokens: u64, size: u64) {
        *self = Self { tokens: KEPT * self.tokens + tokens as f64, size: KEPT * self.size + size as f64 };
    }

    /// Returns the tokens for this size, unless there are no samples.
    pub(super) fn of(self, size: u64) -> Option<u64> {
        // The epsilon keeps rounding errors from raising the result when all samples are equal.
        (self.size > 0.0).then(|| (size as f64 * self.tokens / self.size - 1e-6).ceil() as u64)
    }
}

/// The charge for each of the [`PromptParts`], as a multiple of its first estimate.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::layer) struct PromptHistory {
    cached: MovingRatio,
    /// Without and with a discount for cached tokens.
    new: [MovingRatio; 2],
    /// About the largest recent size in each of `new`.
    largest_new: [u64; 2],
    new_files: MovingRatio,
    /// What a prompt's files have recently cost. It rises at once, and falls halfway to each cheaper sample.
    file_tokens: u64,
}

impl PromptHistory {
    /// Records the reported charge of a prompt.
    pub(in crate::layer) fn record(&mut self, parts: PromptParts, charged: u64) {
        // One expensive file must not keep all later ones out, because a rejected file corrects nothing.
        self.file_tokens -= self.file_tokens / HISTORY as u64;
        let cached = self.cached.of(parts.cached).unwrap_or(0);
        let beside_new = charged.saturating_sub(self.of_new(parts));
        if parts.is_mostly_files() {
            let tokens = beside_new.saturating_sub(cached);
            self.new_files.record(tokens, parts.new_files);
            self.file_tokens = tokens.max(tokens.midpoint(self.file_tokens));
        } else if parts.all_cached() > parts.new {
            self.cached.record(beside_new, parts.all_cached());
        } else {
            let index = usize::from(parts.is_discounted);
            self.new[index].record(charged.saturating_sub(cached), parts.new);
            self.largest_new[index] = parts.new.max((KEPT * self.largest_new[index] as f64) as u64);
        }
    }

    /// Records a prompt that was read but never reported, as a cache miss. The size of its files shows nothing.
    /// If it `is_repeated`, the earlier hits no longer describe the traffic.
    pub(in crate::layer) fn record_unreported(&mut self, parts: PromptParts, is_repeated: bool) {
        if is_repeated {
            (self.cached, self.new[1]) = Default::default();
        }
        let parts = PromptParts { cached_files: 0, new_files: 0, ..parts };
        let learned = self.of_new(parts).saturating_add(self.cached.of(parts.cached).unwrap_or(0));
        self.record(parts, learned.max(parts.total()));
    }

    /// Returns the expected charge for the cached parts under a limit, if any is known.
    pub(super) fn of_cached(&self, parts: PromptParts, capacity: u64) -> Option<u64> {
        let files = self.cached.of(parts.cached_files)?.min(self.most_for_files(capacity));
        Some(self.cached.of(parts.cached)?.saturating_add(files))
    }

    /// Returns the expected charge for the new part. Such parts can share a cached prefix, but none longer than they were.
    pub(super) fn of_new(&self, parts: PromptParts) -> u64 {
        let index = usize::from(parts.is_discounted);
        let learned = |size| self.new[index].of(size).unwrap_or(size);
        let known = parts.new.min(self.largest_new[index]);
        learned(parts.new).max(learned(known).saturating_add(parts.new - known))
    }

    /// Returns the expected charge for the new files, before [`Self::most_for_files`] applies.
    pub(super) fn of_new_files(&self, parts: PromptParts) -> u64 {
        let factor = if parts.is_mostly_files() { DENSE_FILE_FACTOR } else { 1 };
        self.new_files.of(parts.new_files).unwrap_or(parts.new_files.saturating_mul(factor))
    }

    /// Returns the most that a prompt's files reserve of a limit. Providers charge by the page, so their size says little.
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
