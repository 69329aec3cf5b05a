//! Retries, cooldown, fallbacks and aliases in quotum's own file.
//!
//! `fallbacks` and `aliases` belong to a model, so one of its deployments can list them for all.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use serde_saphyr::Spanned;

use super::file;
use crate::config::model::deployment::{Deployment, FailoverSettings};
use crate::config::yaml::section::Section;
use crate::config::yaml::setting::{Check, Setting, name};

/// The range of retry and failure counts.
const COUNTS: RangeInclusive<i64> = 0..=1_000;

/// Returns the retry and cooldown settings of a deployment.
pub(super) fn failover_settings(section: &mut Section<'_, '_>, written: &mut file::Deployment) -> FailoverSettings {
    let mut retries_after = BTreeMap::new();
    for (status, retries) in written.retries_by_status.take().unwrap_or_default() {
        let field = format!("retries_by_status.{status}");
        match status.parse() {
            Ok(status @ (408 | 409 | 429 | 500..=599)) => {
                retries_after.extend(section.integer(&field, Some(retries), COUNTS).map(|count: u32| (status, count)));
            }
            _ => section.problem(&field, retries.referenced, "is never retried. Use 408, 409, 429 or 500 to 599"),
        }
    }

    FailoverSettings {
        retries: section.integer("retries", written.retries.take(), COUNTS).unwrap_or_default(),
        retries_after,
        allowed: section.integer("allowed_failures", written.allowed_failures.take(), COUNTS),
        cooldown: section.duration("cooldown", written.cooldown.take(), (Duration::ZERO, Duration::from_secs(86_400))),
        fallbacks: Vec::new(),
        session_affinity: written.session_affinity,
    }
}

/// The fallbacks and aliases that the file lists, before they are compared with the models that exist.
#[derive(Default)]
pub(super) struct ModelNames {
    /// The models of the file, including those whose deployments have errors.
    models: BTreeSet<String>,
    fallbacks: BTreeMap<String, Vec<Setting>>,
    /// Each alias with its model.
    aliases: Vec<(Setting, String)>,
}

impl ModelNames {
    /// Takes `fallbacks` and `aliases` from all deployments.
    pub(super) fn take(check: &mut Check<'_>, written: &mut [Spanned<file::Deployment>]) -> Self {
        let mut names = Self::default();
        for (i, Spanned { value: deployment, .. }) in written.iter_mut().enumerate() {
            let Some(model) = deployment.model.as_ref().map(|model| model.value.clone()) else { continue };
            for (j, alias) in deployment.aliases.take().into_iter().flatten().enumerate() {
                names.aliases.push((check.written(alias, format!("deployments[{i}].aliases[{j}]")), model.clone()));
            }

            if let Some(list) = deployment.fallbacks.take() {
                let field = format!("deployments[{i}].fallbacks");
                let own = list.value.into_iter().enumerate();
                let own: Vec<Setting> = own.map(|(j, to)| check.written(to, format!("{field}[{j}]"))).collect();
                match names.fallbacks.get(&model) {
                    None => drop(names.fallbacks.insert(model.clone(), own)),
                    Some(first) if texts(first) == texts(&own) => {}
                    Some(_) => {
                        let message =
                            format!("differs from the fallbacks of another deployment of `{model}`. List them once");
                        check.problem(list.referenced, field, message);
                    }
                }
            }

            names.models.insert(model);
        }
        names
    }

    /// Sets the fallbacks and appends a deployment for each alias. `is_complete` is false if a LiteLLM file could not
    /// be read. Unknown fallbacks are then accepted, since they may be models from that file.
    pub(super) fn apply(mut self, check: &mut Check<'_>, all: &mut Vec<Deployment>, is_complete: bool) {
        self.models.extend(all.iter().filter(|one| one.access.wildcard.is_none()).map(|one| one.model.clone()));
        let aliases = self.valid_aliases(check);

        for (model, fallbacks) in &self.fallbacks {
            let mut seen = BTreeSet::from([model]);
            for fallback in fallbacks {
                let name = &fallback.text;
                let target = aliases.get(name).unwrap_or(name);
                if !seen.insert(target) {
                    check.reject(fallback, format!("`{name}` is this model or an earlier fallback. Remove it"));
                } else if is_complete && !self.models.contains(target) {
                    check.reject(
                        fallback,
                        format!("no deployment serves `{name}`. Use the name of a model or an alias"),
                    );
                }
            }
        }

        let mut by_model: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (alias, model) in &aliases {
            by_model.entry(model).or_default().push(alias);
        }
        let mut added = Vec::new();
        for deployment in all.iter_mut() {
            if let Some(fallbacks) = self.fallbacks.get(&deployment.model) {
                deployment.failing.fallbacks = texts(fallbacks);
            }
            let own = by_model.get(deployment.model.as_str()).into_iter().flatten();
            added.extend(own.map(|alias| deployment.under_alias(alias, &deployment.model)));
        }

        let ids: BTreeSet<&str> = all.iter().map(|one| one.id.as_str()).collect();
        for taken in added.iter().filter(|one| ids.contains(one.id.as_str())) {
            if let Some((alias, _)) = self.aliases.iter().find(|(alias, _)| alias.text == taken.model) {
                check.reject(
                    alias,
                    format!(
                        "needs the id `{}`, which another deployment already uses. Change that deployment's id",
                        taken.id
                    ),
                );
            }
        }

        all.extend(added);
    }

    /// Returns the model of each alias, and reports the aliases that clash.
    fn valid_aliases(&self, check: &mut Check<'_>) -> BTreeMap<String, String> {
        let mut valid: BTreeMap<String, String> = BTreeMap::new();
        for (alias, model) in &self.aliases {
            let text = &alias.text;
            if let Err(message) = name(text) {
                check.reject(alias, message);
            } else if self.models.contains(text) {
                check.reject(alias, format!("`{text}` is already the name of a model. Choose another alias"));
            } else if let Some(other) = valid.get(text)
                && other != model
            {
                check.reject(alias, format!("`{text}` is already an alias of `{other}`. Choose another alias"));
            } else {
                valid.insert(text.clone(), model.clone());
            }
        }
        valid
    }
}

fn texts(settings: &[Setting]) -> Vec<String> {
    settings.iter().map(|setting| setting.text.clone()).collect()
}
