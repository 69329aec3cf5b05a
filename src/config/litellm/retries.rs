//! Timeouts, retries, cooldowns and fallbacks in a LiteLLM file, in LiteLLM's order of precedence.
//!
//! Invariant: retries, cooldowns and fallbacks apply only if the file sets them, whatever LiteLLM's defaults are.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde_saphyr::Spanned;

use super::section::{Map, json_of, text_of};
use super::{Entry, Reader};
use crate::config::Fallbacks;
use crate::config::model::deployment::{FailoverSettings, Timeouts};
use crate::config::yaml::tree::Tree;

/// The settings that are read in an entry's parameters, in `router_settings` and in `litellm_settings`.
pub(super) const SETTINGS: [&str; 3] = ["num_retries", "allowed_fails", "cooldown_time"];

/// The settings that are read in `router_settings` and in `litellm_settings`.
pub(super) const FALLBACKS: [&str; 3] = ["fallbacks", "default_fallbacks", "max_fallbacks"];

/// The failure kinds of a retry policy, each with its HTTP statuses.
const KINDS: [(&str, &[u16]); 5] = [
    ("TimeoutErrorRetries", &[408, 504]),
    ("RateLimitErrorRetries", &[429]),
    ("InternalServerErrorRetries", &[500]),
    ("ServiceUnavailableErrorRetries", &[503]),
    ("DefaultRetries", &[]),
];

/// Upper bound for retry and failure counts.
const MAX_COUNT: f64 = 1_000.0;

impl<'a> Reader<'a> {
    /// Returns an entry's timeouts. LiteLLM has a single timeout, which its HTTP client applies to each wait on the
    /// socket.
    pub(super) fn timeouts(&mut self, entry: &Entry<'a>) -> Timeouts {
        let file = *self.file;
        let router = file.map("router_settings");
        let module = file.map("litellm_settings");
        let places = [
            (entry.param("timeout"), entry.field(".litellm_params.timeout")),
            (router.get("timeout"), "router_settings.timeout".into()),
            (module.get("request_timeout"), "litellm_settings.request_timeout".into()),
        ];

        let default = self.keep_alive();
        let Some((written, field)) = places.into_iter().find(|(written, _)| written.is_some()) else { return default };
        let seconds = self.number(written, &field, 0.001..=86_400.0);
        let timeout = seconds.map(Duration::from_secs_f64);
        Timeouts { first_byte: timeout.unwrap_or(default.first_byte), idle: timeout.unwrap_or(default.idle), ..default }
    }

    /// Returns the default timeouts with the one for idle connections, which LiteLLM reads from its environment.
    fn keep_alive(&mut self) -> Timeouts {
        const VARIABLE: &str = "AIOHTTP_KEEPALIVE_TIMEOUT";
        let default = Timeouts::default();
        let Some(text) = (self.env)(VARIABLE).filter(|text| !text.is_empty()) else { return default };
        let Ok(seconds) = text.trim().parse::<u32>() else {
            self.ignored.insert(format!("{VARIABLE} (not a whole number of seconds)"));
            return default;
        };
        Timeouts { keep_alive: Duration::from_secs(seconds.into()), is_keep_alive_written: true, ..default }
    }

    /// Returns an entry's retry, cooldown and fallback settings.
    pub(super) fn failing(&mut self, entry: &Entry<'_>, model: &str) -> FailoverSettings {
        let file = *self.file;
        let router = file.map("router_settings");
        let module = file.map("litellm_settings");
        let mut setting = |name: &str, max: f64| {
            let places = [
                (entry.model_info.get(name), entry.field(&format!(".model_info.{name}"))),
                (entry.param(name), entry.field(&format!(".litellm_params.{name}"))),
                (router.get(name), format!("router_settings.{name}")),
                (module.get(name), format!("litellm_settings.{name}")),
            ];
            let (written, field) = places.into_iter().find_map(|(written, field)| Some((written?, field)))?;
            self.number(Some(written), &field, 0.0..=max)
        };

        let retries = setting("num_retries", MAX_COUNT);
        let allowed = setting("allowed_fails", MAX_COUNT);
        let cooldown = setting("cooldown_time", 86_400.0);

        let (default, retries_after) = self.retry_policy(model);
        FailoverSettings {
            retries: default.unwrap_or(retries.unwrap_or_default() as u32),
            retries_after,
            allowed: allowed.map(|allowed| allowed as u32),
            cooldown: cooldown.map(Duration::from_secs_f64),
            // A wildcard's fallbacks depend on the requested name. This chain is for names without a rule.
            fallbacks: self.fallbacks.chain(if model.contains('*') { "*" } else { model }),
            session_affinity: self.session_affinity(model),
        }
    }

    /// Returns whether the router's checks for a model include session affinity, and reports the other checks.
    fn session_affinity(&mut self, model: &str) -> bool {
        let router = self.file.map("router_settings");
        for field in ["optional_pre_call_checks", "model_group_affinity_config"] {
            if router.get(field).is_some_and(|written| text_of(&written.value).is_some()) {
                self.ignored.insert(format!("router_settings.{field} (write the checks as a list)"));
            }
        }

        let own = router.map("model_group_affinity_config");
        let mut has_affinity = |field: &str, checks: &[Spanned<Tree>]| {
            let names = checks.iter().filter_map(|check| text_of(&check.value));
            let (known, others): (Vec<_>, Vec<_>) = names.partition(|name| name == "session_affinity");
            self.ignored.extend(others.iter().map(|name| format!("router_settings.{field} ({name})")));
            !known.is_empty()
        };

        // Both lists are read, so that the unsupported checks of both are reported.
        let for_all = has_affinity("optional_pre_call_checks", router.list("optional_pre_call_checks"));
        let for_model = has_affinity("model_group_affinity_config", own.list(model));
        if own.get(model).is_some() { for_model } else { for_all }
    }
}

impl<'a> Reader<'a> {
    /// Returns a model's default number of retries, and the number for specific statuses.
    fn retry_policy(&mut self, model: &str) -> (Option<u32>, BTreeMap<u16, u32>) {
        let router = self.file.map("router_settings");
        let own = router.map("model_group_retry_policy").get(model).map(|own| ("model_group_retry_policy", own));
        let Some((section, policy)) = own.or_else(|| Some(("retry_policy", router.get("retry_policy")?))) else {
            return (None, BTreeMap::new());
        };

        let mut default = None;
        let mut after = BTreeMap::new();
        for (name, value) in Map::of(policy).entries() {
            let field = format!("router_settings.{section}.{name}");
            let Some((_, statuses)) = KINDS.iter().find(|(kind, _)| *kind == name) else {
                self.ignored.insert(format!(
                    "{field} (such requests are either not retried or fail over to another deployment)"
                ));
                continue;
            };
            if matches!(value.value, Tree::Nothing) {
                continue;
            }

            let Some(retries) = self.number(Some(value), &field, 0.0..=MAX_COUNT).map(|retries| retries as u32) else {
                continue;
            };
            match *statuses {
                [] => default = Some(retries),
                statuses => after.extend(statuses.iter().map(|status| (*status, retries))),
            }
        }
        (default, after)
    }
}

impl Reader<'_> {
    /// Reads the fallback rules. For each setting, `router_settings` takes precedence unless its list is empty.
    pub(super) fn read_fallbacks(&mut self) {
        let file = *self.file;
        let find = |name: &str| {
            ["router_settings", "litellm_settings"].into_iter().find_map(|section| {
                let written = file.map(section).get(name)?;
                let is_empty = matches!(&written.value, Tree::List(list) if list.is_empty());
                (!is_empty).then(|| (format!("{section}.{name}"), written))
            })
        };

        let mut fallbacks = Fallbacks::new(self.group_aliases().into_iter().collect());
        let mut note_partly_ignored = |field: String| {
            self.ignored.insert(format!("part of {field} (use a list of model names without other parameters)"));
        };
        if let Some((field, rules)) = find("fallbacks") {
            let is_complete = fallbacks.set_rules(&json_of(&rules.value));
            if !is_complete {
                note_partly_ignored(field);
            }
        }
        if let Some((field, defaults)) = find("default_fallbacks") {
            let is_complete = fallbacks.add_default(&json_of(&defaults.value));
            if !is_complete {
                note_partly_ignored(field);
            }
        }

        for pattern in fallbacks.keys().filter(|key| key.contains('*')) {
            self.ignored.insert(format!("the fallbacks of {pattern} (LiteLLM supports no wildcard there except *)"));
        }

        if let Some((field, written)) = find("max_fallbacks") {
            match self.scalar(written).and_then(|depth| depth.trim().parse().ok()) {
                Some(depth) => fallbacks.depth = depth,
                None => drop(self.ignored.insert(format!("{field} (not a whole number)"))),
            }
        }

        self.fallbacks = Arc::new(fallbacks);
    }
}
