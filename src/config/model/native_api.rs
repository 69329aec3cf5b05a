//! Which deployments serve Gemini's and Bedrock's own APIs, and at which path.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::deployment::Deployment;
use crate::config::CLAUDE_ON_VERTEX;
use crate::layer::parts::Profile;
use crate::layer::parts::{NativeApi, Operation};

/// The end of a base URL for Gemini on Vertex AI.
const GEMINI_ON_VERTEX: &str = "/publishers/google";

/// The end of the base URL of Vertex AI's OpenAI-compatible API.
const OPENAI_ON_VERTEX: &str = "/endpoints/openapi";

impl Deployment {
    /// Returns the native API that the provider or the URL shows the upstream to have.
    fn native_api(&self) -> Option<NativeApi> {
        let (host, path) = (self.upstream.host().unwrap_or_default(), self.upstream.path().trim_end_matches('/'));
        let is = |provider| self.access.provider.as_deref() == Some(provider) || self.provider.name == provider;
        if is("bedrock") || host.contains("bedrock-runtime") {
            return Some(NativeApi::Bedrock);
        }
        let is_google = is("gemini")
            || is("vertex")
            || host.ends_with(".googleapis.com")
            || [GEMINI_ON_VERTEX, OPENAI_ON_VERTEX, "/v1beta", "/v1beta/openai"].iter().any(|end| path.ends_with(end));
        let is_of_others =
            path.ends_with(CLAUDE_ON_VERTEX) || self.upstream_model.as_ref().unwrap_or(&self.model).ends_with("-maas");
        (is_google && !is_of_others).then_some(NativeApi::Gemini)
    }

    /// Returns whether requests for a dialect's path may be sent here. An unknown upstream may have any API.
    pub(crate) fn serves(&self, path: &str) -> bool {
        let Some(operation) = Operation::of(path) else { return !self.access.is_native_only };
        let is_unknown =
            self.provider == Profile::none() && self.access.provider.as_ref().is_none_or(|it| it == "litellm_proxy");
        self.native_api().map_or(is_unknown, |api| api == operation.api())
    }

    /// Returns the base path of a native API. The deployment's URL may be that of a compatible API beside it.
    pub(crate) fn native_base(&self, api: NativeApi) -> String {
        let path = self.upstream.path().trim_end_matches('/');
        let without = |ends: &[&str]| ends.iter().find_map(|end| path.strip_suffix(end)).unwrap_or(path);
        if api == NativeApi::Bedrock {
            return without(&["/openai/v1", "/anthropic/v1", "/v1"]).to_owned();
        }
        match without(&["/openai", OPENAI_ON_VERTEX, "/models"]) {
            "" => "/v1beta".to_owned(),
            base if base.rsplit('/').nth(1) == Some("locations") => format!("{base}{GEMINI_ON_VERTEX}"),
            base => base.to_owned(),
        }
    }

    /// Names the APIs that reach the deployment, as far as its provider and URL show them.
    pub(crate) fn describe_apis(&self) -> String {
        let path = self.upstream.path().trim_end_matches('/');
        let is_anthropic = ["/anthropic/v1", CLAUDE_ON_VERTEX].iter().any(|end| path.ends_with(end))
            || [self.access.provider.as_deref(), Some(self.provider.name)].contains(&Some("anthropic"))
            || self.upstream.host() == Some("api.anthropic.com");
        let compatible = if is_anthropic { "Anthropic's" } else { "OpenAI's" };
        let has_compatible =
            is_anthropic || ["/openai", "/openai/v1", OPENAI_ON_VERTEX].iter().any(|end| path.ends_with(end));
        match self.native_api() {
            None => format!("{compatible} API"),
            Some(api) if has_compatible => format!("{compatible} and {api:?}'s APIs"),
            Some(api) => format!("{api:?}'s API"),
        }
    }
}

/// Returns a line for each set of APIs with the models that it reaches, if any deployment has a native API.
pub(in crate::config) fn describe(all: &[Arc<Deployment>]) -> Vec<String> {
    let mut models = BTreeMap::<_, BTreeSet<&str>>::new();
    if all.iter().any(|it| it.native_api().is_some()) {
        all.iter().for_each(|it| _ = models.entry(it.describe_apis()).or_default().insert(&it.model));
    }
    models
        .into_iter()
        .map(|(apis, models)| format!("  reached through {apis}: {}", Vec::from_iter(models).join(", ")))
        .collect()
}
