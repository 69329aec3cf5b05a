//! Construction of Azure URLs from `api_base`, model and API version, following LiteLLM's rules.

use crate::config::model::access::azure_responses;
use crate::config::model::provider;

/// The default API version.
const DEFAULT_VERSION: &str = "2025-02-01-preview";

/// Routing prefixes that LiteLLM strips from a deployment name.
const SERIES: [&str; 3] = ["o_series/", "gpt5_series/", "responses/"];

/// A deployment's model name, its base URL, and the base URL for `/responses`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Address {
    pub(super) model: String,
    pub(super) base: String,
    pub(super) responses: String,
}

/// Returns whether a base URL points to Azure's unversioned `/openai/v1` API.
pub(super) fn is_v1(base: &str) -> bool {
    base.trim_end_matches('/').ends_with("/openai/v1")
}

/// Returns whether the text looks like an Azure API version: a date, `v1`, `preview` or `latest`.
pub(super) fn is_version(text: &str) -> bool {
    let shape: String = text.chars().take(10).map(|one| if one.is_ascii_digit() { '0' } else { one }).collect();
    ["v1", "preview", "latest"].contains(&text) || (shape == "0000-00-00" && text.starts_with("20"))
}

/// Returns the part of a URL before a path segment. The host is skipped, because it may start with the same text.
pub(super) fn before<'a>(base: &'a str, segment: &str) -> &'a str {
    let host = base.find("://").map_or(0, |end| end + 3);
    let path = base[host..].find('/').map_or(base.len(), |end| host + end);

    let mut found = base[path..].match_indices(segment);
    let found = found.find(|(at, _)| matches!(base.as_bytes().get(path + at + segment.len()), None | Some(b'/')));
    found.map_or(base, |(at, _)| &base[..path + at])
}

/// Returns the URLs of a model. `base` may be the resource's URL, or any longer URL copied from the Azure portal.
pub(super) fn address(base: &str, model: &str, version: Option<&str>) -> Address {
    let model = SERIES.iter().find_map(|series| model.strip_prefix(series)).unwrap_or(model);
    let base = base.split('?').next().unwrap_or(base).trim_end_matches('/');
    let default_version = if is_v1(base) { "v1" } else { DEFAULT_VERSION };
    // Wildcard models can only be named in the request body, which needs the v1 API.
    let needs_v1 = model.contains('*') && RESOURCES.iter().any(|host| base.contains(host));
    let version = if needs_v1 { "v1" } else { version.unwrap_or(default_version) };

    let resource = before(base, "/openai");
    let is_dated = version.starts_with("20");
    let responses = azure_responses(resource, version);
    // A deployment name in the URL takes precedence over the model's name.
    let whole = base.split_once("/openai/deployments/").and_then(|(_, rest)| rest.split('/').next());

    let base = if !is_dated || is_v1(base) {
        format!("{resource}/openai/v1")
    } else if base.contains("//gateway.ai.cloudflare.com/") {
        format!("{base}/{model}?api-version={version}")
    } else {
        format!("{resource}/openai/deployments/{}?api-version={version}", whole.unwrap_or(model))
    };
    Address { model: model.to_owned(), base, responses }
}

/// Host suffixes of Azure resources. `RESOURCES` serve OpenAI's API under `/openai`, and the newer `FOUNDRY` serves
/// `/models`.
const RESOURCES: [&str; 2] = [".openai.azure.com", ".cognitiveservices.azure.com"];
const FOUNDRY: &str = ".services.ai.azure.com";

/// Host suffixes of endpoints that serve a single model and have no deployments.
const ENDPOINTS: [&str; 2] = [".models.ai.azure.com", ".inference.ai.azure.com"];

/// Name prefixes of Mistral and Cohere models.
const THIRD_PARTY_PREFIXES: [&str; 8] =
    ["mistral-", "ministral-", "magistral-", "codestral-", "devstral-", "pixtral-", "command-r", "command-a"];

/// Returns whether a model is called at `base` unchanged. This applies to single-model endpoints, and to third-party
/// models (`mistral-large-latest`) when `base` is not an Azure resource.
pub(super) fn is_endpoint(base: &str, model: &str) -> bool {
    let has = |hosts: &[&str]| hosts.iter().any(|host| base.contains(host));
    let version = model.rsplit('-').next().unwrap_or_default();
    let is_versioned = version == "latest" || version.starts_with(|first: char| first.is_ascii_digit());
    let is_third_party = is_versioned && THIRD_PARTY_PREFIXES.iter().any(|maker| model.starts_with(maker));
    has(&ENDPOINTS) || (is_third_party && !has(&RESOURCES) && !has(&[FOUNDRY]))
}

/// Returns whether a catalogue model is called as an Azure OpenAI deployment. This applies to OpenAI models, except on
/// Foundry resources and projects.
pub(super) fn is_deployment(base: &str, model: &str) -> bool {
    let is_newer = base.contains(FOUNDRY) && !base.contains("/openai/deployments");
    let model = model.split_once('/').map_or(model, |(_, model)| model);
    !is_newer && !base.contains("/api/projects/") && provider::of_model(model) == Some("openai")
}

/// Returns the URLs of a model from Azure's model catalogue.
pub(super) fn catalogue(base: &str, model: &str, version: Option<&str>) -> Address {
    let model = ["responses/", "model_router/"].iter().find_map(|route| model.strip_prefix(route)).unwrap_or(model);
    let (base, query) = base.split_once('?').unwrap_or((base, ""));
    let version = query.split('&').find_map(|pair| pair.strip_prefix("api-version=")).or(version);
    let base = provider::without_endpoint(base);
    let resource = ["/models", "/openai", "/anthropic"].iter().fold(base, |base, end| before(base, end));
    let own = |base: String, responses: String| Address { model: model.to_owned(), base, responses };

    if model.to_ascii_lowercase().contains("claude") {
        let base = format!("{}/anthropic/v1", resource.strip_suffix("/v1").unwrap_or(resource));
        return own(base.clone(), base);
    }
    if resource.contains("/api/projects/") || (resource.ends_with(FOUNDRY) && is_v1(base)) {
        let base = format!("{resource}/openai/v1");
        return own(base.clone(), base);
    }
    if resource.ends_with(FOUNDRY) {
        let version = version.map_or_else(String::new, |version| format!("?api-version={version}"));
        return own(format!("{resource}/models{version}"), format!("{resource}/openai/v1"));
    }
    if RESOURCES.iter().any(|host| resource.ends_with(host)) {
        return address(base, model, version.or(Some("v1")));
    }
    own(base.to_owned(), base.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected URLs were observed from LiteLLM 1.113.5.
    #[test]
    fn deployment_urls_match_litellm() {
        let of = |base: &str, model: &str, version: Option<&str>| {
            let Address { model, base, responses } = address(base, model, version);
            [model, base.replace("https://h.invalid", ""), responses.replace("https://h.invalid", "")]
        };
        let openais = address("https://openai-east.openai.azure.com", "d", Some("2024-10-21"));
        assert_eq!(openais.base, "https://openai-east.openai.azure.com/openai/deployments/d?api-version=2024-10-21");
        let behind = address("https://h.invalid/openai-gateway", "d", Some("2024-10-21"));
        assert_eq!(behind.base, "https://h.invalid/openai-gateway/openai/deployments/d?api-version=2024-10-21");
        let root = "https://h.invalid";
        let dated = "/openai/deployments/d?api-version=2024-10-21";
        let older = "/openai/v1?api-version=preview";
        for (base, model, version, expected) in [
            (root, "d", Some("2024-10-21"), ["d", dated, older]),
            ("https://h.invalid/", "o_series/d", Some("2024-10-21"), ["d", dated, older]),
            (root, "gpt5_series/d", Some("2024-10-21"), ["d", dated, older]),
            (root, "d", None, ["d", "/openai/deployments/d?api-version=2025-02-01-preview", older]),
            (
                root,
                "responses/d",
                Some("2025-04-01-preview"),
                ["d", "/openai/deployments/d?api-version=2025-04-01-preview", "/openai?api-version=2025-04-01-preview"],
            ),
            (root, "d", Some("preview"), ["d", "/openai/v1", older]),
            (root, "d", Some("v1"), ["d", "/openai/v1", "/openai/v1?api-version=v1"]),
            ("https://h.invalid/openai/v1/", "d", None, ["d", "/openai/v1", "/openai/v1?api-version=v1"]),
            (
                "https://h.invalid/openai/deployments/d/chat/completions?api-version=2023-05-15",
                "other",
                Some("2024-10-21"),
                ["other", dated, older],
            ),
        ] {
            assert_eq!(of(base, model, version), expected, "{base} {model} {version:?}");
        }
    }

    /// The expected URLs were observed from LiteLLM 1.113.5.
    #[test]
    fn catalogue_urls_match_litellm() {
        let (foundry, openai) = ("https://x.services.ai.azure.com", "https://x.openai.azure.com");
        let portal = format!("{foundry}/models/chat/completions?api-version=2024-05-01-preview");
        let project = format!("{foundry}/api/projects/p");
        for (base, model, version, expected) in [
            (foundry, "grok-3", None, format!("{foundry}/models")),
            (foundry, "gpt-4.1", Some("v"), format!("{foundry}/models?api-version=v")),
            (&portal, "grok-3", None, format!("{foundry}/models?api-version=2024-05-01-preview")),
            (&format!("{foundry}/openai/v1"), "gpt-4.1", None, format!("{foundry}/openai/v1")),
            (&project, "grok-3", None, format!("{project}/openai/v1")),
            (foundry, "claude-x", None, format!("{foundry}/anthropic/v1")),
            (&format!("{foundry}/anthropic/v1/messages"), "claude-x", None, format!("{foundry}/anthropic/v1")),
            (openai, "grok-3", None, format!("{openai}/openai/v1")),
            ("https://x.eastus2.inference.ai.azure.com", "m", None, "https://x.eastus2.inference.ai.azure.com".into()),
        ] {
            assert_eq!(catalogue(base, model, version).base, expected, "{base} {model}");
        }
        assert_eq!(catalogue(openai, "responses/grok-3", None).model, "grok-3");
        let deployed = [(openai, "gpt-4.1"), (openai, "grok-3"), (foundry, "gpt-4.1"), (&project, "gpt-4.1")];
        assert_eq!(deployed.map(|(base, model)| is_deployment(base, model)), [true, false, false, false]);
    }
}
