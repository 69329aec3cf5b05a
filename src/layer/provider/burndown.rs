//! Bedrock's output token multiplier ("burndown rate") for each model.
//!
//! The figures are those of AWS's page "How tokens are counted in Amazon Bedrock" and of its model cards.
//! docs/upstreams.md lists them.

use std::ops::RangeInclusive;

/// A model's major and minor version.
type Version = (u8, u8);

/// Ends the range of a model's latest known multiplier, which newer versions inherit.
const NEWEST: Version = (u8::MAX, u8::MAX);

/// The models of one or more vendors.
struct Family {
    /// A model belongs to the family if its id has one of these words.
    names: &'static [&'static str],
    /// Multipliers by a word of the id (empty for any id) and the version. The first match wins.
    models: &'static [(&'static str, RangeInclusive<Version>, u64)],
    /// The multiplier of every model that is not listed.
    default: u64,
}

/// The first family that matches wins.
#[rustfmt::skip]
static FAMILIES: [Family; 5] = [
    Family {
        names: &["anthropic", "claude"],
        models: &[
            ("",       (3, 0)..=(4, 7), 5),
            ("",       (4, 8)..=(4, 8), 15),
            ("sonnet", (5, 0)..=NEWEST, 10),
            ("opus",   (5, 0)..=NEWEST, 10),
            ("fable",  (5, 1)..=NEWEST, 10),
        ],
        // The highest, so that a new model cannot exceed its quota.
        default: 15,
    },
    Family { names: &["oss"], models: &[], default: 1 },
    Family { names: &["openai", "gpt"], models: &[("", (5, 6)..=NEWEST, 10)], default: 1 },
    Family { names: &["kimi", "moonshot", "moonshotai"], models: &[("", (3, 0)..=NEWEST, 10)], default: 1 },
    Family {
        names: &[
            "ai21", "amazon", "cohere", "deepseek", "google", "meta", "minimax", "mistral", "nvidia", "qwen",
            "twelvelabs", "writer", "xai", "zai",
        ],
        models: &[],
        default: 1,
    },
];

impl Family {
    fn highest(&self) -> u64 {
        self.models.iter().map(|(.., multiplier)| *multiplier).fold(self.default, u64::max)
    }
}

/// Returns the multiplier of a model, or `None` if its id names no known vendor.
///
/// The id may have a route or region prefix, a date and a revision, or be an ARN. An id with a wildcard gets the
/// highest multiplier of its family, or of all families if it names none.
pub(in crate::layer) fn multiplier(id: &str) -> Option<u64> {
    // Routes and ARNs end at a slash. Revisions (`:0`, `@20250514`) would be mistaken for versions.
    let id = id.rsplit('/').next()?.split([':', '@']).next()?.to_ascii_lowercase();
    let words: Vec<&str> = id.split(|char: char| !char.is_ascii_alphanumeric()).collect();

    let family = FAMILIES.iter().find(|family| family.names.iter().any(|name| words.contains(name)));
    if id.contains('*') {
        return family.map(Family::highest).or_else(|| FAMILIES.iter().map(Family::highest).max());
    }

    let family = family?;
    let version = version(&words);
    let listed = family.models.iter().find(|(word, versions, _)| {
        (word.is_empty() || words.contains(word)) && version.is_some_and(|version| versions.contains(&version))
    });
    Some(listed.map_or(family.default, |(.., multiplier)| *multiplier))
}

/// Returns the first number of an id, with the one that directly follows it. A date is too large to be either.
fn version(words: &[&str]) -> Option<Version> {
    // Kimi's versions are written as `k3.1`.
    let mut numbers =
        words.iter().map(|word| word.trim_start_matches('k').parse::<u8>().ok()).skip_while(Option::is_none);
    let major = numbers.next()??;
    let minor = numbers.next().flatten().unwrap_or(0);
    Some((major, minor))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_model_id_format_is_recognized() {
        for (id, expected) in [
            ("anthropic.claude-3-haiku-20240307-v1:0:200k", 5),
            ("us.anthropic.claude-3-7-sonnet-20250219-v1:0", 5),
            ("apac.anthropic.claude-sonnet-4-20250514-v1:0", 5),
            ("bedrock/converse/eu.anthropic.claude-haiku-4-5-20251001-v1:0", 5),
            ("bedrock/us-gov-west-1/anthropic.claude-opus-4-7", 5),
            ("anthropic.claude-opus-4-8", 15),
            ("Claude Opus 4.8", 15),
            ("global.anthropic.claude-opus-4-8-v1[1m]", 15),
            ("anthropic.claude-sonnet-5", 10),
            ("claude-sonnet-5@20260630", 10),
            ("anthropic.claude-opus-5-v1:0", 10),
            ("arn:aws:bedrock:us-east-1::foundation-model/anthropic.claude-opus-5-5", 10),
            ("arn:aws:bedrock:eu-west-3:123456789012:inference-profile/eu.anthropic.claude-fable-5-1", 10),
            ("openai.gpt-5.6-sol", 10),
            ("openai.gpt-5.5", 1),
            ("openai.gpt-oss-120b-1:0", 1),
            ("openai/us.amazon.nova-pro-v1:0", 1),
            ("meta.llama3-70b-instruct-v1:0", 1),
        ] {
            assert_eq!(multiplier(id), Some(expected), "{id}");
        }
    }

    #[test]
    fn a_newer_version_inherits_the_latest_multiplier() {
        for (id, expected) in [
            ("us.openai.gpt-6-astra", 10),
            ("openai.gpt-7.1", 10),
            ("anthropic.claude-sonnet-5-5", 10),
            ("anthropic.claude-opus-6", 10),
            ("anthropic.claude-fable-5-2", 10),
            ("moonshot.kimi-k2-thinking", 1),
            ("moonshotai.kimi-k2.5", 1),
            ("global.moonshotai.kimi-k3", 10),
            ("us.moonshotai.kimi-k3.1-highspeed", 10),
            ("kimi-k4", 10),
        ] {
            assert_eq!(multiplier(id), Some(expected), "{id}");
        }
    }

    #[test]
    fn an_unknown_claude_model_has_the_highest_multiplier() {
        let highest = FAMILIES.iter().map(Family::highest).max();
        for id in ["claude-opus-4-10", "claude-haiku-5", "anthropic.claude-new-v1:3", "claude"] {
            assert_eq!(multiplier(id), highest, "{id}");
        }
    }

    #[test]
    fn a_wildcard_has_the_highest_multiplier_of_its_family() {
        for (id, expected) in [
            ("bedrock/*", 15),
            ("us.anthropic.claude-opus-4-*", 15),
            ("openai.*", 10),
            ("openai.gpt-oss-*", 1),
            ("amazon.*", 1),
        ] {
            assert_eq!(multiplier(id), Some(expected), "{id}");
        }
    }

    #[test]
    fn an_id_without_a_vendor_is_unknown() {
        for id in ["", "chat", "é/", "arn:aws:bedrock:us-east-1:123456789012:application-inference-profile/a1b2c3"] {
            assert_eq!(multiplier(id), None, "{id}");
        }
    }
}
