//! Upper bounds on the tokens of an image, by model family and detail level.
//!
//! Invariant: for an unknown model, an image counts as much as for the most expensive known family, ignoring a few
//! extreme outliers. An unknown model of OpenAI's may be its newest, so there it counts at least as much as for that.
//!
//! OpenAI's models count 512-pixel tiles or 32-pixel patches (platform.openai.com, "Images and vision"), and
//! Anthropic's count 28-pixel patches. Images are scaled down first, unless the model processes the original.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use crate::layer::provider::model_ids::is_numbered_by_openai;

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

/// A model's image token rule: an index into `FAMILIES`, one of the two guesses, or `None` for an unknown model.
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
static FAMILIES: [Family; 10] = [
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

/// Tokens for an unknown model of OpenAI's. Like the newest family, it may keep an image's original size by default.
const UNKNOWN_OF_OPENAI: [u64; 4] = [5_000, 5_000, ORIGINAL, ORIGINAL];

/// The prefix with which [`name_for_rules`] marks a model as OpenAI's.
const OF_OPENAI: &str = "openai:";

/// Returns the name that selects a deployment's rules. `model` is its `base_model`, or else the upstream's name for it.
/// `is_at_openai` says whether the upstream is OpenAI or Azure.
pub fn name_for_rules(model: &str, is_at_openai: bool) -> Cow<'_, str> {
    let is_openais = is_at_openai || is_numbered_by_openai(without_prefixes(model));
    if is_openais { format!("{OF_OPENAI}{model}").into() } else { model.into() }
}

/// Returns a name without its provider, and without the prefix of a fine-tuned model.
fn without_prefixes(model: &str) -> &str {
    let name = model.rsplit('/').next().unwrap_or(model);
    name.strip_prefix("ft:").unwrap_or(name)
}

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
    /// The guess for one unknown model of OpenAI's.
    const UNKNOWN_OF_OPENAI: Self = Self(Some(u8::MAX));
    /// The same guess, for a deployment at which each request names its model.
    const ANY_OF_OPENAI: Self = Self(Some(u8::MAX - 1));

    pub(in crate::layer) fn of(model: &str) -> Self {
        let of_openai = model.strip_prefix(OF_OPENAI);
        let name = without_prefixes(of_openai.unwrap_or(model));
        let index = FAMILIES.iter().position(|family| family.names.iter().any(|known| name.starts_with(known)));

        match index {
            None if of_openai.is_none() => Self(None),
            None if name.is_empty() || name.contains('*') => Self::ANY_OF_OPENAI,
            None => Self::UNKNOWN_OF_OPENAI,
            Some(index) => Self(Some(index as u8)),
        }
    }

    /// Returns this rule if it is that of a known family, and else that of any unknown model.
    pub(in crate::layer) fn unless_guessed(self) -> Self {
        if self.family().is_some() { self } else { Self::default() }
    }

    /// Returns a deployment's rule, or `named`, that of the model in the request, if it says more.
    pub(in crate::layer) fn or(self, named: Self) -> Self {
        let high = Detail::High as usize;
        let prefers_named = match self {
            Self(None) => true,
            Self::ANY_OF_OPENAI => named.family().is_some(),
            // The request may have named an alias, or a model that falls back to this one, so it never lowers the guess.
            Self::UNKNOWN_OF_OPENAI => named.tokens()[high] > self.tokens()[high],
            _ => false,
        };
        if prefers_named { named } else { self }
    }

    /// Returns the upper bound of the image of a PDF's page.
    pub(super) fn page_tokens(self) -> u64 {
        let of_family = self.family().map_or(0, |family| family.tokens[Detail::High as usize]);
        of_family.max(MIN_PAGE_TOKENS)
    }

    fn tokens(self) -> [u64; 4] {
        let guess = if self.0.is_some() { UNKNOWN_OF_OPENAI } else { UNKNOWN };
        self.family().map_or(guess, |family| family.tokens)
    }

    fn family(self) -> Option<&'static Family> {
        FAMILIES.get(usize::from(self.0?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_model_of_openai_counts_like_the_newest() {
        for (deployed, is_at_openai, requested, expected) in [
            ("prod", true, "prod", ORIGINAL),
            ("prod", true, "gpt-4o", ORIGINAL),
            ("prod", true, "gpt-4o-mini", 48_169),
            ("prod", false, "prod", 5_000),
            ("openai/gpt-9-lyra", false, "m", ORIGINAL),
            ("azure/eu/gpt-4o", true, "m", 1_445),
            ("ft:gpt-4o-2024-08-06:acme::x", true, "m", 1_445),
            ("claude-opus-5", true, "m", 4_784),
            ("*", true, "gpt-4o", 1_445),
            ("*", true, "lyra", ORIGINAL),
        ] {
            let rule = ImageTokens::of(&name_for_rules(deployed, is_at_openai)).or(ImageTokens::of(requested));
            assert_eq!(Images::one(Detail::Auto).tokens(rule), expected, "{requested} at {deployed}");
        }
    }
}
