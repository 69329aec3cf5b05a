//! Upper bounds on the tokens of an image, by model family and detail level.
//!
//! Invariant: for an unknown model, an image counts as much as for the most expensive known family, ignoring a few
//! extreme outliers.
//!
//! OpenAI's models count 512-pixel tiles or 32-pixel patches (platform.openai.com, "Images and vision"), and
//! Anthropic's count 28-pixel patches. Images are scaled down first, unless the model processes the original.

use serde::{Deserialize, Serialize};

/// The `detail` level that a request sets for an image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Detail {
    Low,
    High,
    Original,
    /// Chosen by the model.
    #[default]
    Auto,
}

impl Detail {
    pub(super) fn of(word: &str) -> Option<Self> {
        match word {
            "low" => Some(Self::Low),
            "high" => Some(Self::High),
            "original" => Some(Self::Original),
            "auto" => Some(Self::Auto),
            _ => None,
        }
    }
}

/// The number of images at each detail level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::layer) struct Images([u32; 4]);

/// A model's image token rule: an index into `FAMILIES`, or `None` for an unknown model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::layer) struct ImageTokens(Option<u8>);

/// A model family, and the maximum tokens of one image at each detail level.
struct Family {
    /// Prefixes of the model names, without the provider.
    names: &'static [&'static str],
    tokens: [u64; 4],
}

/// Tokens of an image that is not scaled down. This is the largest value that LiteLLM's counter assumes.
const ORIGINAL: u64 = 30_000 * 6 / 5;

/// The first match wins, so longer prefixes come first.
const FAMILIES: [Family; 10] = [
    Family { names: &["gpt-4o-mini"], tokens: tiles(2_833, 5_667) },
    Family { names: &["gpt-4.1-mini"], tokens: [6_636; 4] },
    Family { names: &["gpt-4.1-nano", "o4-mini", "gpt-5-mini", "gpt-5-nano"], tokens: [3_779; 4] },
    Family { names: &["gpt-5.1"], tokens: tiles(85, 170) },
    Family { names: &["gpt-5.2", "gpt-5.3"], tokens: [4_916, 4_916, ORIGINAL, 4_916] },
    // An original has at most 10,000 patches.
    Family { names: &["gpt-5.4"], tokens: [4_916, 3_000, 12_000, 3_000] },
    Family { names: &["gpt-5.5"], tokens: [308, 3_000, 12_000, 12_000] },
    // gpt-5.6 and later.
    Family { names: &["gpt-5.", "gpt-6"], tokens: [308, 3_000, ORIGINAL, ORIGINAL] },
    Family { names: &["gpt-4", "gpt-5", "o1", "o3", "chatgpt-4o"], tokens: tiles(85, 170) },
    Family { names: &["claude"], tokens: [4_784; 4] },
];

/// Tokens for all other models, including custom names chosen by an operator.
const UNKNOWN: [u64; 4] = [5_000, 5_000, ORIGINAL, 5_000];

/// The least that a PDF's page adds to the upper bound, for the image that a provider makes of it. Claude charges about
/// 1,600 tokens for that, and Gemini at most 1,120.
const MIN_PAGE_TOKENS: u64 = 3_000;

/// Returns the tokens for models that process a thumbnail plus up to eight tiles.
const fn tiles(picture: u64, tile: u64) -> [u64; 4] {
    let all = picture + 8 * tile;
    [picture, all, all, all]
}

impl Images {
    pub(super) const NONE: Self = Self([0; 4]);

    pub(super) fn one(detail: Detail) -> Self {
        let mut images = Self::NONE;
        images.0[detail as usize] = 1;
        images
    }

    pub(super) fn plus(self, other: Self) -> Self {
        Self(std::array::from_fn(|detail| self.0[detail].saturating_add(other.0[detail])))
    }

    /// Returns an upper bound on the images' tokens under a model's rule.
    pub(in crate::layer) fn tokens(self, rule: ImageTokens) -> u64 {
        self.0.iter().zip(rule.tokens()).map(|(images, tokens)| u64::from(*images) * tokens).sum()
    }

    /// Returns the expected tokens for images of typical size. `auto` counts as `high`, because few images are large
    /// enough to cost more.
    pub(in crate::layer) fn usual_tokens(self, rule: ImageTokens) -> u64 {
        let [low, high, original, auto] = self.0;
        Self([low, high.saturating_add(auto), original, 0]).tokens(rule).min(self.tokens(rule))
    }
}

impl ImageTokens {
    pub(in crate::layer) fn of(model: &str) -> Self {
        let name = model.rsplit('/').next().unwrap_or(model);
        let index = FAMILIES.iter().position(|family| family.names.iter().any(|known| name.starts_with(known)));
        Self(index.map(|index| index as u8))
    }

    /// Returns this rule, or `other` if the model's family is unknown.
    pub(in crate::layer) fn or(self, other: Self) -> Self {
        Self(self.0.or(other.0))
    }

    /// Returns the upper bound of the image of a PDF's page.
    pub(super) fn page_tokens(self) -> u64 {
        let of_family = if self.0.is_some() { self.tokens()[Detail::High as usize] } else { 0 };
        of_family.max(MIN_PAGE_TOKENS)
    }

    fn tokens(self) -> [u64; 4] {
        self.0.and_then(|index| FAMILIES.get(usize::from(index))).map_or(UNKNOWN, |family| family.tokens)
    }
}
