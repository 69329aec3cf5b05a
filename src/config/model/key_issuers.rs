//! The provider that has issued an API key, and the providers that an upstream is known to be (docs/decisions/0084).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use axum::http::Uri;

use super::access::origin;
use super::deployment::Deployment;
use super::provider;

/// The prefixes that only one provider's keys have. Many use `sk-`, and anyone can issue a JWT.
const PREFIXES: &[(&str, &[&str])] = &[
    ("anthropic", &["sk-ant-", "aws-external-anthropic-api-key-", "AEAAQWVhQXBpS2V5"]),
    ("openai", &["sk-proj-", "sk-svcacct-", "sk-admin-", "sk-None-"]),
    ("google", &["AIza", "ya29.", "AQ."]),
    ("bedrock", &["ABSK", "bedrock-api-key-"]),
    ("groq", &["gsk_"]),
    ("openrouter", &["sk-or-v1-"]),
    ("xai", &["xai-"]),
    ("perplexity", &["pplx-"]),
    ("cerebras", &["csk-"]),
    ("nvidia_nim", &["nvapi-"]),
    ("huggingface", &["hf_"]),
    ("cloudflare", &["cfut_", "cfat_", "cfk_"]),
    ("fireworks_ai", &["fw_", "fpk_"]),
    ("together_ai", &["tgp_v1_"]),
    ("vercel_ai_gateway", &["vck_"]),
    ("wandb", &["wandb_v1_"]),
    ("baseten", &["b10_"]),
    ("github", &["github_pat_", "ghp_", "gho_", "ghu_", "ghs_"]),
    ("helicone", &["sk-helicone-"]),
    ("poe", &["sk-poe-"]),
    ("nano-gpt", &["sk-nano-"]),
    ("veniceai", &["VENICE_INFERENCE_KEY_", "VENICE_ADMIN_KEY_"]),
    ("minimax", &["sk-cp-"]),
];

/// The provider of each public host in providers.txt. Where several names share a host, the first counts.
static HOSTS: LazyLock<BTreeMap<&str, &str>> = LazyLock::new(|| {
    let mut hosts = BTreeMap::new();
    for provider in provider::all() {
        if let Some(host) = provider.base.and_then(|base| base.strip_prefix("https://")?.split('/').next()) {
            hosts.entry(host).or_insert(provider.name);
        }
    }
    hosts
});

/// Returns the provider that a key plainly belongs to.
pub(crate) fn key_issuer(key: &[u8]) -> Option<&'static str> {
    let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes()));
    PREFIXES.iter().find(|(_, prefixes)| has_prefix(prefixes)).map(|(issuer, _)| *issuer)
}

fn by_host(upstream: &Uri) -> Option<&'static str> {
    let host = upstream.host()?.trim_end_matches('.').to_ascii_lowercase();
    let domains = std::iter::successors(Some(host.as_str()), |name| Some(name.split_once('.')?.1));
    domains.into_iter().find_map(|domain| by_domain(domain, &host))
}

/// Returns the provider of `domain`, which is `host` or one of its parent domains.
fn by_domain(domain: &str, host: &str) -> Option<&'static str> {
    const AZURE_PREFIXES: [&str; 3] = ["openai.azure.", "services.ai.azure.", "cognitiveservices.azure."];
    if domain.ends_with(".googleapis.com") {
        return Some("google");
    }
    if AZURE_PREFIXES.iter().any(|prefix| domain.starts_with(prefix)) {
        return Some("azure");
    }

    match domain {
        "ai.azure.com" | "api.cognitive.microsoft.com" => Some("azure"),
        "amazonaws.com" | "api.aws" if host.contains("bedrock-runtime") || host.contains("bedrock-mantle") => {
            Some("bedrock")
        }
        "api.aws" if host.starts_with("aws-external-anthropic.") => Some("anthropic"),
        "together.xyz" => Some("together_ai"),
        "huggingface.cloud" => Some("huggingface"),
        "baseten.co" => Some("baseten"),
        "models.github.ai" | "githubcopilot.com" => Some("github"),
        "minimaxi.com" | "minimax.cn" => Some("minimax"),
        _ => HOSTS.get(domain).copied(),
    }
}

/// The host decides if it is known, because `provider` may only name a way of counting.
fn provider_of(deployment: &Deployment) -> Option<&'static str> {
    by_host(&deployment.upstream).or(match deployment.provider.name {
        "none" => None,
        "vertex" => Some("google"),
        "azure-ptu" => Some("azure"),
        name => Some(name),
    })
}

/// The known providers of each origin, by host and port. Relays that take any key are left out.
#[derive(Debug, Default)]
pub(crate) struct OriginProviders(BTreeMap<(Option<String>, u16), BTreeSet<&'static str>>);

fn address(upstream: &Uri) -> (Option<String>, u16) {
    let (_, host, port) = origin(upstream);
    (host, port)
}

impl OriginProviders {
    pub(crate) fn of<'a>(deployments: impl Iterator<Item = &'a Deployment>) -> Self {
        let mut known = BTreeMap::<_, BTreeSet<_>>::new();
        let mut relays = BTreeSet::new();
        for deployment in deployments {
            known.entry(address(&deployment.upstream)).or_default().extend(provider_of(deployment));
            if deployment.access.takes_any_key {
                relays.insert(address(&deployment.upstream));
            }
        }

        known.retain(|origin, _| !relays.contains(origin));
        Self(known)
    }

    /// Returns the upstream's provider, if that is known and is not `issuer`.
    pub(crate) fn other_than(&self, issuer: &str, upstream: &Uri) -> Option<&'static str> {
        self.0.get(&address(upstream)).filter(|known| !known.contains(issuer))?.first().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_name_their_provider_and_every_issuer_has_one() {
        for (host, expected) in [
            ("API.OpenAI.com.", Some("openai")),
            ("eu.api.openai.com", Some("openai")),
            ("api.anthropic.com:443", Some("anthropic")),
            ("generativelanguage.googleapis.com", Some("google")),
            ("us-east5-aiplatform.googleapis.com", Some("google")),
            ("a.openai.azure.us", Some("azure")),
            ("bedrock-runtime.us-east-1.amazonaws.com", Some("bedrock")),
            ("api.mistral.ai", Some("mistral")),
            ("aws-external-anthropic.us-east-1.api.aws", Some("anthropic")),
            ("a.endpoints.huggingface.cloud", Some("huggingface")),
            ("relay.elb.amazonaws.com", None),
            ("api.openai.com.example.invalid", None),
            ("localhost:11434", None),
        ] {
            assert_eq!(by_host(&format!("https://{host}/v1").parse().unwrap()), expected, "{host}");
        }
        for &(issuer, _) in PREFIXES {
            assert!(matches!(issuer, "google" | "bedrock") || HOSTS.values().any(|it| *it == issuer), "{issuer}");
        }
    }
}
