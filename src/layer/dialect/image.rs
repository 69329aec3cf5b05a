//! The most tokens that an image of a prompt can be.
//!
//! Knows how many tokens each family of models makes of an image, for each detail. Must not know how a request asks for
//! a detail. The invariant it keeps: for an unknown model an image counts as much as for the dearest known family,
//! without the few that are far dearer.
//!
//! OpenAI's models count tiles of 512 pixels or patches of 32 (platform.openai.com, "Images and
//! vision"), Anthropic's patches of 28. An image is scaled down first, except where a model looks
//! at the original.

use serde::{Deserialize, Serialize};

/// How closely a model is to look at an image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Detail {
    Low,
    High,
    Original,
    /// As the model chooses.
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

/// How many images there are of each detail.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::layer) struct Images([u32; 4]);

/// How a model sees images: the place of its family among those that are known, or none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::layer) struct Sight(Option<u8>);

/// A family of models, and the most tokens of one image for each detail.
struct Family {
    /// The beginnings of the models' names, without the provider's name.
    names: &'static [&'static str],
    tokens: [u64; 4],
}

/// The tokens of an original that is not scaled down: the largest number that LiteLLM's counter assumes.
const ORIGINAL: u64 = 30_000 * 6 / 5;

/// The first entry that fits counts, so longer names come first.
const FAMILIES: [Family; 10] = [
    Family { names: &["gpt-4o-mini"], tokens: tiles(2_833, 5_667) },
    Family { names: &["gpt-4.1-mini"], tokens: [6_636; 4] },
    Family { names: &["gpt-4.1-nano", "o4-mini", "gpt-5-mini", "gpt-5-nano"], tokens: [3_779; 4] },
    Family { names: &["gpt-5.1"], tokens: tiles(85, 170) },
    Family { names: &["gpt-5.2", "gpt-5.3"], tokens: [4_916, 4_916, ORIGINAL, 4_916] },
    // At most 10,000 patches of an original.
    Family { names: &["gpt-5.4"], tokens: [4_916, 3_000, 12_000, 3_000] },
    Family { names: &["gpt-5.5"], tokens: [308, 3_000, 12_000, 12_000] },
    // gpt-5.6 and later.
    Family { names: &["gpt-5.", "gpt-6"], tokens: [308, 3_000, ORIGINAL, ORIGINAL] },
    Family { names: &["gpt-4", "gpt-5", "o1", "o3", "chatgpt-4o"], tokens: tiles(85, 170) },
    Family { names: &["claude"], tokens: [4_784; 4] },
];

/// The tokens for all other models, and for names that only their operators know.
const UNKNOWN: [u64; 4] = [5_000, 5_000, ORIGINAL, 5_000];

/// Returns the tokens for models that see a small picture and up to eight tiles of a larger one.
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

    /// Returns the most tokens that a model makes of the images.
    pub(in crate::layer) fn tokens(self, sight: Sight) -> u64 {
        self.0.iter().zip(sight.tokens()).map(|(images, tokens)| u64::from(*images) * tokens).sum()
    }

    /// Returns the same for images of a usual size: few are so large that a model which chooses sees more than with `high`.
    pub(in crate::layer) fn usual_tokens(self, sight: Sight) -> u64 {
        let [low, high, original, auto] = self.0;
        Self([low, high.saturating_add(auto), original, 0]).tokens(sight).min(self.tokens(sight))
    }
}

impl Sight {
    pub(in crate::layer) fn of(model: &str) -> Self {
        let name = model.rsplit('/').next().unwrap_or(model);
        let place = FAMILIES.iter().position(|family| family.names.iter().any(|known| name.starts_with(known)));
        Self(place.map(|place| place as u8))
    }

    /// Returns this one, or the other one if the model is of no known family.
    pub(in crate::layer) fn or(self, other: Self) -> Self {
        Self(self.0.or(other.0))
    }

    fn tokens(self) -> [u64; 4] {
        self.0.and_then(|place| FAMILIES.get(usize::from(place))).map_or(UNKNOWN, |family| family.tokens)
    }
}
