//! Infers how a deployment's tokens are counted from its upstream's host (docs/decisions/0117).
//!
//! Invariant: it changes only what the deployment's token limits are charged. Their windows, what is learned from the
//! provider's responses, and what callers are charged stay as they are without a provider.

use std::fmt;

use super::accounting::Counting;
use super::profile::Profile;
use crate::{Portion, Quota, Unit};

/// The settings about counting that a deployment writes itself. They take precedence over what is inferred.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WrittenCounting {
    /// Whether `provider` is written, even as `none`.
    pub has_provider: bool,
    /// The value of `weights.output`.
    pub output_weight: Option<u64>,
    /// Whether `weights.cached_input` is written.
    pub has_cached_weight: bool,
}

/// The counting of a deployment that names no provider, but whose upstream is a known one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Inferred {
    /// The provider at the upstream's host.
    pub profile: &'static Profile,
    /// The provider's rules, with the deployment's own weight of output tokens if it writes one.
    pub counting: Counting,
    /// The weight of a cached prompt token. `None` if the deployment writes its own.
    pub cached_input: Option<Portion>,
}

impl Inferred {
    /// Returns the counting at this host, if it is inferred there and one of the quotas limits tokens. `models` are the
    /// ids that may identify the upstream's model, best first.
    pub fn at<'a>(
        host: &str,
        written: WrittenCounting,
        models: impl IntoIterator<Item = &'a str>,
        quotas: impl IntoIterator<Item = Quota>,
    ) -> Option<Self> {
        if written.has_provider {
            return None;
        }

        // Counting all of `max_tokens` rejects requests that fit if the limit is the user's own cap, so users choose that.
        let profile = Profile::at_host(host).filter(|profile| !profile.counting.keeps_unused_output())?;

        let limits_tokens = |quota: Quota| quota.unit() != Unit::Requests && quota.amount() < Quota::MAX_AMOUNT;
        if !quotas.into_iter().any(limits_tokens) {
            return None;
        }

        let output = written.output_weight.or_else(|| profile.output_weight(models));
        Some(Self {
            profile,
            counting: Counting { output: output.unwrap_or(profile.counting.output), ..profile.counting },
            cached_input: profile.cached_input.filter(|_| !written.has_cached_weight),
        })
    }
}

impl fmt::Display for Inferred {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut effects = self.counting.describe();
        effects.extend(self.cached_input.map(|_| "tokens read from the cache are free".to_owned()));

        write!(f, "tokens count as at {}, which is inferred from the host", self.profile.name)?;
        if effects.is_empty() { Ok(()) } else { write!(f, " ({})", effects.join("; ")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inferred(host: &str, written: WrittenCounting, quota: Quota) -> Option<Inferred> {
        Inferred::at(host, written, ["anthropic.claude-sonnet-4-5"], [quota])
    }

    #[test]
    fn only_anthropic_bedrock_and_groq_are_inferred() {
        for (host, expected) in [
            ("api.anthropic.com", Some("anthropic")),
            ("API.Anthropic.com", Some("anthropic")),
            ("bedrock-runtime.eu-west-1.amazonaws.com", Some("bedrock")),
            ("api.groq.com", Some("groq")),
            ("api.openai.com", None),
            ("acme.openai.azure.com", None),
            ("api.anthropic.com.example.invalid", None),
            ("myapi.groq.com", None),
            ("", None),
        ] {
            let found = inferred(host, WrittenCounting::default(), Quota::tokens(100).per_minute());
            assert_eq!(found.map(|found| found.profile.name), expected, "{host}");
        }
    }

    #[test]
    fn nothing_is_inferred_beside_a_provider_or_without_a_token_limit() {
        let with_provider = WrittenCounting { has_provider: true, ..WrittenCounting::default() };
        assert_eq!(inferred("api.groq.com", with_provider, Quota::tokens(100).per_minute()), None);

        for quota in [Quota::requests(100).per_minute(), Quota::tokens(Quota::MAX_AMOUNT).per_minute()] {
            assert_eq!(inferred("api.groq.com", WrittenCounting::default(), quota), None);
        }
    }
}
