//! Enforcement of the lists of models that a caller may use.
//!
//! Invariant: a caller with such a list cannot tell a model that it may not use from one that does not exist.

use std::borrow::Cow;
use std::collections::BTreeSet;

use axum::http::StatusCode;

use super::identity::Identity;
use super::url_models::url_models;
use crate::config::model::callers::AllowedModels;
use crate::layer::Call;
use crate::layer::parts::refusal::Refusal;
use crate::layer::parts::{Bulk, Outcome, forbidden_tool_model};
use crate::server::routing::backend::Backend;
use crate::server::routing::models::Models;

/// Maximum number of models that a message lists.
const MAX_NAMED: usize = 20;

/// The configured models, as one caller may use them.
#[derive(Clone, Copy)]
pub(in crate::server) struct ModelAccess<'a> {
    models: &'a Models,
    identity: Option<&'a Identity>,
}

impl<'a> ModelAccess<'a> {
    pub(in crate::server) fn new(models: &'a Models, identity: Option<&'a Identity>) -> Self {
        Self { models, identity }
    }

    /// Returns the lists of the caller's credential and of its rules. A model must be in all of them.
    fn lists(self) -> impl Iterator<Item = &'a AllowedModels> {
        self.identity.into_iter().flat_map(|identity| {
            let of_rules = identity.models.iter().map(|list| &**list);
            identity.entry.models.iter().chain(of_rules)
        })
    }

    pub(in crate::server) fn allows(self, model: &str) -> bool {
        self.lists().all(|allowed| match self.models.get(model) {
            Some(routes) => routes.all().all(|backend| allowed.allows(&backend.configured, model)),
            None => allowed.contains(model),
        })
    }

    /// Rejects a model that the caller may not use.
    pub(in crate::server) fn check(self, model: &str) -> Result<(), Refusal> {
        if self.allows(model) {
            return Ok(());
        }

        let names = Vec::from_iter(self.names());
        let choices = match names.len() {
            0 => "It may not use any model that is served here".to_owned(),
            1..=MAX_NAMED => format!("It may use: {}", names.join(", ")),
            _ => "GET /v1/models lists the models that it may use".to_owned(),
        };
        Err(forbidden(format!("This API key may not use the model `{model}`. {choices}."), Some("model")))
    }

    /// Rejects a request that would let the upstream choose a model, unless the caller may use all of them.
    pub(in crate::server) fn check_fields(self, call: &Call, bulk: &Bulk) -> Result<(), Refusal> {
        if self.lists().next().is_none() {
            return Ok(());
        }

        if let Some(model) = forbidden_tool_model(&call.body, bulk, &|model| self.allows(model)) {
            self.check(&model)?;
        }

        let Some(field) = call.other_model_field() else { return Ok(()) };
        let action = if field == "model" { "Send `model` only once".into() } else { format!("Remove `{field}`") };
        let message =
            format!("This API key is restricted to some models, and the request can select others. {action}.");
        Err(forbidden(message, Some(field)))
    }

    /// Rejects a forwarded path or query that names a model which the caller may not use.
    pub(in crate::server) fn check_url(self, path: &str, query: Option<&str>) -> Result<(), Refusal> {
        if self.lists().next().is_none() {
            return Ok(());
        }

        for model in url_models(path, query.unwrap_or_default()) {
            self.check(&model)?;
        }
        Ok(())
    }

    /// Rejects work that can use any model of a provider account, such as a batch, unless the caller may too.
    pub(in crate::server) fn check_unrestricted(self) -> Result<(), Refusal> {
        if self.lists().next().is_none() {
            return Ok(());
        }

        let message = "This API key is restricted to some models, and this endpoint can use any. Use another key.";
        Err(forbidden(message.into(), None))
    }

    /// Removes the fallbacks that the caller may not use.
    pub(in crate::server) fn restrict(self, fallbacks: &mut Cow<'_, [String]>) {
        if !fallbacks.iter().all(|model| self.allows(model)) {
            fallbacks.to_mut().retain(|model| self.allows(model));
        }
    }

    /// Returns the names and patterns that the caller may use.
    pub(in crate::server) fn names(self) -> BTreeSet<&'a str> {
        let mut names = self.models.names();
        // A listed name may be served by a wildcard.
        names.extend(self.lists().flat_map(AllowedModels::names).filter(|name| self.models.get(name).is_some()));
        names.retain(|name| self.allows(name));
        names
    }

    /// Returns the names that a list of models shows. Clients would offer a pattern as if it were a model.
    pub(in crate::server) fn listed_names(self) -> BTreeSet<&'a str> {
        self.names().into_iter().filter(|name| !self.models.is_pattern(name)).collect()
    }

    /// Returns the deployments of the models that the caller may use. One may appear several times.
    pub(in crate::server) fn backends(self) -> impl Iterator<Item = &'a Backend> {
        let is_allowed = move |backend: &&Backend| {
            self.lists().all(|allowed| allowed.allows(&backend.configured, &backend.configured.model))
        };

        let listed = self.lists().flat_map(AllowedModels::names).filter(move |name| self.allows(name));
        let listed = listed.filter_map(|name| self.models.get(name)).flat_map(|routes| routes.all());
        self.models.all().filter(is_allowed).chain(listed)
    }
}

fn forbidden(message: String, param: Option<&'static str>) -> Refusal {
    Refusal::invalid(StatusCode::FORBIDDEN, message, param, Some("model_not_allowed")).recorded(Outcome::Forbidden)
}
