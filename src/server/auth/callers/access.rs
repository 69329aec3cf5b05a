//! The rules that block callers or restrict their models, and the detection of requests that no label ties to a rule.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode};
use tokio::time::Instant;

use crate::config::model::callers::{AllowedModels, Callers, KEY, KeyHash, LabelValues, MODEL};
use crate::layer::parts::Outcome;
use crate::layer::parts::refusal::Refusal;
use crate::server::auth::identity::Identity;

/// A key's missing label is logged at most this often, and for at most [`MAX_LOGGED`] keys in that time.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
const MAX_LOGGED: usize = 100;

#[derive(Default)]
pub(super) struct AccessRules {
    /// By labels, then by their values. No values stand for the rules without `only`.
    rules: BTreeMap<Vec<String>, BTreeMap<LabelValues, Access>>,
    /// The labels of each enforced rule without `only`.
    required: BTreeSet<Vec<String>>,
    pub(super) rejects_missing: bool,
}

/// What all rules for the same callers say together.
#[derive(Default)]
struct Access {
    is_blocked: Option<bool>,
    models: Vec<Arc<AllowedModels>>,
}

impl AccessRules {
    pub(super) fn new(file: &Callers) -> Self {
        let mut this = Self { rejects_missing: file.rejects_missing_labels, ..Self::default() };
        for rule in &file.rules {
            let has_access = rule.models.is_some() || rule.is_blocked.is_some();
            if rule.only.is_empty() && (has_access || rule.rejects()) {
                this.required.insert(rule.labels.clone());
            }
            let callers = rule.only.iter().cloned().chain(rule.only.is_empty().then(Vec::new));
            for values in callers.filter(|_| has_access) {
                let access = this.rules.entry(rule.labels.clone()).or_default().entry(values).or_default();
                access.is_blocked = access.is_blocked.max(rule.is_blocked);
                access.models.extend(rule.models.clone());
            }
        }
        this
    }

    /// Returns the lists of models that rules give a caller.
    ///
    /// # Errors
    /// If a rule blocks it.
    pub(super) fn models(&self, caller: &Identity, headers: &HeaderMap) -> Result<Vec<Arc<AllowedModels>>, Refusal> {
        let mut lists = Vec::new();
        for (labels, by_values) in &self.rules {
            let Some(values) = caller.entry.values(&caller.hash, labels, headers, "") else { continue };
            let own = by_values.get(&values.into_iter().map(<[u8]>::to_vec).collect::<LabelValues>());
            let rules = || own.into_iter().chain(by_values.get(&Vec::new()));
            if rules().find_map(|rule| rule.is_blocked) == Some(true) {
                let message = format!("This {} is blocked. Ask the proxy's operator.", labels.join(" x "));
                return Err(Refusal::invalid(StatusCode::FORBIDDEN, message, None, Some("caller_blocked"))
                    .recorded(Outcome::Blocked));
            }
            lists.extend(rules().map(|rule| &rule.models).find(|it| !it.is_empty()).into_iter().flatten().cloned());
        }
        Ok(lists)
    }

    /// Returns a label without which a request escapes a rule. Rules for each key never apply to a gateway's.
    pub(super) fn missing_label(&self, caller: &Identity, headers: &HeaderMap) -> Option<&str> {
        let rules = self.required.iter().filter(|labels| !(caller.is_gateway() && labels.iter().any(|it| it == KEY)));
        rules
            .flatten()
            .map(String::as_str)
            .find(|label| ![KEY, MODEL].contains(label) && caller.label(label, headers).is_none())
    }
}

/// The keys whose missing label was logged recently.
#[derive(Default)]
pub(super) struct MissingLabelLog(Mutex<BTreeMap<KeyHash, Instant>>);

impl MissingLabelLog {
    pub(super) fn warn(&self, caller: &Identity, label: &str) {
        let (mut logged, now) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
        logged.retain(|_, at| now - *at < LOG_INTERVAL);
        if logged.len() < MAX_LOGGED && !logged.contains_key(&caller.hash) {
            logged.insert(caller.hash, now);
            tracing::warn!(
                event = "missing_label",
                label,
                key = &*caller.key_prefix(),
                key_name = caller.key_name(),
                "a request escapes the rules for a label that it lacks. Give it the label, or write `missing_label: \
                 reject` in the callers file"
            );
        }
    }
}
