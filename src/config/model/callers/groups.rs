//! Groups of models, which give a request the label `model_group`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use super::models::{AllowedModels, matches};
use crate::config::model::deployment::Deployment;
use crate::layer::parts::model_ids::{normalized, shorter_forms};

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
        let label = serving.map_or(requested.into(), |deployment| deployment.charged_model(requested));
        let listed = self.find(|listed| matches(listed, &label));
        if listed.is_some() || serving.is_some_and(|deployment| deployment.access.wildcard.is_none()) {
            return listed;
        }

        // The upstream gets this name as the caller spells it, and may accept it with a provider's prefix or a variant.
        let listed =
            self.0.iter().flat_map(|(group, models)| models.names().map(move |name| (normalized(name), group)));
        let listed = Vec::from_iter(listed);
        let all = Vec::from_iter(all);
        shorter_forms(&normalized(&label)).iter().find_map(|id| {
            let bare = last_segment(id);
            let with_route =
                serving.map(|route| route.model.to_ascii_lowercase().replacen('*', id, 1)).unwrap_or_default();
            let spellings = [id, bare, bare.split(':').next().unwrap_or(bare), &with_route];
            let by_name = listed.iter().find(|(listed, _)| spellings.iter().any(|spelling| matches(listed, spelling)));
            by_name.map(|(_, group)| *group).or_else(|| self.of_upstream_model(bare, &all))
        })
    }

    /// Returns the first group among the deployments whose upstream model ends in the segment `bare`.
    fn of_upstream_model(&self, bare: &str, all: &[&Deployment]) -> Option<&Arc<str>> {
        all.iter().find_map(|deployment| {
            let sent = deployment.upstream_model.as_deref()?;
            if !last_segment(sent).eq_ignore_ascii_case(bare) {
                return None;
            }
            self.find(|listed| matches(listed, &deployment.charged_model(&deployment.model)))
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
                || (deployment.access.wildcard.is_some() && models.names().any(|listed| is_served(listed, deployment)))
        };
        self.0.iter().filter(may_contain).map(|(name, _)| &**name)
    }

    /// Returns a line of `check-config` for each group.
    pub(super) fn describe(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(name, models)| {
            format!("  model group {}: {:?}", name.escape_debug(), Vec::from_iter(models.names()))
        })
    }

    /// Returns warnings about names that match no deployment, and about models that escape their group.
    pub(super) fn warnings(&self, path: &Path, all: &[&Deployment]) -> Vec<String> {
        if self.is_empty() {
            return Vec::new();
        }

        // Reversed, so that the map keeps the first deployment of each model.
        let serving = BTreeMap::from_iter(all.iter().rev().map(|deployment| (deployment.model.as_str(), *deployment)));
        let group_of = |model: &str| self.of(model, serving.get(model).copied(), all.iter().copied());
        let in_use = BTreeSet::from_iter(all.iter().flat_map(|deployment| self.at(deployment)));

        // For each group, the first fallback that leads into it from outside.
        let mut fallbacks = BTreeMap::new();
        for deployment in all {
            let from = &deployment.model;
            for to in &deployment.failing.fallbacks {
                if let Some(group) = group_of(to)
                    && group_of(from) != Some(group)
                {
                    fallbacks.entry(group).or_insert((from, to));
                }
            }
        }

        let mut warnings = Vec::new();
        for (name, models) in &self.0 {
            let place = format!("{}: model_groups.{}", path.display(), name.escape_debug());
            if let Some(model) =
                models.names().find(|listed| !all.iter().any(|deployment| is_served(listed, deployment)))
            {
                let model = model.escape_debug();
                warnings.push(format!(
                    "{place}: `{model}` matches no deployment. Use the `model` of a deployment, not an alias."
                ));
            } else if !in_use.contains(&**name) {
                warnings.push(format!("{place} matches no deployment, because earlier groups have all its models."));
            }
            if let Some((from, to)) = fallbacks.get(name) {
                warnings.push(format!(
                    "{place}: `{from}` has the fallback `{to}`, which then runs outside the group's limits. Add `{from}` to the \
                     group, or remove the fallback."
                ));
            }
        }

        warnings
            .extend(BTreeSet::from_iter(all.iter().filter_map(|deployment| self.renamed_warning(path, deployment))));
        warnings
    }

    /// Returns a warning for each group with a name that an earlier group takes.
    pub(super) fn hidden_warnings(&self, path: &Path) -> impl Iterator<Item = String> {
        self.0.iter().filter_map(|(name, models)| {
            let mut owners = models.names().filter_map(|model| Some((model, self.find(|listed| matches(listed, model))?)));
            let (model, earlier) = owners.find(|(_, owner)| *owner != name)?;

let name = name.escape_debug();
let model = model.escape_debug();
let earlier = earlier.escape_debug();
            Some(format!(
                "{}: model_groups.{name}: `{model}` is not in this group, because the earlier group `{earlier}` matches it \
                 too. Put the narrower group first.",
                path.display()
            ))
        })
    }

    /// Returns a warning if a deployment's upstream model is in a group that its name is not in.
    fn renamed_warning(&self, path: &Path, deployment: &Deployment) -> Option<String> {
        let Deployment { model, upstream_model, access, .. } = deployment;
        if access.wildcard.is_some() || access.alias_of.is_some() {
            return None;
        }

        let sent = upstream_model.as_ref().unwrap_or(model);
        let group = self.of(sent, None, std::iter::empty())?;
        (self.of(model, Some(deployment), std::iter::empty()) != Some(group)).then(|| {
            let sent = if sent == model { String::new() } else { format!(" `{}`", sent.escape_debug()) };
let group = group.escape_debug();
let model = model.escape_debug();
            format!(
                "{}: model_groups.{group}: a deployment of `{model}` runs{sent} outside this group's limits, because the \
                 group follows a deployment's `model`. Add `{model}` to the group.",
                path.display()
            )
        })
    }
}

fn last_segment(model: &str) -> &str {
    model.rsplit('/').next().unwrap_or(model)
}

fn is_served(listed: &str, deployment: &Deployment) -> bool {
    matches(listed, &deployment.charged_model(&deployment.model))
        || deployment.access.wildcard.as_ref().is_some_and(|wildcard| wildcard.upstream_model(listed).is_some())
}
