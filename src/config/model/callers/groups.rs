//! Groups of models, which give a request the label `model_group`.

use std::path::Path;
use std::sync::Arc;

use super::models::{AllowedModels, matches};
use crate::config::model::deployment::Deployment;
use crate::layer::parts::model_ids::normalized;

/// The label that names the group of a request's model, in a file with `model_groups`.
pub(crate) const MODEL_GROUP: &str = "model_group";

/// The groups with their models, in the order of the file.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ModelGroups(pub(in crate::config) Vec<(Arc<str>, AllowedModels)>);

impl ModelGroups {
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(name, _)| &**name)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether these groups give a label its value.
    pub(crate) fn define(&self, label: &str) -> bool {
        label == MODEL_GROUP && !self.is_empty()
    }

    /// Returns the group of the model `requested`. `serving` is one of its deployments, if it has any among `all`.
    pub(crate) fn of<'a>(
        &self,
        requested: &str,
        serving: Option<&Deployment>,
        all: impl Iterator<Item = &'a Deployment>,
    ) -> Option<&Arc<str>> {
        let label = serving.map_or(requested.into(), |it| it.charged_model(requested));
        let listed = self.find(|listed| matches(listed, &label));
        if listed.is_some() || serving.is_some_and(|it| it.access.wildcard.is_none()) {
            return listed;
        }
        // The upstream gets this name as the caller spells it, and may accept it with a provider's prefix or a variant.
        let id = normalized(&label);
        let bare = last_segment(&id);
        let with_route = serving.map(|it| it.model.to_ascii_lowercase().replacen('*', &id, 1)).unwrap_or_default();
        let spellings = [&id, bare, bare.split(':').next().unwrap_or(bare), &with_route];
        self.find(|listed| spellings.iter().any(|it| matches(&normalized(listed), it))).or_else(|| {
            let sends_it = |it: &&Deployment| {
                it.upstream_model.as_deref().is_some_and(|sent| last_segment(sent).eq_ignore_ascii_case(bare))
            };
            all.filter(sends_it).find_map(|it| self.find(|listed| matches(listed, &it.charged_model(&it.model))))
        })
    }

    fn find(&self, is_match: impl Fn(&str) -> bool) -> Option<&Arc<str>> {
        self.0.iter().find(|(_, models)| models.names().any(&is_match)).map(|(name, _)| name)
    }

    /// Returns the groups that a deployment's requests can belong to.
    pub(super) fn at<'a>(&'a self, deployment: &'a Deployment) -> impl Iterator<Item = &'a str> {
        let own = self.of(&deployment.model, Some(deployment), std::iter::empty());
        let may_contain = move |(name, models): &&(Arc<str>, AllowedModels)| {
            own == Some(name)
                || (deployment.access.wildcard.is_some() && models.names().any(|it| is_served(it, deployment)))
        };
        self.0.iter().filter(may_contain).map(|(name, _)| &**name)
    }

    /// Returns a line of `check-config` for each group.
    pub(super) fn describe(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(name, models)| {
            format!("  model group {}: {:?}", name.escape_debug(), Vec::from_iter(models.names()))
        })
    }

    /// Returns warnings about groups and names that match no deployment, and about fallbacks that lead into a group.
    pub(super) fn warnings(&self, path: &Path, all: &[&Deployment]) -> Vec<String> {
        let group_of =
            |model: &str| self.of(model, all.iter().copied().find(|it| it.model == model), all.iter().copied());
        let mut warnings = Vec::new();
        for (name, models) in &self.0 {
            let place = format!("{}: model_groups.{}", path.display(), name.escape_debug());
            if let Some(model) = models.names().find(|listed| !all.iter().any(|it| is_served(listed, it))) {
                let model = model.escape_debug();
                warnings.push(format!(
                    "{place}: `{model}` matches no deployment. Use the `model` of a deployment, not an alias."
                ));
            } else if !all.iter().flat_map(|it| self.at(it)).any(|it| it == &**name) {
                warnings.push(format!("{place} matches no deployment, because earlier groups have all its models."));
            }
            let mut fallbacks = all.iter().flat_map(|it| it.failing.fallbacks.iter().map(|to| (&it.model, to)));
            if let Some((from, to)) =
                fallbacks.find(|(from, to)| group_of(to) == Some(name) && group_of(from) != Some(name))
            {
                warnings.push(format!(
                    "{place}: `{from}` has the fallback `{to}`, which then runs outside the group's limits. Add `{from}` to the \
                     group, or remove the fallback."
                ));
            }
        }
        warnings
    }
}

fn last_segment(model: &str) -> &str {
    model.rsplit('/').next().unwrap_or(model)
}

fn is_served(listed: &str, deployment: &Deployment) -> bool {
    matches(listed, &deployment.charged_model(&deployment.model))
        || deployment.access.wildcard.as_ref().is_some_and(|wildcard| wildcard.upstream_model(listed).is_some())
}
