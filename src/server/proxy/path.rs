//! Where callers look for an API.
//!
//! Knows what OpenAI's, LiteLLM's and Azure's clients write before a path. Must not know what is served there. The
//! invariant it keeps: an endpoint has one path below the base, whichever base a caller writes.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

/// The bases that clients write, in the router's syntax: OpenAI's `/v1`, none at all, which LiteLLM's clients use, and
/// Azure's for Anthropic's API, for all deployments and for a single one.
pub(in crate::server) const BASES: [&str; 7] = [
    "/v1",
    "",
    "/anthropic/v1",
    "/openai/v1",
    "/openai",
    "/openai/deployments/{deployment}",
    "/v1/deployments/{deployment}",
];

/// The first words of the paths that are served without a base.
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

/// A path, taken apart.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::server) struct Address<'a> {
    /// What stands below the base.
    pub(in crate::server) below: &'a str,
    /// The model, if the base names it.
    pub(in crate::server) model: Option<Cow<'a, str>>,
}

impl<'a> Address<'a> {
    pub(in crate::server) fn of(path: &'a str) -> Self {
        // Azure's client writes `/v1/deployments/` if its address ends in `/v1`.
        let azure = ["/openai/deployments/", "/v1/deployments/"].into_iter().find_map(|base| path.strip_prefix(base));
        if let Some(rest) = azure {
            let (name, below) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            return Self { below, model: Some(percent_decode_str(name).decode_utf8_lossy()) };
        }
        for base in ["/v1", "/anthropic/v1", "/openai/v1", "/openai"] {
            if let Some(below) = path.strip_prefix(base)
                && (below.is_empty() || below.starts_with('/'))
            {
                return Self { below, model: None };
            }
        }
        Self { below: path, model: None }
    }

    /// Returns whether the path may be an endpoint of an API: every path below a base may, and without a base those
    /// that are known. At some upstreams our key opens more than models, and callers should not get there by a slip.
    pub(in crate::server) fn is_of_an_api(&self, path: &str) -> bool {
        let first = self.below.split('/').nth(1).unwrap_or_default();
        !first.is_empty() && (self.below.len() < path.len() || WITHOUT_BASE.contains(&first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_the_same_below_every_base() {
        for path in
            ["/v1/chat/completions", "/chat/completions", "/openai/v1/chat/completions", "/openai/chat/completions"]
        {
            assert_eq!(Address::of(path), Address { below: "/chat/completions", model: None }, "{path}");
        }
        let azure = Address::of("/openai/deployments/meta%2Fllama-3/chat/completions");
        assert_eq!(azure, Address { below: "/chat/completions", model: Some("meta/llama-3".into()) });
        assert_eq!(Address::of("/v1/deployments/m/embeddings").model.as_deref(), Some("m"));
        for odd in ["/openai/deployments/", "/openai/deployments/m", "/v1", "/openaix/y", "/", ""] {
            let _ = Address::of(odd);
        }
        assert_eq!(Address::of("/v1x/y").below, "/v1x/y");
        let is_of_an_api = |path: &str| Address::of(path).is_of_an_api(path);
        for path in ["/v1/new", "/openai/new", "/rerank", "/openai/deployments/m/new"] {
            assert!(is_of_an_api(path), "{path}");
        }
        for path in ["/new", "/v2/rerank", "/metrics", "//v1/chat/completions", "/V1/x", "/v1", "/v1//x", "/", ""] {
            assert!(!is_of_an_api(path), "{path}");
        }
    }
}
