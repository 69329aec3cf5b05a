//! The provider table, and LiteLLM's rules for inferring a provider from a model name.
//!
//! Invariant: a model name without a provider prefix goes to a provider's public URL only if it has the form of that
//! provider's names, or if the prices file lists it there.

use crate::layer::parts::model_ids::is_numbered_by_openai;

/// A supported provider: one line of providers.txt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::config) struct Provider {
    pub(in crate::config) name: &'static str,
    /// The default base URL.
    pub(in crate::config) base: Option<&'static str>,
    /// The variables that may contain its API key.
    pub(in crate::config) keys: Vec<&'static str>,
    /// The variables that may override the base URL.
    pub(in crate::config) bases: Vec<&'static str>,
    /// The path appended to a custom base URL.
    pub(in crate::config) end: &'static str,
    /// The prefix added to a short model name.
    pub(in crate::config) model: &'static str,
    /// Whether `litellm_settings.api_base` applies to this provider.
    pub(in crate::config) uses_global_base: bool,
    /// The `litellm_settings` that may contain its API key. They take precedence over the variables.
    pub(in crate::config) settings: Vec<String>,
}

/// Returns the table.
pub(in crate::config) fn all() -> impl Iterator<Item = Provider> {
    let lines = include_str!("providers.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| {
        let mut words = line.split_whitespace();
        let name = words.next().unwrap_or_default();
        let mut provider = Provider { name, base: words.next().filter(|base| *base != "-"), ..Provider::default() };

        for (column, value) in words.filter_map(|word| word.split_once('=')) {
            match column {
                "key" => provider.keys = value.split(',').collect(),
                "base" => provider.bases = value.split(',').collect(),
                "end" => provider.end = value,
                "model" => provider.model = value,
                "all" => provider.uses_global_base = true,
                "settings" => provider.settings = value.split(',').map(str::to_owned).collect(),
                _ => {}
            }
        }
        provider
    })
}

pub(in crate::config) fn named(name: &str) -> Option<Provider> {
    all().find(|provider| provider.name == name)
}

/// Returns the provider whose default URL equals `base` or is a parent path of it.
pub(in crate::config) fn by_url(base: &str) -> Option<Provider> {
    all().find(|provider| {
        let rest = provider.base.and_then(|own| base.strip_prefix(own));
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    })
}

/// Returns the name of the provider whose default base URL this is.
pub(in crate::config) fn name_by_url(base: &str) -> Option<&'static str> {
    by_url(base).map(|provider| provider.name)
}

/// Endpoint paths that SDKs append to a base URL, and that users often copy along with it.
pub(in crate::config) const ENDPOINTS: [&str; 5] =
    ["/chat/completions", "/completions", "/embeddings", "/responses", "/messages"];

/// Strips a trailing endpoint path, such as `/chat/completions`, from a base URL.
pub(in crate::config) fn without_endpoint(written: &str) -> &str {
    let base = written.trim_end_matches('/');
    ENDPOINTS.iter().find_map(|endpoint| base.strip_suffix(endpoint)).unwrap_or(base)
}

/// The starts of OpenAI's model names, apart from its numbered models. Some end with a digit, because other providers
/// have models such as `text-embedding-005` and `whisper-large-v3`.
const FAMILIES: [&str; 10] = [
    "gpt-image",
    "gpt-audio",
    "gpt-realtime",
    "chatgpt-",
    "text-embedding-3",
    "text-embedding-ada",
    "dall-e",
    "tts-1",
    "whisper-1",
    "davinci",
];

/// The vendor prefixes of Bedrock model names.
const ON_BEDROCK: [&str; 6] = ["ai21", "amazon", "anthropic", "cohere", "meta", "mistral"];

/// Infers the provider from a model name that has no provider prefix.
pub(in crate::config) fn of_model(name: &str) -> Option<&'static str> {
    // A fine-tuned model is named `ft:BASE:...`, and has the provider of its base model.
    let name = name.strip_prefix("ft:").map_or(name, |tuned| tuned.split(':').next().unwrap_or(tuned));
    if name.starts_with("claude-") {
        return Some("anthropic");
    }
    if name.starts_with("gemini-") {
        return Some("vertex_ai");
    }
    // A geographic prefix may precede the vendor: `eu.anthropic.claude-sonnet-4-5-20250929-v1:0`.
    if name.contains('.') && name.split('.').take(2).any(|part| ON_BEDROCK.contains(&part)) {
        return Some("bedrock");
    }

    let is_openais = is_numbered_by_openai(name) || FAMILIES.iter().any(|family| name.starts_with(family));
    is_openais.then_some("openai")
}

/// Infers the provider from a wildcard that has no provider prefix, such as `gpt-*`.
pub(in crate::config) fn of_pattern(pattern: &str) -> Option<&'static str> {
    let start = pattern.split('*').next().filter(|start| !start.is_empty())?;
    if "claude-".starts_with(start) || start.starts_with("claude-") {
        return Some("anthropic");
    }

    // The wildcard may stand for the rest of a family's name, or for a model's number.
    let is_openais = FAMILIES.iter().any(|family| family.starts_with(start) || start.starts_with(family))
        || is_numbered_by_openai(&format!("{start}1"));
    is_openais.then_some("openai")
}

/// Returns whether this is the name of a supported provider.
pub(in crate::config) fn is_known(name: &str) -> bool {
    ["azure", "azure_text", "azure_ai", "bedrock", "vertex_ai", "vertex_ai_beta"].contains(&name)
        || named(name).is_some()
}

/// Returns the provider selected by `custom`, the model name or the base URL, and the model name without its prefix.
pub(in crate::config) fn provider_of(
    custom: Option<&str>,
    named: &str,
    base: Option<&str>,
) -> Result<(String, String), Option<String>> {
    let parts = named.split_once('/');
    let (provider, model) = match (custom, parts) {
        (Some(provider), Some((first, model))) if provider == first => (provider, model),
        (Some(provider), _) => (provider, named),
        (None, Some((first, model))) if is_known(first) => (first, model),
        (None, _) => {
            let found = base.and_then(by_url).map(|provider| provider.name);
            let provider = found.or_else(|| of_model(named)).ok_or_else(|| Some(unknown_provider(named, base)))?;
            (provider, named)
        }
    };

    Ok((provider.to_owned(), model.to_owned()))
}

/// Returns the message for a model name from which no provider can be inferred.
fn unknown_provider(named: &str, base: Option<&str>) -> String {
    let Some((first, model)) = named.split_once('/') else {
        return format!("`{named}` names no provider. Write provider/{named}, such as openai/{named}");
    };

    // Without an api_base, the key would be sent to OpenAI.
    let write = match base {
        Some(_) => format!("openai/{named}"),
        None => format!("openai/{model} and set api_base"),
    };
    format!("{first} is not a supported provider. If its API is OpenAI-compatible, write {write}")
}
