//! The rules that block callers or restrict their models, and the detection of requests that no label ties to a rule.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode};
use tokio::time::Instant;

use super::template::Template;
use crate::config::model::callers::{
    AllowedModels, Callers, KEY, KeyHash, LabelValues, MODEL, MODEL_GROUP, ModelLabels, value_matches,
};
use crate::layer::parts::Outcome;
use crate::layer::parts::refusal::Refusal;
use crate::poison::IgnorePoison;
use crate::server::auth::identity::Identity;

/// A key's missing label is logged at most this often, and for at most [`MAX_LOGGED`] keys in that time.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
const MAX_LOGGED: usize = 100;

#[derive(Default)]
pub(super) struct AccessRules {
    blocked: Vec<Template<bool>>,
    models: Vec<Template<Vec<Arc<AllowedModels>>>>,
    /// The labels of each enforced rule that is general or has a pattern, with that pattern.
    required: BTreeSet<(Vec<String>, Option<LabelValues>)>,
    has_groups: bool,
    pub(super) rejects_missing: bool,
}

impl AccessRules {
    pub(super) fn new(file: &Callers, now: jiff::Timestamp) -> Self {
        let mut this = Self {
            rejects_missing: file.rejects_missing_labels,
            has_groups: !file.model_groups.is_empty(),
            ..Self::default()
        };

        for rule in file.rules_at(now) {
            let has_access = rule.models.is_some() || rule.is_blocked.is_some();
            if has_access || rule.rejects() {
                for pattern in rule.patterns() {
                    this.required.insert((rule.labels.clone(), Some(pattern.clone())));
                }
                if rule.only.is_empty() {
                    this.required.insert((rule.labels.clone(), None));
                }
            }

            if let Some(is_blocked) = rule.is_blocked {
                let template = Template::of(&mut this.blocked, &rule.labels);
                template.add_merging(rule, &is_blocked, |earlier| *earlier |= is_blocked);
            }

            if let Some(list) = &rule.models {
                let template = Template::of(&mut this.models, &rule.labels);
                template.add_merging(rule, &vec![Arc::clone(list)], |lists| lists.push(Arc::clone(list)));
            }
        }

        this.blocked.sort_by(|a, b| a.labels.cmp(&b.labels));
        this
    }

    /// Returns the lists of models that rules give a caller.
    ///
    /// # Errors
    /// If a rule blocks it.
    pub(super) fn models(&self, caller: &Identity, headers: &HeaderMap) -> Result<Vec<Arc<AllowedModels>>, Refusal> {
        let values = |labels| caller.entry.values(&caller.hash, labels, headers, ModelLabels::default());

        let blocking =
            self.blocked.iter().find(|rule| values(&rule.labels).is_some_and(|own| rule.get(&own) == Some(&true)));
        if let Some(rule) = blocking {
            let message = format!("This {} is blocked. Ask the proxy's operator.", rule.labels.join(" x "));
            return Err(Refusal::invalid(StatusCode::FORBIDDEN, message, None, Some("caller_blocked"))
                .recorded(Outcome::Blocked));
        }

        let lists = self.models.iter().filter_map(|rule| rule.get(&values(&rule.labels)?));
        Ok(lists.flatten().cloned().collect())
    }

    /// Returns a label that a request lacks, and with any value of which a rule would apply to it. Rules for each key
    /// never apply to a gateway's.
    pub(super) fn missing_label(&self, caller: &Identity, headers: &HeaderMap, group: Option<&str>) -> Option<&str> {
        self.required.iter().find_map(|(labels, pattern)| {
            let mut missing = None;
            for (index, label) in labels.iter().enumerate() {
                let listed = pattern.as_ref().map(|entry| &entry[index][..]).filter(|listed| *listed != b"*");
                let value = match label.as_str() {
                    MODEL => continue,
                    KEY if caller.is_gateway() => return None,
                    KEY => Some(&caller.hash[..]),
                    MODEL_GROUP if self.has_groups => Some(group?.as_bytes()),
                    label if self.rejects_missing => caller.label(label, headers),
                    label => caller.entry.counted_as(label, headers),
                };

                // A pattern that needs a specific value does not apply to a request with another value, or with none.
                if let Some(listed) = listed
                    && !value_matches(label, listed, value?)
                {
                    return None;
                }
                if value.is_none() && missing.is_none() {
                    missing = Some(label.as_str());
                }
            }

            missing
        })
    }
}

/// The keys whose missing label was logged recently.
#[derive(Default)]
pub(super) struct MissingLabelLog(Mutex<BTreeMap<KeyHash, Instant>>);

impl MissingLabelLog {
    pub(super) fn warn(&self, caller: &Identity, label: &str) {
        let mut logged = self.0.lock().ignore_poison();
        let now = Instant::now();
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
