//! Construction of Bedrock URLs from region and model name, following LiteLLM's rules.

/// Routing prefixes that LiteLLM strips from a model name.
const ROUTES: [&str; 5] = ["converse/", "converse_like/", "invoke/", "openai/", "chat_completions/"];

/// The API path (Anthropic's or OpenAI's) for each vendor's models. Other vendors support only Bedrock's native API.
const APIS: [(&str, &str); 3] = [("anthropic", "/anthropic/v1"), ("openai", "/openai/v1"), ("xai", "/openai/v1")];

/// API paths that users often copy along with an endpoint URL.
pub(super) const API_PATHS: [&str; 2] = ["/openai/v1", "/anthropic/v1"];

/// Splits a model into its name and its optional region prefix.
pub(super) fn model(written: &str) -> (&str, Option<&str>) {
    let model = ROUTES.iter().find_map(|route| written.strip_prefix(route)).unwrap_or(written);
    match model.split_once('/') {
        Some((region, model)) if region.matches('-').count() >= 2 && !region.contains(['.', ':']) => {
            (model, Some(region))
        }
        _ => (model, None),
    }
}

/// Returns the API path for a model such as `eu.anthropic.claude-sonnet-4-5-20250929-v1:0`, or `None` if it supports
/// only Bedrock's native API.
pub(super) fn path(model: &str) -> Option<&'static str> {
    // The vendor may follow a geographic prefix such as `eu`. These APIs do not accept ARNs.
    let mut vendors = model.split('.').take(if model.starts_with("arn:") { 0 } else { 2 });
    let (_, path) = vendors.find_map(|vendor| APIS.into_iter().find(|(known, _)| *known == vendor))?;
    Some(path)
}

/// Returns why a model cannot be served if it is an agent, or generates something other than text.
pub(super) fn check_converse(model: &str) -> Result<(), String> {
    const OTHERS: [&str; 9] =
        ["agent/", "agentcore/", "embed", "rerank", "stability.", "-image", "-canvas", "-reel", "-sonic"];

    if OTHERS.iter().any(|other| model.contains(other)) {
        return Err(format!("Bedrock does not serve `{model}` through Converse, so quotum cannot meter it"));
    }
    Ok(())
}

/// Appends an API path to a configured endpoint, replacing the one that it may already end with.
pub(super) fn base(endpoint: &str, path: &str) -> String {
    let endpoint = endpoint.trim_end_matches('/');
    format!("{}{path}", API_PATHS.iter().find_map(|end| endpoint.strip_suffix(end)).unwrap_or(endpoint))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected paths follow AWS's table of models and their APIs.
    #[test]
    fn model_uses_an_api_that_it_supports() {
        for (written, name, region, expected) in [
            ("converse/openai.gpt-oss-120b-1:0", "openai.gpt-oss-120b-1:0", None, Some("/openai/v1")),
            ("global.xai.grok-4.6", "global.xai.grok-4.6", None, Some("/openai/v1")),
            ("eu-west-1/anthropic.claude-x", "anthropic.claude-x", Some("eu-west-1"), Some("/anthropic/v1")),
            ("us.anthropic.claude-x", "us.anthropic.claude-x", None, Some("/anthropic/v1")),
            ("apac.amazon.nova-pro-v1:0", "apac.amazon.nova-pro-v1:0", None, None),
            ("meta.llama3-70b-instruct-v1:0", "meta.llama3-70b-instruct-v1:0", None, None),
            ("agent/openai", "agent/openai", None, None),
            (
                "arn:aws:bedrock:eu-west-1:1:inference-profile/eu.anthropic.claude-x",
                "arn:aws:bedrock:eu-west-1:1:inference-profile/eu.anthropic.claude-x",
                None,
                None,
            ),
        ] {
            assert_eq!((model(written), path(name)), ((name, region), expected), "{written}");
        }
        assert_eq!(base("https://h.invalid/openai/v1/", "/anthropic/v1"), "https://h.invalid/anthropic/v1");
    }
}
