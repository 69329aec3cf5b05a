//! The raw config file: field names, unvalidated values and their locations. Validation happens in `check`.
//!
//! Invariants:
//! - An unknown field is an error, so that a typo never disables a limit.
//! - A section or field without a value, such as one whose lines are all commented out, counts as missing.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::Deserializer;
use serde_saphyr::Spanned;

use super::scalar::Secret;
use super::tree::Tree;

pub(super) type Text = Option<Spanned<String>>;

/// Treats a field without a value (`proxy:`) like a missing one.
fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(deserializer: D) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct File {
    #[serde(deserialize_with = "or_default")]
    pub(super) node: Node,
    #[serde(deserialize_with = "or_default")]
    pub(super) gossip: Gossip,
    #[serde(deserialize_with = "or_default")]
    pub(super) proxy: Proxy,
    #[serde(deserialize_with = "or_default")]
    pub(super) admin: Admin,
    pub(super) rls: Option<Rls>,
    pub(super) litellm_config: Option<Spanned<String>>,
    pub(super) prices_file: Text,
    #[serde(deserialize_with = "or_default")]
    pub(super) deployments: Vec<Spanned<Deployment>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Node {
    pub(super) name: Text,
    pub(super) state_dir: Text,
    pub(super) clock_ahead: Text,
    pub(super) max_callers: Text,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Gossip {
    pub(super) cluster: Text,
    pub(super) listen: Text,
    pub(super) advertise: Text,
    pub(super) seeds: Option<Spanned<Vec<Spanned<String>>>>,
    pub(super) interval: Text,
    pub(super) key_file: Text,
    pub(super) pods: Text,
    #[serde(deserialize_with = "or_default")]
    pub(super) insecure: bool,
    pub(super) absent_for: Text,
    pub(super) on_silence: Text,
    pub(super) patience: Text,
    pub(super) first_window: Text,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Proxy {
    pub(super) listen: Text,
    pub(super) credentials_file: Text,
    pub(super) callers_file: Text,
    #[serde(deserialize_with = "or_default")]
    pub(super) open: bool,
    pub(super) tls: Option<Spanned<Tls>>,
    pub(super) upstream_ca: Text,
    pub(super) forward_proxy: Text,
    pub(super) upstream_http: Text,
    pub(super) cors_origins: Option<Spanned<Vec<Spanned<String>>>>,
    #[serde(deserialize_with = "or_default")]
    pub(super) uncharged: bool,
    pub(super) usage_log: Text,
    pub(super) linger: Text,
    pub(super) drain: Text,
    pub(super) max_body: Text,
    pub(super) max_bodies: Text,
    pub(super) max_connections: Option<Spanned<i64>>,
    pub(super) max_streams: Option<Spanned<i64>>,
    pub(super) max_headers: Option<Spanned<i64>>,
    pub(super) max_header_bytes: Text,
    #[serde(deserialize_with = "or_default")]
    pub(super) timeouts: CallerTimeouts,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Tls {
    pub(super) certificate: Text,
    pub(super) key: Text,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct UpstreamTls {
    pub(super) ca: Text,
    pub(super) certificate: Text,
    pub(super) key: Text,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct CallerTimeouts {
    pub(super) handshake: Text,
    pub(super) header: Text,
    pub(super) body: Text,
    pub(super) body_idle: Text,
    pub(super) unread: Text,
    pub(super) idle: Text,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Admin {
    pub(super) listen: Text,
    pub(super) credentials_file: Text,
}

/// Envoy's rate limit service.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Rls {
    pub(super) listen: Text,
    pub(super) http: Text,
    pub(super) rules: Text,
    #[serde(deserialize_with = "or_default")]
    pub(super) domains: BTreeMap<String, RlsDomain>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct RlsDomain {
    pub(super) charge: Text,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Deployment {
    pub(super) id: Text,
    pub(super) model: Text,
    pub(super) upstream: Text,
    pub(super) upstream_model: Text,
    pub(super) provider: Text,
    pub(super) api_key: Option<Spanned<Secret>>,
    pub(super) headers: Option<BTreeMap<String, Spanned<Secret>>>,
    pub(super) auth: Option<Spanned<Tree>>,
    #[serde(deserialize_with = "or_default")]
    pub(super) timeouts: Timeouts,
    pub(super) limits: Option<Spanned<Vec<Spanned<Limit>>>>,
    pub(super) max_parallel_requests: Option<Spanned<Tree>>,
    pub(super) unlimited: Option<Spanned<bool>>,
    pub(super) tls: Option<Spanned<UpstreamTls>>,
    pub(super) limit_id: Text,
    pub(super) budget_id: Text,
    pub(super) price: Option<Spanned<Tree>>,
    pub(super) base_model: Text,
    pub(super) classes: Option<Spanned<BTreeMap<String, Spanned<Tree>>>>,
    pub(super) class_from: Text,
    pub(super) mode: Option<Spanned<Tree>>,
    pub(super) wait: Text,
    pub(super) burst_wait: Text,
    pub(super) edge: Text,
    pub(super) reserve: Text,
    pub(super) tokenizer: Text,
    pub(super) default_max_tokens: Option<Spanned<i64>>,
    pub(super) unreported: Text,
    pub(super) abandoned: Text,
    pub(super) stream_options: Text,
    #[serde(deserialize_with = "or_default")]
    pub(super) weights: Weights,
    pub(super) weight: Option<Spanned<i64>>,
    pub(super) order: Option<Spanned<i64>>,
    pub(super) aliases: Option<Vec<Spanned<String>>>,
    pub(super) fallbacks: Option<Spanned<Vec<Spanned<String>>>>,
    pub(super) retries: Option<Spanned<i64>>,
    pub(super) retries_by_status: Option<BTreeMap<String, Spanned<i64>>>,
    pub(super) allowed_failures: Option<Spanned<i64>>,
    pub(super) cooldown: Text,
    #[serde(deserialize_with = "or_default")]
    pub(super) session_affinity: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Weights {
    pub(super) cached_input: Option<Spanned<f64>>,
    pub(super) output: Option<Spanned<i64>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Timeouts {
    pub(super) connect: Text,
    pub(super) first_byte: Text,
    pub(super) idle: Text,
    pub(super) keep_alive: Text,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Limit {
    pub(super) unit: Text,
    /// A whole number, or a fraction in a dollar limit.
    pub(super) amount: Text,
    pub(super) window: Text,
    pub(super) kind: Option<Spanned<Tree>>,
    /// Options of the window kind. They can also be nested inside `kind`.
    pub(super) parts: Option<Spanned<Tree>>,
    pub(super) burst: Option<Spanned<Tree>>,
    pub(super) time_zone: Option<Spanned<Tree>>,
    #[serde(deserialize_with = "or_default")]
    pub(super) at_once: bool,
    /// Only in the callers file.
    pub(super) mode: Text,
}
