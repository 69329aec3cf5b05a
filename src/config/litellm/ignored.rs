//! Detection of LiteLLM settings that quotum ignores, so that they can be reported.

use super::section::{Map, describe_ignored};
use super::{Entry, Reader, budgets, identity, is_read, limits, own, parallel, retries};
use crate::config::model::provider;

/// Ignored `model_info` fields that affect routing, limits or access in LiteLLM, or appear to. Other names are not
/// reported, because that section also accepts arbitrary descriptions of a model.
const UNREAD_MODEL_FIELDS: [&str; 23] = [
    "access_groups",
    "allow_fail_open",
    "allowed_fails_policy",
    "batch_enqueued_token_limit",
    "default_fallbacks",
    "discoverable",
    "enable_tag_filtering",
    "encrypted_content_boundary",
    "enforce_supported_endpoints",
    "fallbacks",
    "internal_router_model",
    "litellm_routing_preferences",
    "max_embedding_batch_size",
    "max_parallel_requests",
    "member_auto_router",
    "ptu_count",
    "ptu_shares",
    "rpd",
    "tags",
    "team_public_model_name",
    "timeout",
    "tpd",
    "weight",
];

/// Returns whether a name in `litellm_settings` holds the API key of a provider that is served.
fn is_provider_key(name: &str) -> bool {
    name == "azure_key" || provider::all().any(|provider| provider.settings.iter().any(|known| known == name))
}

impl<'a> Reader<'a> {
    /// Records the ignored settings of an entry.
    pub(super) fn note_ignored(&mut self, entry: &Entry<'a>) {
        for (name, _) in entry.root.entries() {
            let is_limit = limits::LIMITS.iter().any(|(limit, _)| *limit == name);
            if !is_limit && !["model_name", "litellm_params", "model_info"].contains(&name) {
                self.ignored.insert(name.to_owned());
            }
        }

        let params = entry.params.entries().filter(|(name, _)| *name != parallel::FIELD);
        for (name, _) in params.chain(entry.credential.entries()).chain(entry.defaults.entries()) {
            if !is_read(name) && name != "ssl_verify" && !identity::is_param(name) && !budgets::is_param(name) {
                self.ignored.insert(describe_ignored("litellm_params", name));
            }
        }

        for (name, _) in entry.model_info.entries().filter(|(name, _)| UNREAD_MODEL_FIELDS.contains(name)) {
            self.ignored.insert(describe_ignored("model_info", name));
        }
    }

    /// Records the ignored settings outside `model_list`.
    pub(super) fn note_settings(&mut self) {
        const READ: [(&str, &[&str]); 4] = [
            (
                "router_settings",
                &[
                    "timeout",
                    "default_litellm_params",
                    "model_group_alias",
                    "retry_policy",
                    "model_group_retry_policy",
                    "provider_budget_config",
                    "optional_pre_call_checks",
                    "model_group_affinity_config",
                    parallel::ROUTER_FIELD,
                ],
            ),
            (
                "litellm_settings",
                &[
                    "request_timeout",
                    "api_base",
                    "api_key",
                    "api_version",
                    "headers",
                    "organization",
                    "model_alias_map",
                    "vertex_project",
                    "vertex_location",
                    "vertex_credentials",
                    "enable_azure_ad_token_refresh",
                    "priority_reservation",
                    "priority_reservation_settings",
                    "max_budget",
                    "budget_duration",
                    "ssl_verify",
                    "ssl_certificate",
                    "aiohttp_trust_env",
                    "disable_aiohttp_trust_env",
                ],
            ),
            ("general_settings", &["master_key"]),
            ("environment_variables", &[]),
        ];

        let failover = [retries::SETTINGS, retries::FALLBACKS].concat();
        for (section, value) in self.file.entries() {
            match READ.iter().find(|(name, _)| *name == section) {
                Some(("environment_variables", _)) => {}
                Some((_, known)) => {
                    for (name, _) in Map::of(value).entries() {
                        let is_failover = section != "general_settings" && failover.contains(&name);
                        let is_key = section == "litellm_settings" && is_provider_key(name);
                        let is_used_zone =
                            section == "litellm_settings" && name == "timezone" && self.read.money.reads_time_zone;
                        if !(known.contains(&name) || is_failover || is_key || is_used_zone) {
                            self.ignored.insert(describe_ignored(section, name));
                        }
                    }
                }
                None if ["model_list", "include", "credential_list", "quotum", "preset"].contains(&section) => {}
                None if own::GUARDRAIL_SECTIONS.contains(&section) => {}
                None => {
                    self.ignored.insert(section.to_owned());
                }
            }
        }
    }
}
