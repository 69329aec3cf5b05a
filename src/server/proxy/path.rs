//! The URL path prefixes that OpenAI, LiteLLM and Azure clients put in front of an endpoint.
//!
//! Invariant: an endpoint has the same path under every prefix.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

/// The supported prefixes, in the router's syntax: OpenAI's `/v1`, none (LiteLLM's clients), and Azure's prefixes for
/// Anthropic's API, for all deployments and for a single deployment. Each may be followed by the `/v1` that Anthropic's
/// SDKs append to their base URL.
pub(in crate::server) const BASES: [&str; 12] = [
    "/v1",
    "",
    "/anthropic/v1",
    "/openai/v1",
    "/openai",
    "/openai/deployments/{deployment}",
    "/v1/deployments/{deployment}",
    "/v1/v1",
    "/anthropic/v1/v1",
    "/openai/v1/v1",
    "/openai/deployments/{deployment}/v1",
    "/v1/deployments/{deployment}/v1",
];

/// First segments of the paths that are served without a prefix.
const WITHOUT_BASE: [&str; 11] = [
    "audio",
    "chat",
    "completions",
    "embeddings",
    "images",
    "messages",
    "models",
    "moderations",
    "rerank",
    "responses",
    "videos",
];

/// A request path, split into its prefix's model and its endpoint.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::server) struct ApiPath<'a> {
    /// The path without its prefix, such as `/chat/completions`.
    pub(in crate::server) endpoint: &'a str,
    /// The model, if the prefix names one.
    pub(in crate::server) model: Option<Cow<'a, str>>,
}

impl<'a> ApiPath<'a> {
    pub(in crate::server) fn of(path: &'a str) -> Self {
        let Self { endpoint, model } = Self::below_prefix(path);
        Self { endpoint: if endpoint.starts_with("/v1/") { &endpoint["/v1".len()..] } else { endpoint }, model }
    }

    /// Returns whether a path has an extra `/v1` after its prefix.
    pub(in crate::server) fn repeats_version(path: &'a str) -> bool {
        Self::below_prefix(path).endpoint.starts_with("/v1/")
    }

    /// Azure's clients add their own prefix to any base URL. A model in the base URL takes precedence.
    fn below_prefix(path: &'a str) -> Self {
        let outer = Self::below_one_prefix(path);
        if !outer.endpoint.starts_with("/openai/") {
            return outer;
        }
        let inner = Self::below_one_prefix(outer.endpoint);
        Self { endpoint: inner.endpoint, model: outer.model.or(inner.model) }
    }

    fn below_one_prefix(path: &'a str) -> Self {
        // Azure's client sends `/v1/deployments/` if its base URL ends in `/v1`.
        let azure = ["/openai/deployments/", "/v1/deployments/"].into_iter().find_map(|base| path.strip_prefix(base));
        if let Some(rest) = azure {
            let (name, below) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            return Self { endpoint: below, model: Some(percent_decode_str(name).decode_utf8_lossy()) };
        }

        for base in ["/v1", "/anthropic/v1", "/openai/v1", "/openai"] {
            if let Some(below) = path.strip_prefix(base)
                && (below.is_empty() || below.starts_with('/'))
            {
                return Self { endpoint: below, model: None };
            }
        }
        Self { endpoint: path, model: None }
    }

    /// Returns whether the path may be an API endpoint: any path under a prefix, or a known path without one. At some
    /// upstreams the proxy's API key also grants access to other services, which callers must not reach by accident.
    pub(in crate::server) fn is_api_path(&self, path: &str) -> bool {
        let first = self.endpoint.split('/').nth(1).unwrap_or_default();
        !first.is_empty() && (self.endpoint.len() < path.len() || WITHOUT_BASE.contains(&first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_is_the_same_under_every_prefix() {
        for path in
            ["/v1/chat/completions", "/chat/completions", "/openai/v1/chat/completions", "/openai/chat/completions"]
        {
            assert_eq!(ApiPath::of(path), ApiPath { endpoint: "/chat/completions", model: None }, "{path}");
        }
        let azure = ApiPath::of("/openai/deployments/meta%2Fllama-3/chat/completions");
        assert_eq!(azure, ApiPath { endpoint: "/chat/completions", model: Some("meta/llama-3".into()) });
        assert_eq!(ApiPath::of("/v1/deployments/m/embeddings").model.as_deref(), Some("m"));
        for odd in ["/openai/deployments/", "/openai/deployments/m", "/v1", "/openaix/y", "/", ""] {
            let _ = ApiPath::of(odd);
        }
        assert_eq!(ApiPath::of("/v1x/y").endpoint, "/v1x/y");
        let is_api_path = |path: &str| ApiPath::of(path).is_api_path(path);
        for path in ["/v1/new", "/openai/new", "/rerank", "/openai/deployments/m/new"] {
            assert!(is_api_path(path), "{path}");
        }
        for path in ["/new", "/v2/rerank", "/metrics", "//v1/chat/completions", "/V1/x", "/v1", "/v1//x", "/", ""] {
            assert!(!is_api_path(path), "{path}");
        }
    }
}
