//! Upper bounds on a request's prompt, one for each tokenizer that its deployments use.
//!
//! Invariant: only short prompts are tokenized on a runtime thread. Longer ones are offloaded.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::prompt_history::{Caching, PromptParts};
use crate::layer::dialect::conversation::NewSizes;
use crate::layer::dialect::prompt_size::{FIRST_DENSITIES, KINDS, Kind, Sizes};
use crate::layer::dialect::{Bulk, Call, Dialect, ImageTokens, Images, Pdfs, Prompt};
use crate::layer::offload::{OffloadPermits, offload};
use crate::layer::tokenizer::Tokenizer;
use crate::layer::tuning::{DEFAULT_CONTEXT_WINDOW, TOKENS_PER_BYTE};

/// Maximum bytes tokenized on the runtime thread, which saves two thread switches. This takes at most 1 ms for English
/// and 5 ms for worst-case text (docs/decisions/0010). Longer bodies are tokenized on a blocking thread.
const INLINE_BYTES: usize = 30 << 10;

/// Ratio of the worst-case tokenizing time per byte of non-ASCII text to that of ASCII.
const NON_ASCII_FACTOR: usize = 30;

/// The upper bounds of one prompt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prompts {
    sizes: Sizes,
    /// The part of the prompt that the provider's cache is unlikely to have.
    new: NewSizes,
    /// Whether the request is known to have no `cache_control`.
    lacks_cache_marker: bool,
    pdfs: Pdfs,
    /// The part of the text that is in files. No tokenizer counts it.
    text_in_files: u64,
    images: Images,
    /// The image token rule of the model that the caller named. All three bounds include images by this rule.
    image_tokens: ImageTokens,
    bytes: u64,
    o200k: Option<u64>,
    cl100k: Option<u64>,
    /// The part of each bound that is a guess, which never makes a request too large.
    guessed: u64,
    /// The parts of that guess which are for the text in unknown fields, and for hosted tools.
    guessed_text: u64,
    pub(super) guessed_for_tools: u64,
    /// Whether a deployment's guess of the tokens of an image is left out too.
    is_without_guesses: bool,
    /// See [`Prompt::fingerprint`].
    pub(super) fingerprint: u32,
    /// The least that is reserved as the bound, if the limit has room for it. It is not part of the bounds.
    pub(in crate::layer) floor: u64,
    only_counted: bool,
    /// Whether the upstream runs tools and adds their results to the prompt.
    pub(in crate::layer) has_server_tools: bool,
    /// Whether the request asks for a stream, and does not run in the background.
    pub(crate) is_stream: bool,
    /// Whether the request asks for a speed or a tier that the provider limits separately.
    pub(crate) has_own_tier: bool,
    /// Whether the prompt's reservation will be replaced when its stream begins. Python settles only at the end.
    #[serde(skip)]
    pub(super) is_settled_early: bool,
    /// The number of inputs that must each fit the context window, or 0 if that is unknown.
    inputs: u32,
    context_window: Option<u64>,
    /// The context window that the request enables, if that is larger than the listed one.
    pub(crate) extended_window: u64,
}

impl Prompts {
    /// Returns the bound of a text-only prompt, counting one token per byte.
    pub fn new(call: &Call) -> Self {
        Self { sizes: Prompt::text(call.prompt).sizes(), bytes: call.prompt, ..Self::default() }
    }

    /// Returns the bounds of a text from precomputed counts: bytes, `o200k` and `cl100k`.
    pub fn found([bytes, o200k, cl100k]: [u64; 3]) -> Self {
        Self { sizes: Prompt::text(bytes).sizes(), bytes, o200k: Some(o200k), cl100k: Some(cl100k), ..Self::default() }
    }

    /// Declares that a text-only prompt ends with these bytes of new text and of a new file, for simulated requests.
    pub fn ending_with(mut self, text: u32, file: u32) -> Self {
        self.sizes.of = [self.bytes.saturating_sub(file.into()), 0, file.into(), 0];
        Self { new: [text, 0, file, 0], ..self }
    }

    /// Declares that the file of [`Prompts::ending_with`] is a PDF with this many pages, for simulated requests.
    pub fn with_pages(mut self, pages: u64) -> Self {
        self.pdfs = Pdfs { pages, unused_pages: 0, bytes: self.sizes.of[Kind::Files as usize] };
        self.new[Kind::Files as usize] = u32::try_from(self.pdfs.size_of_files(0)).unwrap_or(u32::MAX);
        Self { bytes: self.bytes.saturating_add(self.pdfs.allowance(self.image_tokens)), ..self }
    }

    /// Declares that a simulated request has no `cache_control`.
    pub fn without_cache_marker(self) -> Self {
        Self { lacks_cache_marker: true, ..self }
    }

    /// Sets whether the pod will read a stream that begins with the prompt's tokens.
    pub fn reported_early(self, is_reported_early: bool) -> Self {
        Self { is_settled_early: is_reported_early && !self.has_server_tools, ..self }
    }

    /// Returns whether the request only counts tokens, which costs nothing.
    pub fn are_only_counted(&self) -> bool {
        self.only_counted
    }

    /// Returns whether the request's response describes the limits that ordinary requests have at the provider.
    pub fn shows_limits(&self, is_success: bool) -> bool {
        !self.only_counted && (is_success || !self.has_own_tier)
    }

    /// Computes the bounds with the `wanted` tokenizers. This is cancel safe.
    pub async fn count(
        dialect: &Arc<dyn Dialect>,
        (call, prompt): (&Call, Prompt),
        wanted: impl IntoIterator<Item = Tokenizer>,
    ) -> Self {
        Self::count_outline(dialect, (call, prompt), &Bulk::default(), wanted, || None).await
    }

    /// Like [`Prompts::count`], for a call whose body is an outline. `turns` returns the caller's semaphore, and is
    /// called only if the work is offloaded.
    pub async fn count_outline(
        dialect: &Arc<dyn Dialect>,
        (call, prompt): (&Call, Prompt),
        bulk: &Bulk,
        wanted: impl IntoIterator<Item = Tokenizer>,
        turns: impl Fn() -> Option<OffloadPermits>,
    ) -> Self {
        Self::uncounted(&**dialect, call, prompt).counted(dialect, call, bulk, wanted, turns).await
    }

    /// Returns the bounds that need no tokenizer.
    pub(crate) fn uncounted(dialect: &dyn Dialect, call: &Call, prompt: Prompt) -> Self {
        if dialect.only_counts() {
            return Self { only_counted: true, ..Self::new(call) };
        }

        Self {
            sizes: prompt.sizes(),
            new: prompt.new,
            lacks_cache_marker: !prompt.has_cache_marker,
            pdfs: prompt.pdfs,
            text_in_files: prompt.text_in_files(),
            images: prompt.images,
            has_server_tools: prompt.searches,
            is_stream: prompt.is_stream || dialect.always_streams(),
            has_own_tier: prompt.has_own_tier,
            inputs: prompt.inputs,
            guessed: prompt.guessed_content().saturating_add(prompt.guessed_text),
            guessed_text: prompt.guessed_text,
            guessed_for_tools: prompt.guessed_for_tools(),
            fingerprint: prompt.fingerprint,
            floor: prompt.floor.into(),
            image_tokens: prompt.image_rule(&call.model),
            ..Self::new(call)
        }
    }

    /// Adds the bounds of the `wanted` tokenizers.
    pub(crate) async fn counted(
        mut self,
        dialect: &Arc<dyn Dialect>,
        call: &Call,
        bulk: &Bulk,
        wanted: impl IntoIterator<Item = Tokenizer>,
        turns: impl Fn() -> Option<OffloadPermits>,
    ) -> Self {
        let mut o200k = false;
        let mut cl100k = false;
        if !self.only_counted {
            for tokenizer in wanted {
                o200k |= tokenizer == Tokenizer::O200k;
                cl100k |= tokenizer == Tokenizer::Cl100k;
            }
        }

        if o200k {
            self.o200k = count(dialect, call, bulk, Tokenizer::O200k, &turns).await;
        }
        if cl100k {
            self.cl100k = count(dialect, call, bulk, Tokenizer::Cl100k, &turns).await;
        }
        self
    }

    /// Limits each input to the largest context window of the models that may read it. `None` is an unknown one.
    pub(crate) fn within(self, windows: impl IntoIterator<Item = Option<u64>>) -> Self {
        let context_window = windows.into_iter().map(|window| window.unwrap_or(DEFAULT_CONTEXT_WINDOW)).max();
        Self { context_window, ..self }
    }

    /// Returns the bounds of what the prompt is known to have.
    pub(in crate::layer) fn without_guesses(&self) -> Self {
        let known = |bound: u64| bound.saturating_sub(self.guessed);
        let [text, images, files, _] = self.sizes.of;
        Self {
            sizes: Sizes { of: [text.saturating_sub(self.guessed_text), images, files, 0], ..self.sizes },
            bytes: known(self.bytes),
            o200k: self.o200k.map(known),
            cl100k: self.cl100k.map(known),
            is_without_guesses: true,
            guessed: 0,
            guessed_text: 0,
            guessed_for_tools: 0,
            floor: 0,
            ..*self
        }
    }

    /// Returns the tokens of the prompt's text, if this tokenizer has counted any of it.
    pub(in crate::layer) fn counted_text(&self, tokenizer: Tokenizer) -> Option<u64> {
        // Only text is tokenized, so the whole difference between the two bounds belongs to it.
        let saved = self.bytes.saturating_sub(self.by(tokenizer));
        let outside_files = self.sizes.of[Kind::Text as usize].saturating_sub(self.text_in_files);
        let in_files = (self.text_in_files as f64 * TOKENS_PER_BYTE) as u64;
        (saved > 0).then(|| outside_files.saturating_sub(saved) + in_files)
    }

    /// Returns the bound for a tokenizer, or the byte-based bound if that tokenizer was not run.
    pub fn by(&self, tokenizer: Tokenizer) -> u64 {
        let counted = match tokenizer {
            Tokenizer::Bytes => None,
            Tokenizer::O200k => self.o200k,
            Tokenizer::Cl100k => self.cl100k,
        };
        counted.unwrap_or(self.bytes)
    }

    /// Returns the bound for a deployment with this tokenizer and image token rule. The caller's model name may imply a
    /// different rule, so the larger result applies.
    pub(in crate::layer) fn bound(&self, tokenizer: Tokenizer, image_tokens: ImageTokens) -> u64 {
        let image_tokens = if self.is_without_guesses { image_tokens.unless_guessed() } else { image_tokens };
        let allowance = |rule| self.images.tokens(rule).saturating_add(self.pdfs.allowance(rule));
        // The stored bounds already include `named`, so only the excess of the deployment's own rule is added.
        let named = allowance(self.image_tokens);
        let real = allowance(image_tokens.or(self.image_tokens));
        let bound = self.by(tokenizer).saturating_add(real.saturating_sub(named));

        // No input can exceed the context window. `inputs` is 0 if their number is unknown.
        let window = self.context_window.unwrap_or(DEFAULT_CONTEXT_WINDOW).max(self.extended_window);
        if self.inputs == 0 { bound } else { bound.min(window.saturating_mul(self.inputs.into())) }
    }

    /// Returns the byte-based bound without files, whose bytes say little about their tokens.
    pub(in crate::layer) fn bytes_without_files(&self) -> u64 {
        self.bytes.saturating_sub(self.bound_of_files(self.image_tokens))
    }

    /// Returns the upper bound of the files alone, for a deployment with this image token rule.
    pub(super) fn bound_of_files(&self, image_tokens: ImageTokens) -> u64 {
        let allowance = self.pdfs.allowance(image_tokens.or(self.image_tokens));
        self.sizes.of[Kind::Files as usize].saturating_add(allowance)
    }

    /// Divides the first estimate of a prompt with these `sizes` into its parts.
    pub(super) fn parts(&self, sizes: &Sizes, counted_text: Option<u64>, caching: Caching) -> PromptParts {
        let is_discounted = caching != Caching::NoDiscount;
        let is_unmarked = caching == Caching::WithMarkers && self.lacks_cache_marker;
        let has_pages = self.pdfs.are_most_of(self.sizes.of[Kind::Files as usize]);
        let mut parts = PromptParts {
            new: sizes.tokens,
            is_discounted,
            is_unmarked,
            has_pages,
            fingerprint: self.fingerprint,
            bound: self.bytes,
            ..PromptParts::default()
        };

        for kind in KINDS.into_iter().filter(|kind| sizes.of[*kind as usize] > 0) {
            let all = match (kind, counted_text) {
                (Kind::Text, Some(counted)) => counted,
                _ => sizes.expected_of(kind, &FIRST_DENSITIES),
            };
            let size = match kind {
                Kind::Images => self.images.usual_tokens(ImageTokens::default()),
                _ => sizes.of[kind as usize],
            };
            // Without a discount for cached content, all content counts as new.
            let share = f64::from(self.new[kind as usize]) / size as f64;
            let new = if is_discounted { all.min((all as f64 * share) as u64) } else { all };

            if kind == Kind::Files {
                // Without the marker that the cache needs, no file is taken for a hit.
                parts.new_files = if is_unmarked { all } else { new };
                parts.cached_files = all - parts.new_files;
            } else {
                parts.new = parts.new.saturating_add(new);
                parts.cached = parts.cached.saturating_add(all - new);
            }
        }
        parts
    }

    /// Returns the size of each content kind, for a deployment with this image token rule.
    pub(in crate::layer) fn sizes(&self, image_tokens: ImageTokens) -> Sizes {
        let mut sizes = self.sizes;
        sizes.of[Kind::Images as usize] = self.images.usual_tokens(image_tokens.or(self.image_tokens));
        sizes.of[Kind::Files as usize] = self.pdfs.size_of_files(sizes.of[Kind::Files as usize]);
        sizes
    }
}

/// Counts a prompt with one tokenizer: on this thread if that is cheap, and otherwise on a blocking thread.
async fn count(
    dialect: &Arc<dyn Dialect>,
    call: &Call,
    bulk: &Bulk,
    tokenizer: Tokenizer,
    turns: &impl Fn() -> Option<OffloadPermits>,
) -> Option<u64> {
    let length = bulk.length(&call.body);
    let cost = || {
        if bulk.is_empty() {
            cost(&call.body)
        } else {
            bulk.chunks(call.body.clone()).iter().map(|piece| cost(piece)).sum()
        }
    };
    // The length is checked first, because `cost` scans the body. A tokenizer is never loaded on the runtime thread.
    if length <= INLINE_BYTES && cost() <= INLINE_BYTES && tokenizer.is_loaded() {
        return Some(dialect.outline_prompt(call, bulk, tokenizer));
    }

    let dialect = dialect.clone();
    let call = call.clone();
    let bulk = bulk.clone();
    Box::pin(offload(length, turns(), move || dialect.outline_prompt(&call, &bulk, tokenizer))).await
}

/// Returns the worst-case cost of tokenizing this body, in equivalent bytes of ASCII.
fn cost(body: &[u8]) -> usize {
    // A JSON escape such as `\u4e2d` stands for up to three bytes.
    let escapes = memchr::memmem::find_iter(body, br"\u").count();
    let non_ascii = body.iter().filter(|byte| !byte.is_ascii()).count() + 3 * escapes;
    // The length already counts each byte once.
    body.len() + non_ascii * (NON_ASCII_FACTOR - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_text_is_offloaded() {
        for (unit, quick, slow) in [("a", 30_000, 31_000), ("中", 340, 350), (r"\u4e2d", 330, 340)] {
            assert_eq!([quick, slow].map(|times| cost(unit.repeat(times).as_bytes()) <= INLINE_BYTES), [true, false]);
        }
    }
}
