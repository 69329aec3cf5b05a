//! The list of models that an API key may use.

use crate::config::model::deployment::Deployment;

/// Names of models. A name that ends in `*` stands for every name that starts with the text before it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AllowedModels(Box<[String]>);

impl AllowedModels {
    /// Creates the list.
    ///
    /// # Errors
    /// If a name is empty, or has a `*` anywhere but at its end.
    pub fn new(names: Vec<String>) -> Result<Self, &'static str> {
        if names.iter().any(String::is_empty) {
            return Err("has an empty name. Write names of models, such as gpt-4o");
        }
        if names.iter().any(|name| name.strip_suffix('*').unwrap_or(name).contains('*')) {
            return Err("has a `*` that is not at the end of a name. Write a whole name, or a prefix such as gpt-4*");
        }
        Ok(Self(names.into()))
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }

    pub(crate) fn contains(&self, model: &str) -> bool {
        self.names().any(|listed| matches(listed, model))
    }

    /// Returns whether this deployment may serve a request for the model `requested`. A listed model can be requested
    /// by its aliases, but a listed alias allows no other name.
    pub(crate) fn allows(&self, deployment: &Deployment, requested: &str) -> bool {
        let access = &deployment.access;
        (self.contains(requested) || access.alias_of.as_ref().is_some_and(|model| self.contains(model)))
            && access.served_by.as_ref().is_none_or(|model| self.contains(model))
    }
}

pub(super) fn matches(listed: &str, model: &str) -> bool {
    listed.strip_suffix('*').map_or(listed == model, |prefix| model.starts_with(prefix))
}

/// Returns whether a name in a key's list may refer to a model of this deployment.
pub(super) fn may_serve(deployment: &Deployment, listed: &str) -> bool {
    match &deployment.access.wildcard {
        Some(wildcard) => listed.ends_with('*') || wildcard.upstream_model(listed).is_some(),
        None => matches(listed, &deployment.model),
    }
}
