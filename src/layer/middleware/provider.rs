//! The public names of the provider profiles.

use crate::Quota;
use crate::layer::provider::profile::{Profile, paired_bucket};
use crate::quota::WindowKind;

/// A provider whose way of counting requests is known. docs/upstreams.md describes each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Provider {
    /// OpenAI's own API.
    OpenAi,
    /// A standard deployment on Azure.
    Azure,
    /// A provisioned deployment on Azure.
    AzurePtu,
    /// Anthropic's own API.
    Anthropic,
    /// Amazon Bedrock.
    Bedrock,
    /// Google's Vertex AI.
    Vertex,
    /// Groq.
    Groq,
}

impl Provider {
    /// Converts quotas with fixed windows to the kind of window that this provider enforces, such as a token bucket.
    pub fn quotas(self, quotas: impl IntoIterator<Item = Quota>) -> Vec<Quota> {
        let profile = self.profile();
        let convert = |quota: Quota| {
            let own = if quota.kind() == WindowKind::Fixed { profile.with_default_kind(quota) } else { quota };
            let bucket = if profile.pairs_buckets() { paired_bucket(quota) } else { None };
            [Some(own), bucket]
        };
        quotas.into_iter().flat_map(convert).flatten().collect()
    }

    pub(super) fn profile(self) -> &'static Profile {
        let name = match self {
            Self::OpenAi => "openai",
            Self::Azure => "azure",
            Self::AzurePtu => "azure-ptu",
            Self::Anthropic => "anthropic",
            Self::Bedrock => "bedrock",
            Self::Vertex => "vertex",
            Self::Groq => "groq",
        };
        Profile::named(name).expect("every provider has a profile")
    }
}

#[cfg(test)]
mod tests {
    use super::Provider::*;
    use super::*;

    #[test]
    fn every_profile_has_a_provider() {
        let named = [OpenAi, Azure, AzurePtu, Anthropic, Bedrock, Vertex, Groq].map(Provider::profile);
        assert!(named.into_iter().eq(&Profile::all()[1..]));
    }

    #[test]
    fn quotas_get_the_providers_kind_of_window() {
        let fixed = Quota::tokens(60_000).per_minute();
        let bucket = paired_bucket(fixed).unwrap();
        assert_eq!([OpenAi, Azure, Vertex].map(|it| it.quotas([fixed])), [&[bucket][..], &[fixed, bucket], &[fixed]]);
    }
}
