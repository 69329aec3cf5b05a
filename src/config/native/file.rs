//! The raw config file: field names, unvalidated values and their locations.
//!
//! Invariants:
//! - An unknown field is an error, so that a typo never disables a limit.
//! - A section or field without a value, such as one whose lines are all commented out, counts as missing.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_saphyr::Spanned;

use crate::config::envoy::Rls;
use crate::config::model::scalar::Secret;
use crate::config::yaml::limits::Limit;
use crate::config::yaml::setting::{Text, or_default};
use crate::config::yaml::tree::Tree;

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(in crate::config) struct File {
    pub(in crate::config) preset: Text,
    #[serde(deserialize_with = "or_default")]
    pub(in crate::config) node: Node,
    #[serde(deserialize_with = "or_default")]
    pub(in crate::config) gossip: Gossip,
    #[serde(deserialize_with = "or_default")]
    pub(in crate::config) proxy: Proxy,
    #[serde(deserialize_with = "or_default")]
    pub(in crate::config) admin: Admin,
    pub(in crate::config) rls: Option<Rls>,
    pub(in crate::config) litellm_config: Option<Spanned<String>>,
    pub(in crate::config) prices_file: Text,
    #[serde(deserialize_with = "or_default")]
    pub(in crate::config) deployments: Vec<Spanned<Deployment>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(in crate::config) struct Node {
    pub(in crate::config) name: Text,
    pub(in crate::config) state_dir: Text,
    pub(in crate::config) clock_ahead: Text,
    pub(in crate::config) max_callers: Text,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(in crate::config) struct Gossip {
    pub(in crate::config) cluster: Text,
    pub(in crate::config) listen: Text,
    pub(in crate::config) advertise: Text,
    pub(in crate::config) seeds: Option<Spanned<Vec<Spanned<String>>>>,
    pub(in crate::config) interval: Text,
    pub(in crate::config) key_file: Text,
    pub(in crate::config) pods: Text,
    #[serde(deserialize_with = "or_default")]
    pub(in crate::config) insecure: bool,
    pub(in crate::config) absent_for: Text,
    pub(in crate::config) lost_pods: Text,
    pub(in crate::config) on_silence: Text,
    pub(in crate::config) patience: Text,
    pub(in crate::config) first_window: Text,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(in crate::config) struct Proxy {
    pub(in crate::config) listen: Text,
    pub(in crate::config) credentials_file: Text,
    pub(in crate::config) callers_file: Text,
    #[serde(deserialize_with = "or_default")]
    pub(in crate::config) open: bool,
    pub(in crate::config) tls: Option<Spanned<Tls>>,
    pub(in crate::config) upstream_ca: Text,
    pub(in crate::config) forward_proxy: Text,
    pub(in crate::config) upstream_http: Text,
    pub(in crate::config) cors_origins: Option<Spanned<Vec<Spanned<String>>>>,
    #[serde(deserialize_with = "or_default")]
    pub(in crate::config) uncharged: bool,
    pub(in crate::config) usage_log: Text,
    pub(in crate::config) linger: Text,
    pub(in crate::config) drain: Text,
    pub(in crate::config) max_body: Text,
    pub(in crate::config) max_bodies: Text,
    pub(in crate::config) max_connections: Option<Spanned<i64>>,
    pub(in crate::config) max_streams: Option<Spanned<i64>>,
    pub(in crate::config) max_headers: Option<Spanned<i64>>,
    pub(in crate::config) max_header_bytes: Text,
    #[serde(deserialize_with = "or_default")]
    pub(in crate::config) timeouts: CallerTimeouts,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(in crate::config) struct Tls {
    pub(in crate::config) certificate: Text,
    pub(in crate::config) key: Text,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(in crate::config) struct UpstreamTls {
    pub(in crate::config) ca: Text,
    pub(in crate::config) certificate: Text,
    pub(in crate::config) key: Text,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(in crate::config) struct CallerTimeouts {
    pub(in crate::config) handshake: Text,
    pub(in crate::config) header: Text,
    pub(in crate::config) body: Text,
    pub(in crate::config) body_idle: Text,
    pub(in crate::config) unread: Text,
    pub(in crate::config) idle: Text,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(in crate::config) struct Admin {
    pub(in crate::config) listen: Text,
    pub(in crate::config) credentials_file: Text,
    pub(in crate::config) metrics_credentials_file: Text,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(in crate::config) struct Deployment {
    pub(in crate::config) id: Text,
    pub(in crate::config) model: Text,
    pub(in crate::config) upstream: Text,
    pub(in crate::config) upstream_model: Text,
    pub(in crate::config) provider: Text,
    pub(in crate::config) api_key: Option<Spanned<Secret>>,
    pub(in crate::config) headers: Option<BTreeMap<String, Spanned<Secret>>>,
    pub(in crate::config) auth: Option<Spanned<Tree>>,
    #[serde(deserialize_with = "or_default")]
    pub(in crate::config) timeouts: Timeouts,
    pub(in crate::config) limits: Option<Spanned<Vec<Spanned<Limit>>>>,
    pub(in crate::config) max_parallel_requests: Option<Spanned<Tree>>,
    pub(in crate::config) unlimited: Option<Spanned<bool>>,
    pub(in crate::config) tls: Option<Spanned<UpstreamTls>>,
    pub(in crate::config) limit_id: Text,
    pub(in crate::config) budget_id: Text,
    pub(in crate::config) price: Option<Spanned<Tree>>,
    pub(in crate::config) base_model: Text,
    pub(in crate::config) classes: Option<Spanned<BTreeMap<String, Spanned<Tree>>>>,
    pub(in crate::config) class_from: Text,
    pub(in crate::config) mode: Option<Spanned<Tree>>,
    pub(in crate::config) wait: Text,
    pub(in crate::config) burst_wait: Text,
    pub(in crate::config) edge: Text,
    pub(in crate::config) reserve: Text,
    pub(in crate::config) tokenizer: Text,
    pub(in crate::config) default_max_tokens: Text,
    pub(in crate::config) unreported: Text,
    pub(in crate::config) abandoned: Text,
    pub(in crate::config) stream_options: Text,
    #[serde(deserialize_with = "or_default")]
    pub(in crate::config) weights: Weights,
    pub(in crate::config) weight: Option<Spanned<i64>>,
    pub(in crate::config) order: Text,
    pub(in crate::config) aliases: Option<Vec<Spanned<String>>>,
    pub(in crate::config) fallbacks: Option<Spanned<Vec<Spanned<String>>>>,
    pub(in crate::config) retries: Text,
    pub(in crate::config) retries_by_status: Option<BTreeMap<String, Spanned<String>>>,
    pub(in crate::config) allowed_failures: Text,
    pub(in crate::config) cooldown: Text,
    #[serde(deserialize_with = "or_default")]
    pub(in crate::config) session_affinity: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(in crate::config) struct Weights {
    pub(in crate::config) cached_input: Option<Spanned<f64>>,
    pub(in crate::config) output: Text,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(in crate::config) struct Timeouts {
    pub(in crate::config) connect: Text,
    pub(in crate::config) first_byte: Text,
    pub(in crate::config) idle: Text,
    pub(in crate::config) keep_alive: Text,
}
