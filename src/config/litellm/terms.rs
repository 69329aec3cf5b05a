//! `model_info.quotum` and `priority_reservation` in a LiteLLM file. `pod::terms` parses them, and this module adds
//! file locations to its errors.

use std::time::Duration;

use serde_json::{Value, json};
use serde_saphyr::Spanned;

use super::limits::no_limit;
use super::{Entry, Reader};
use crate::Quota;
use crate::config::model::deployment::{ClassFrom, Classes, Deployment};
use crate::config::yaml::tree::{Tree, json_of, locate};
use crate::pod::terms::{Problem, Terms, class_weights};

impl<'a> Reader<'a> {
    /// Applies an entry's `model_info.quotum` settings to its deployment.
    pub(super) fn with_terms(&mut self, entry: &Entry<'a>, known: Deployment) -> Deployment {
        let Some(written) = entry.model_info.any("quotum") else { return known };
        let field = entry.field(".model_info.quotum");
        let value = self.resolved(written, &field);
        let terms = match Terms::read(&value) {
            Ok(terms) => terms,
            Err(problems) => {
                for problem in &problems {
                    self.report(written, &field, problem);
                }
                return known;
            }
        };

        let mut quotas = Vec::new();
        for quota in known.quotas.iter().filter(|quota| **quota != no_limit()) {
            match terms.quota(quota.unit(), quota.amount()) {
                Ok(quota) => quotas.push(quota),
                Err(message) => self.problem(locate(written, &["kind"]), format!("{field}.kind"), message),
            }
        }
        if quotas.is_empty() {
            quotas.push(no_limit());
        }

        let policy = match terms.policy(&quotas, known.edge) {
            Ok(policy) => policy,
            Err(problem) => {
                self.report(written, &field, &problem);
                return known;
            }
        };
        if terms.pairs_buckets() && quotas != [no_limit()] {
            // The longest `edge` among the deployments that share the limit is applied later.
            quotas.extend(Terms::paired_buckets(&quotas, Duration::ZERO));
        }

        let models = known
            .base_model
            .as_deref()
            .into_iter()
            .chain(Some(known.upstream_model.as_deref().unwrap_or(&known.model)));
        let (counting, is_output_weight_assumed) = terms.counting(models);
        let metering = terms.metering(known.tokenizer);
        Deployment {
            quotas,
            max_parallel_requests: terms.max_parallel_requests(),
            mode: policy.mode,
            wait: policy.wait,
            has_default_wait: value["wait"].is_null(),
            burst_wait: terms.burst_wait(),
            edge: policy.edge,
            limit_id: policy.limit_id,
            written_reserve: terms.reserve(),
            tokenizer: metering.tokenizer,
            default_max_tokens: if value["default_max_tokens"].is_null() {
                known.default_max_tokens
            } else {
                metering.default_max_tokens
            },
            unreported: metering.unreported,
            cached_input: metering.cached_input,
            refunds_cached_input: known.refunds_cached_input && terms.refunds_cached_input(),
            counting,
            is_output_weight_assumed,
            provider: terms.profile(),
            written_counting: terms.written_counting(),
            ..known
        }
    }

    /// Returns the classes of callers that share these limits.
    pub(super) fn classes(&mut self, quotas: &[Quota]) -> Classes {
        const SECTION: &str = "litellm_settings";
        let Some(section) = self.file.any(SECTION) else { return Classes::default() };

        let mut settings = json!({});
        for name in ["priority_reservation", "priority_reservation_settings"] {
            if let Some(written) = self.file.map(SECTION).any(name) {
                settings[name] = self.resolved(written, &format!("{SECTION}.{name}"));
            }
        }

        let limited = quotas.iter().filter(|quota| **quota != no_limit());
        let limits: Vec<_> = limited.map(|quota| (quota.unit(), quota.amount())).collect();
        match class_weights(&settings, &limits) {
            Ok(mut weights) if !weights.is_empty() => {
                // In the file's order, for `check-config`.
                let written = self.file.map(SECTION).map("priority_reservation");
                weights.sort_by_key(|(class, _)| {
                    written.entries().position(|(name, _)| name == class).unwrap_or(usize::MAX)
                });
                return Classes { weights, from: ClassFrom::Key, guarantees: Vec::new() };
            }
            Ok(_) => {}
            Err(problem) => self.report(section, SECTION, &problem),
        }
        Classes::default()
    }

    /// Returns a value as JSON with each `os.environ/NAME` resolved, as LiteLLM passes it to the callback. A variable
    /// that is unset, or unavailable offline, becomes `null`.
    pub(super) fn resolved(&mut self, written: &Spanned<Tree>, field: &str) -> Value {
        match &written.value {
            Tree::Map(entries) => entries
                .iter()
                .map(|(name, value)| (name.clone(), self.resolved(value, &format!("{field}.{name}"))))
                .collect(),
            Tree::Text(text) => {
                if !self.is_offline
                    && let Some(unset) = text.strip_prefix("os.environ/")
                    && (self.env)(unset).is_none()
                {
                    self.ignored.insert(format!("{field} (the environment variable {unset} is not set)"));
                    return Value::Null;
                }
                self.known_text(written, field).into()
            }
            other => json_of(other),
        }
    }

    fn report(&mut self, written: &Spanned<Tree>, field: &str, problem: &Problem) {
        self.problem(locate(written, &problem.path), problem.field_in(field), problem.message.clone());
    }
}
