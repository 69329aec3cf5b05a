//! The upper bounds of a request's prompt, one for each tokenizer that a deployment counts with.
//!
//! Knows in which threads text may be counted. Must not know how text is counted or who asks. The invariant it keeps: a
//! runtime thread never counts for longer than a short prompt takes, and longer ones are offloaded.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::layer::dialect::prompt_size::{Kind, Sizes};
use crate::layer::dialect::{Bulk, Call, Dialect, Images, Prompt, Sight};
use crate::layer::offload::{Turns, offload};
use crate::layer::tokenizer::Tokenizer;

/// The most bytes that are counted on the runtime's thread, which saves two thread switches. That takes at most 1 ms
/// for English and 5 ms for the worst text (docs/decisions/0010). Longer bodies are counted on a blocking thread.
const INLINE_BYTES: usize = 30 << 10;

/// How many times as long the worst non-ASCII text takes per byte as the worst ASCII.
const NON_ASCII_FACTOR: usize = 30;

/// The bounds of one prompt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prompts {
    sizes: Sizes,
    images: Images,
    /// That of the model which the caller names. Images count by it in the three bounds.
    sight: Sight,
    bytes: u64,
    o200k: Option<u64>,
    cl100k: Option<u64>,
    only_counted: bool,
}

impl Prompts {
    /// Returns the bound of a prompt of text, by its bytes alone.
    pub fn new(call: &Call) -> Self {
        Self { sizes: Prompt::text(call.prompt).sizes(), bytes: call.prompt, ..Self::default() }
    }

    /// Returns the bounds of a text: by bytes, by `o200k` and by `cl100k`.
    pub fn found([bytes, o200k, cl100k]: [u64; 3]) -> Self {
        Self { sizes: Prompt::text(bytes).sizes(), bytes, o200k: Some(o200k), cl100k: Some(cl100k), ..Self::default() }
    }

    /// Returns whether the request only counts tokens, which costs nothing.
    pub fn are_only_counted(&self) -> bool {
        self.only_counted
    }

    /// Returns the bounds by these tokenizers. Dropping the future changes nothing.
    pub async fn count(
        dialect: &Arc<dyn Dialect>,
        (call, prompt): (&Call, Prompt),
        wanted: impl IntoIterator<Item = Tokenizer>,
    ) -> Self {
        Self::count_outline(dialect, (call, prompt), &Bulk::default(), wanted, || None).await
    }

    /// Returns the same for a call whose body is an outline. `turns` returns its caller's, if counting takes long.
    pub async fn count_outline(
        dialect: &Arc<dyn Dialect>,
        (call, prompt): (&Call, Prompt),
        bulk: &Bulk,
        wanted: impl IntoIterator<Item = Tokenizer>,
        turns: impl Fn() -> Option<Turns>,
    ) -> Self {
        if dialect.only_counts() {
            return Self { only_counted: true, ..Self::new(call) };
        }
        let mut o200k = false;
        let mut cl100k = false;
        for tokenizer in wanted {
            o200k |= tokenizer == Tokenizer::O200k;
            cl100k |= tokenizer == Tokenizer::Cl100k;
        }
        let mut prompts =
            Self { sizes: prompt.sizes(), images: prompt.images, sight: prompt.sight(&call.model), ..Self::new(call) };
        if o200k {
            prompts.o200k = count(dialect, (call, bulk), Tokenizer::O200k, &turns).await;
        }
        if cl100k {
            prompts.cl100k = count(dialect, (call, bulk), Tokenizer::Cl100k, &turns).await;
        }
        prompts
    }

    /// Returns the bound by a tokenizer; by bytes if it was not counted.
    pub fn by(&self, tokenizer: Tokenizer) -> u64 {
        let counted = match tokenizer {
            Tokenizer::Bytes => None,
            Tokenizer::O200k => self.o200k,
            Tokenizer::Cl100k => self.cl100k,
        };
        counted.unwrap_or(self.bytes)
    }

    /// Returns the bound by a tokenizer for a deployment whose model sees images so. Names can mislead, so the larger one counts.
    pub(in crate::layer) fn bound(&self, tokenizer: Tokenizer, sight: Sight) -> u64 {
        let [named, real] = [self.sight, sight.or(self.sight)].map(|sight| self.images.tokens(sight));
        self.by(tokenizer).saturating_add(real.saturating_sub(named))
    }

    /// Returns how much the prompt has of each kind, for such a deployment.
    pub(in crate::layer) fn sizes(&self, sight: Sight) -> Sizes {
        let mut sizes = self.sizes;
        sizes.of[Kind::Images as usize] = self.images.usual_tokens(sight.or(self.sight));
        sizes
    }
}

async fn count(
    dialect: &Arc<dyn Dialect>,
    (call, bulk): (&Call, &Bulk),
    tokenizer: Tokenizer,
    turns: &impl Fn() -> Option<Turns>,
) -> Option<u64> {
    let length = bulk.length(&call.body);
    let cost = || match bulk.is_empty() {
        true => cost(&call.body),
        false => bulk.pieces(call.body.clone()).iter().map(|piece| cost(piece)).sum(),
    };
    if length <= INLINE_BYTES && cost() <= INLINE_BYTES && tokenizer.is_loaded() {
        return Some(dialect.outline_prompt(call, bulk, tokenizer));
    }
    let (dialect, call, bulk) = (dialect.clone(), call.clone(), bulk.clone());
    Box::pin(offload(length, turns(), move || dialect.outline_prompt(&call, &bulk, tokenizer))).await
}

/// Returns how many bytes of ASCII take as long to count as this body may.
fn cost(body: &[u8]) -> usize {
    // A JSON escape such as `\u4e2d` stands for up to three bytes.
    let escapes = body.windows(2).filter(|pair| pair == br"\u").count();
    let non_ascii = body.iter().filter(|byte| !byte.is_ascii()).count() + 3 * escapes;
    body.len() + non_ascii * (NON_ASCII_FACTOR - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_that_may_be_slow_to_count_leaves_the_runtimes_thread() {
        for (unit, quick, slow) in [("a", 30_000, 31_000), ("中", 340, 350), (r"\u4e2d", 330, 340)] {
            assert_eq!([quick, slow].map(|times| cost(unit.repeat(times).as_bytes()) <= INLINE_BYTES), [true, false]);
        }
    }
}
