//! Which deployments serve Gemini's and Bedrock's own APIs, and at which path.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::deployment::Deployment;
use crate::config::CLAUDE_ON_VERTEX;
use crate::layer::parts::Profile;
use crate::layer::parts::{NativeApi, Operation};

/// The end of a base URL for Gemini on Vertex AI.
pub(crate) const GEMINI_ON_VERTEX: &str = "/publishers/google";

/// The end of the base URL of Vertex AI's OpenAI-compatible API.
const OPENAI_ON_VERTEX: &str = "/endpoints/openapi";

impl Deployment {
    /// Returns the native API that the provider or the URL shows the upstream to have.
    pub(super) fn native_api(&self) -> Option<NativeApi> {
        let host = self.upstream.host().unwrap_or_default();
        let path = self.upstream.path().trim_end_matches('/');
        let is = |provider| self.access.provider.as_deref() == Some(provider) || self.provider.name == provider;

        if is("bedrock") || host.contains("bedrock-runtime") {
            return Some(NativeApi::Bedrock);
        }
        if path.ends_with(CLAUDE_ON_VERTEX) {
            return Some(NativeApi::ClaudeOnVertex);
        }

        let is_google = is("gemini")
            || self.is_vertex()
            || is("vertex")
            || host.ends_with(".googleapis.com")
            || [GEMINI_ON_VERTEX, OPENAI_ON_VERTEX, "/v1beta", "/v1beta/openai"].iter().any(|end| path.ends_with(end));
        let model = self.upstream_model.as_ref().unwrap_or(&self.model);
        let is_claude = self.is_vertex() && model.starts_with("claude");
        let api = if is_claude { NativeApi::ClaudeOnVertex } else { NativeApi::Gemini };
        // Vertex AI serves third-party `-maas` models through its OpenAI-compatible API.
        (is_google && !model.ends_with("-maas")).then_some(api)
    }

    pub(super) fn is_vertex(&self) -> bool {
        let path = self.upstream.path();
        self.upstream.host().is_some_and(|host| host.contains("aiplatform."))
            || ["/locations/", "/publishers/"].iter().any(|part| path.contains(part))
            || (self.provider.name == "vertex" && path == "/")
    }

    /// Returns whether the host is Vertex AI's for this location.
    pub(crate) fn is_at_location(&self, location: &str) -> bool {
        // The host is `LOCATION-aiplatform.googleapis.com`, and has no prefix for the location `global`.
        let before = self.upstream.host().and_then(|host| host.strip_suffix("aiplatform.googleapis.com"));
        before.is_some_and(|before| before.strip_suffix('-').unwrap_or("global") == location)
    }

    pub(super) fn has_anthropic_api(&self) -> bool {
        let path = self.upstream.path().trim_end_matches('/');
        ["/anthropic/v1", CLAUDE_ON_VERTEX].iter().any(|end| path.ends_with(end))
            || [self.access.provider.as_deref(), Some(self.provider.name)].contains(&Some("anthropic"))
            || self.upstream.host() == Some("api.anthropic.com")
    }

    /// Returns whether the URL is that of an OpenAI-compatible API beside a provider's own.
    pub(crate) fn has_openai_path(&self) -> bool {
        let path = self.upstream.path().trim_end_matches('/');
        ["/openai", "/openai/v1", OPENAI_ON_VERTEX].iter().any(|end| path.ends_with(end))
    }

    /// Returns whether requests for a dialect's path may be sent here. An unknown upstream may have any API.
    pub(crate) fn serves(&self, path: &str) -> bool {
        if let Some(operation) = Operation::of(path) {
            return self.serves_native(operation.api());
        }

        let host = self.upstream.host().unwrap_or_default();
        let base = self.upstream.path().trim_end_matches('/');
        let lacks_path = match base {
            "" => host.ends_with(".googleapis.com") || host.starts_with("bedrock-runtime"),
            // Google also serves its OpenAI-compatible API without `/openai`.
            "/v1beta" => matches!(path, "/messages" | "/responses"),
            _ => is_location(base) || base.ends_with(GEMINI_ON_VERTEX),
        };
        !self.access.is_native_only && !lacks_path
    }

    /// Returns whether requests of a native API may be sent here. An unknown upstream may have any API.
    pub(crate) fn serves_native(&self, api: NativeApi) -> bool {
        let is_unknown = self.provider == Profile::none()
            && self.access.provider.as_ref().is_none_or(|provider| provider == "litellm_proxy")
            && !matches!(self.upstream.host(), Some("api.openai.com" | "api.anthropic.com"));
        let has_any_publisher =
            || self.access.wildcard.is_some() && self.is_vertex() && api == NativeApi::ClaudeOnVertex;
        self.native_api().map_or(is_unknown, |own| own == api || has_any_publisher())
    }

    /// Returns the base path of a native API. The deployment's URL may be that of a compatible API beside it. With
    /// `auth: passthrough` and a URL without a path, the client chooses Vertex AI's version, project and location.
    pub(crate) fn native_base(&self, api: NativeApi, client_path: &str) -> String {
        let path = match self.upstream.path().trim_end_matches('/') {
            "" if self.access.is_passthrough && api != NativeApi::Bedrock => location_in(client_path).unwrap_or(""),
            path => path,
        };
        let without = |ends: &[&str]| ends.iter().find_map(|end| path.strip_suffix(end)).unwrap_or(path);
        if api == NativeApi::Bedrock {
            return without(&["/openai/v1", "/anthropic/v1", "/v1"]).to_owned();
        }

        let publisher = if api == NativeApi::Gemini { GEMINI_ON_VERTEX } else { "/publishers/anthropic" };
        match without(&["/openai", OPENAI_ON_VERTEX, "/models"]) {
            "" => "/v1beta".to_owned(),
            base if is_location(base) => format!("{base}{publisher}"),
            base => base.to_owned(),
        }
    }

    /// Names the APIs that reach the deployment, as far as its provider and URL show them.
    pub(crate) fn describe_apis(&self) -> String {
        let compatible = if self.has_anthropic_api() { "Anthropic's" } else { "OpenAI's" };
        let native = match self.native_api() {
            None => return format!("{compatible} API"),
            Some(NativeApi::Gemini) => "Gemini's",
            Some(NativeApi::Bedrock) => "Bedrock's",
            Some(NativeApi::ClaudeOnVertex) => "Vertex AI's",
        };

        if self.has_anthropic_api() || self.has_openai_path() {
            format!("{compatible} and {native} APIs")
        } else {
            format!("{native} API")
        }
    }
}

/// Returns whether a path ends in `/locations/LOCATION`, as on Vertex AI.
fn is_location(path: &str) -> bool {
    path.rsplit('/').nth(1) == Some("locations")
}

/// Returns the part `/VERSION/projects/PROJECT/locations/LOCATION` of a path.
fn location_in(path: &str) -> Option<&str> {
    let projects = path.find("/projects/")?;
    let start = path[..projects].rfind('/')?;
    let rest = &path[start..];
    let (end, _) = rest.match_indices('/').nth(5)?;

    let part = &rest[..end];
    (is_location(part) && !part.contains('%')).then_some(part)
}

/// Returns a line for each set of APIs with the models that it reaches, if any deployment has a native API.
pub(in crate::config) fn describe(all: &[Arc<Deployment>]) -> Vec<String> {
    if all.iter().all(|deployment| deployment.native_api().is_none()) {
        return Vec::new();
    }

    let mut models = BTreeMap::<_, BTreeSet<&str>>::new();
    for deployment in all {
        models.entry(deployment.describe_apis()).or_default().insert(&deployment.model);
    }

    models
        .into_iter()
        .map(|(apis, models)| format!("  reached through {apis}: {}", Vec::from_iter(models).join(", ")))
        .collect()
}
