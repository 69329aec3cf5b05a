//! Whose API a model's name asks for.
//!
//! Knows the table of providers, and how LiteLLM guesses one. Must not know what stands in a file. The invariant it
//! keeps: a name that says no provider is sent to a public address only if it is one of that provider's models.

/// A provider whose API is spoken here: a line of the table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Provider {
    pub(super) name: &'static str,
    /// Its public address.
    pub(super) base: Option<&'static str>,
    /// The variables that hold a key.
    pub(super) keys: Vec<&'static str>,
    /// The variables that hold another address.
    pub(super) bases: Vec<&'static str>,
    /// What stands behind another address.
    pub(super) end: &'static str,
    /// What stands before a model's short name.
    pub(super) model: &'static str,
    /// Whether the address for all entries holds for it.
    pub(super) for_all: bool,
    /// What in `litellm_settings` holds a key that comes before the variables.
    pub(super) settings: Vec<String>,
}

/// Returns the table.
pub(super) fn all() -> impl Iterator<Item = Provider> {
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
                "all" => provider.for_all = true,
                "settings" => provider.settings = value.split(',').map(str::to_owned).collect(),
                _ => {}
            }
        }
        provider
    })
}

pub(super) fn named(name: &str) -> Option<Provider> {
    all().find(|provider| provider.name == name)
}

/// Returns the provider whose public address, or a path below it, a base is.
pub(super) fn at(base: &str) -> Option<Provider> {
    all().find(|provider| {
        let rest = provider.base.and_then(|own| base.strip_prefix(own));
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    })
}

/// What callers' SDKs put behind the base of an API, and people copy with it.
const ENDPOINTS: [&str; 5] = ["/chat/completions", "/completions", "/embeddings", "/responses", "/messages"];

/// Returns the base of an API that somebody wrote.
pub(super) fn without_endpoint(written: &str) -> &str {
    let base = written.trim_end_matches('/');
    ENDPOINTS.iter().find_map(|endpoint| base.strip_suffix(endpoint)).unwrap_or(base)
}

/// The families of OpenAI's models, and what follows a family's name in those of its members beside dates.
const FAMILIES: [&str; 20] = [
    "gpt-3.5",
    "gpt-4",
    "gpt-4o",
    "gpt-4.1",
    "gpt-4.5",
    "gpt-5",
    "gpt-5.",
    "gpt-6",
    "gpt-6.",
    "gpt-image",
    "gpt-audio",
    "gpt-realtime",
    "o1",
    "o3",
    "o4",
    "text-embedding",
    "dall-e",
    "tts",
    "whisper",
    "davinci",
];
const MEMBERS: [&str; 29] = [
    "turbo",
    "16k",
    "32k",
    "instruct",
    "preview",
    "latest",
    "mini",
    "nano",
    "pro",
    "chat",
    "codex",
    "max",
    "search",
    "api",
    "audio",
    "realtime",
    "transcribe",
    "diarize",
    "tts",
    "deep",
    "research",
    "ada",
    "small",
    "large",
    "hd",
    "vision",
    "sol",
    "luna",
    "terra",
];

/// The makers whose names stand before their models' on Bedrock.
const ON_BEDROCK: [&str; 6] = ["ai21", "amazon", "anthropic", "cohere", "meta", "mistral"];

/// Returns the provider of a model whose name says none.
pub(in crate::config) fn of_model(name: &str) -> Option<&'static str> {
    let name = name.strip_prefix("ft:").map_or(name, |tuned| tuned.split(':').next().unwrap_or(tuned));
    if name.starts_with("claude-") {
        return Some("anthropic");
    }
    if name.starts_with("gemini-") {
        return Some("vertex_ai");
    }
    // An area may stand before the maker: `eu.anthropic.claude-sonnet-4-5-20250929-v1:0`.
    if name.contains('.') && name.split('.').take(2).any(|part| ON_BEDROCK.contains(&part)) {
        return Some("bedrock");
    }
    let is_member =
        |part: &str| MEMBERS.contains(&part) || part.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let is_openais = name == "chatgpt-4o-latest"
        || FAMILIES.into_iter().any(|family| match name.strip_prefix(family) {
            Some(rest) if family.ends_with('.') => rest.split('-').all(is_member),
            Some(rest) => rest.is_empty() || rest.strip_prefix('-').is_some_and(|rest| rest.split('-').all(is_member)),
            None => false,
        });
    is_openais.then_some("openai")
}

/// Returns the provider whose models a pattern without a provider means: `gpt-*`.
pub(super) fn of_pattern(pattern: &str) -> Option<&'static str> {
    let start = pattern.split('*').next().filter(|start| !start.is_empty())?;
    if "claude-".starts_with(start) || start.starts_with("claude-") {
        return Some("anthropic");
    }
    FAMILIES.iter().any(|family| family.starts_with(start) || start.starts_with(family)).then_some("openai")
}

/// Returns whether a name is that of a provider whose API is spoken here.
pub(in crate::config) fn is_known(name: &str) -> bool {
    ["azure", "azure_text", "azure_ai", "bedrock", "vertex_ai", "vertex_ai_beta"].contains(&name)
        || named(name).is_some()
}

/// Returns the provider that a model's name, or its address, asks for, and the name without it.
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
            let found = base.and_then(at).map(|provider| provider.name);
            match found.or_else(|| of_model(named)) {
                Some(provider) => (provider, named),
                None if parts.is_some() => {
                    let (first, model) = parts.unwrap_or_default();
                    // Without an address the key would go to OpenAI.
                    let write = match base {
                        Some(_) => format!("openai/{named}"),
                        None => format!("openai/{model} and its api_base"),
                    };
                    return Err(Some(format!(
                        "{first} has another API, or is no provider that is known; if its API is OpenAI's, write {write}"
                    )));
                }
                None => {
                    return Err(Some(format!(
                        "`{named}` names no provider; write provider/{named}, such as openai/{named}"
                    )));
                }
            }
        }
    };
    Ok((provider.to_owned(), model.to_owned()))
}
