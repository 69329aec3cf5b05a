//! The API families that a deployment's upstream may belong to. They decide which upstream a passed credential is meant
//! for, if no model does.

use super::deployment::Deployment;
use super::provider::{name_by_url, of_model, of_pattern};
use crate::layer::parts::{NativeApi, Profile};

/// A group of providers whose clients' requests can be told from those of other groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ApiFamily {
    /// OpenAI, and all providers that copy its API.
    OpenAi,
    Azure,
    Anthropic,
    Gemini,
    Vertex,
    Bedrock,
}

impl Deployment {
    pub(crate) fn has_azure_host(&self) -> bool {
        let host = self.upstream.host().unwrap_or_default();
        Profile::named("azure").is_some_and(|azure| azure.hosts.iter().any(|end| host.ends_with(end)))
    }

    pub(crate) fn is_azure(&self) -> bool {
        self.provider.name.starts_with("azure")
            || self.has_azure_host()
            || self.upstream.path().contains("/openai/deployments/")
    }

    /// Returns whether the upstream's clients use this family, or `None` if neither the provider nor the URL nor the
    /// model's name shows that.
    pub(crate) fn has_family(&self, family: ApiFamily) -> Option<bool> {
        let path = self.upstream.path().trim_end_matches('/');
        let model = self.upstream_model.as_ref().unwrap_or(&self.model);

        let own = match self.native_api() {
            Some(NativeApi::Bedrock) => ApiFamily::Bedrock,
            Some(_) if self.is_vertex() => ApiFamily::Vertex,
            Some(_) => ApiFamily::Gemini,
            None if self.has_anthropic_api() => ApiFamily::Anthropic,
            None if self.is_azure() => ApiFamily::Azure,
            None if self.provider != Profile::none() || self.upstream.host() == Some("api.openai.com") => {
                ApiFamily::OpenAi
            }
            // The other known providers copy OpenAI's API, but may serve Claude through Anthropic's.
            None if name_by_url(&self.upstream.to_string()).is_some() && !model.contains("claude") => ApiFamily::OpenAi,
            // Any API may be behind another path, and both Azure and OpenAI-compatible providers use `/openai/v1`.
            None if !path.ends_with("/v1") || path.ends_with("/openai/v1") => return None,
            None if of_model(model).or_else(|| of_pattern(model)) == Some("openai") => ApiFamily::OpenAi,
            // An unknown upstream at `/v1` may have OpenAI's or Anthropic's API, but none of the others.
            None => return (!matches!(family, ApiFamily::OpenAi | ApiFamily::Anthropic)).then_some(false),
        };

        // The URL of a compatible API adds that API's family to the provider's own.
        Some(match family {
            ApiFamily::OpenAi if self.has_openai_path() => true,
            ApiFamily::Anthropic if path.ends_with("/anthropic/v1") => true,
            _ => family == own,
        })
    }
}
