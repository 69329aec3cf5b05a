//! What of LiteLLM's file is not read.
//!
//! Knows the names of all settings that have a meaning here. Must not know what they mean.

use super::section::Map;
use super::{Entry, Reader, failing, identity, is_read, limits, own, unread};

impl<'a> Reader<'a> {
    /// Notes what of an entry is not read.
    pub(super) fn note_ignored(&mut self, entry: &Entry<'a>) {
        for (name, _) in entry.whole.entries() {
            let is_limit = limits::LIMITS.iter().any(|(limit, _)| *limit == name) || failing::SETTINGS.contains(&name);
            if !is_limit && !["model_name", "litellm_params", "model_info"].contains(&name) {
                self.ignored.insert(name.to_owned());
            }
        }
        for (name, _) in entry.params.entries().chain(entry.defaults.entries()) {
            if !is_read(name) && name != "ssl_verify" && !identity::is_param(name) {
                self.ignored.insert(unread("litellm_params", name));
            }
        }
        // The rest of `model_info` describes the model, and changes nothing there either.
    }

    /// Notes which other settings are not read.
    pub(super) fn note_settings(&mut self) {
        const READ: [(&str, &[&str]); 4] = [
            (
                "router_settings",
                &["timeout", "default_litellm_params", "model_group_alias", "retry_policy", "model_group_retry_policy"],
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
                    "ssl_verify",
                    "ssl_certificate",
                    "aiohttp_trust_env",
                    "disable_aiohttp_trust_env",
                ],
            ),
            ("general_settings", &["master_key"]),
            ("environment_variables", &[]),
        ];
        for (section, value) in self.file.entries() {
            match READ.iter().find(|(name, _)| *name == section) {
                Some(("environment_variables", _)) => {}
                Some((_, known)) => {
                    let names = Map::of(value)
                        .entries()
                        .map(|(name, _)| name)
                        .filter(|name| !known.contains(name) && !failing::SETTINGS.contains(name))
                        .filter(|name| !name.ends_with("_key"));
                    self.ignored.extend(names.map(|name| unread(section, name)));
                }
                None if ["model_list", "include", "credential_list", "quotum"].contains(&section) => {}
                None if own::GUARDED_BY.contains(&section) => {}
                None => {
                    self.ignored.insert(section.to_owned());
                }
            }
        }
    }
}
