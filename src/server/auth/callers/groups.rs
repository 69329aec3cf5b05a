//! The group of a request's model.
//!
//! Invariant: a request cannot name a model whose group limits its caller, unless it is charged to that group.

use std::sync::Arc;

use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};

use super::Authenticated;
use crate::config::model::callers::{MODEL_GROUP, ModelLabels};
use crate::layer::Call;
use crate::layer::parts::refusal::{self, Refusal};
use crate::layer::parts::{self, Bulk, MAX_OTHER_MODELS, OtherModels, Outcome, forbidden_tool_model};
use crate::server::auth::url_models::url_models;
use crate::server::routing::models::Models;

impl Authenticated {
    pub(in crate::server) fn set_model(&mut self, requested: &str, models: &Models) {
        self.group = self.group_of(requested, models).cloned();
    }

    fn group_of(&self, model: &str, models: &Models) -> Option<&Arc<str>> {
        if self.table.groups.is_empty() {
            return None;
        }

        let serving = models.get(model).and_then(|routes| routes.all().next()).map(|backend| &*backend.configured);
        self.table.groups.of(model, serving, models.all().map(|backend| &*backend.configured))
    }

    /// Returns whether a model would run outside a limit that its group has for this caller.
    fn escapes(&self, model: &str, group: &str, headers: &HeaderMap) -> bool {
        let of_model = ModelLabels { model, group: Some(group) };
        let values = |labels| self.identity.entry.values(&self.identity.hash, labels, headers, of_model);
        let mut rules = self.table.enforced_groups.iter().flatten();

        self.group.as_deref() != Some(group)
            && rules.any(|rule| values(&rule.labels).is_some_and(|own| rule.get(&own) == Some(&true)))
    }

    /// Rejects a request that lets the upstream run a model of another group, if that group limits the caller.
    pub(in crate::server) fn check_other_groups(
        &self,
        head: &Parts,
        endpoint: &str,
        call: &Call,
        bulk: &Bulk,
        models: &Models,
    ) -> Result<(), Refusal> {
        if self.table.enforced_groups.iter().all(Vec::is_empty) {
            return Ok(());
        }

        let escaped =
            |model: &str| self.group_of(model, models).filter(|group| self.escapes(model, group, &head.headers));
        let mut names = OtherModels::of(&call.body, bulk).names;

        // The upstream's own choice of fallbacks has an empty name too, and so do LiteLLM's rules, which the proxy applies.
        let is_litellms = || {
            models.get(&call.model).is_some_and(|routes| routes.all().any(|to| to.configured.access.litellm.is_some()))
        };
        let is_default =
            || parts::field(&call.body, "fallbacks").is_some_and(|json| json.starts_with('"') || is_litellms());
        // If the other models cannot be determined, the request might use any group.
        let is_unreadable = names.len() > MAX_OTHER_MODELS
            || (names.iter().any(String::is_empty) && !is_default())
            || call.other_model_field() == Some("model");

        names.extend(url_models(endpoint, head.uri.query().unwrap_or_default()));
        names.extend(forbidden_tool_model(&call.body, bulk, &|model| escaped(model).is_none()));
        let named = names.iter().filter(|name| !name.is_empty()).find_map(|name| Some((name, escaped(name)?)));

        let message = match named {
            Some((model, group)) => format!(
                "This request names `{model}`, which has its own limits in the model group `{group}`. Remove it, or request a \
                 `model` of that group."
            ),
            None if is_unreadable && self.table.groups.names().any(|group| self.escapes("", group, &head.headers)) => {
                "This caller has limits for groups of models, and the request's other models cannot be read. Remove them.".into()
            }
            None => return Ok(()),
        };

        Err(Refusal::invalid(StatusCode::FORBIDDEN, message, None, Some("model_not_allowed"))
            .recorded(Outcome::Forbidden))
    }

    /// Names the group in a rejection by one of its limits.
    pub(in crate::server) fn name_group(&self, refusal: &mut Refusal) {
        let header = refusal.headers.get(refusal::LIMIT);
        let limit = header.map(|limit| String::from_utf8_lossy(limit.as_bytes())).unwrap_or_default();
        let is_of_group =
            limit.split_once(";each=").is_some_and(|(_, each)| each.split(" x ").any(|label| label == MODEL_GROUP));

        if is_of_group && let Some(group) = &self.group {
            refusal.append(&format!("This limit applies only to the model group `{group}`."));
        }
    }
}
