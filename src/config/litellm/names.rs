//! Resolution of model names in a LiteLLM file: wildcards, aliases, and names that appear only in fallbacks.
//!
//! Invariant: a deployment has one limit, whichever name is used to call it.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use serde_saphyr::Spanned;

use super::section::{Map, text_of};
use super::{Entry, Reader};
use crate::config::model::deployment::Deployment;
use crate::config::model::pattern::{self, Wildcard};
use crate::config::model::provider;
use crate::config::yaml::tree::Tree;

impl<'a> Reader<'a> {
    /// Returns the providers covered by a wildcard that names no provider, such as `*` or `gpt-*`. Returns an empty
    /// list if the entry specifies its provider.
    pub(super) fn wildcard_providers(
        &self,
        entry: &Entry<'a>,
        named: &str,
    ) -> Result<Vec<&'static str>, Option<String>> {
        let base = entry.param("base_url").or_else(|| entry.param("api_base")).and_then(|base| text_of(&base.value));
        let has_provider = named.contains('/')
            || entry.param("custom_llm_provider").is_some()
            || base.as_deref().and_then(provider::by_url).is_some();
        if !named.contains('*') || has_provider {
            return Ok(Vec::new());
        }

        if named != "*" {
            return Ok(provider::of_pattern(named).into_iter().collect());
        }
        // Key variables do not choose the providers offline, or if the entry has its own URL or key.
        if base.is_some() || entry.param("api_key").is_some() || self.is_offline {
            return Ok(vec!["openai", "anthropic"]);
        }

        let mut found: Vec<provider::Provider> = Vec::new();
        // A provider that prefixes short model names cannot use a wildcard.
        // Providers with the same URL and key variables count once.
        for provider in provider::all().filter(|one| one.model.is_empty() && self.default_url(one).is_ok()) {
            if self.variable(&provider.keys).is_some()
                && !found.iter().any(|other| (&other.base, &other.keys) == (&provider.base, &provider.keys))
            {
                found.push(provider);
            }
        }

        if found.is_empty() {
            return Err(Some(
                "`*` covers every provider whose API key is set, but none is set. Set one, such as OPENAI_API_KEY"
                    .into(),
            ));
        }
        Ok(found.into_iter().map(|provider| provider.name).collect())
    }

    /// Returns each name of `model_group_alias` with its model.
    pub(super) fn group_aliases(&mut self) -> Vec<(String, String)> {
        let aliases = self.file.map("router_settings").map("model_group_alias").entries();
        let with_model = |(alias, target): (&str, &Spanned<Tree>)| {
            let name = match &target.value {
                Tree::Map(_) => self.text(Map::of(target).get("model"), "router_settings.model_group_alias"),
                _ => self.scalar(target),
            };
            (alias.to_owned(), name.unwrap_or_default())
        };
        aliases.map(with_model).collect()
    }

    /// Adds deployments for aliases and for the names that fallbacks refer to.
    pub(super) fn names(&mut self) {
        let aliases = self.file.map("router_settings").map("model_group_alias");
        let fallbacks = Arc::clone(&self.fallbacks);
        let mentioned: BTreeSet<&str> = fallbacks.keys().chain(fallbacks.targets()).collect();
        // A name that only a wildcard matches gets deployments of its own, which carry that name's fallbacks.
        for name in mentioned {
            if !name.contains('*') && aliases.any(name).is_none() && !self.paused.contains(name) {
                self.serve_as(name, name);
            }
        }

        let named = self.read.deployments.len();
        for (alias, name) in self.group_aliases() {
            if self.is_paused(&name) {
                self.paused.insert(alias);
            } else if !self.serve_as(&alias, &name) {
                self.ignored.insert(format!("router_settings.model_group_alias.{alias} (its model is not served)"));
            }
        }

        // An alias replaces a model with the same name.
        let all = self.read.deployments.iter().enumerate();
        let hidden: Vec<bool> = all.map(|(i, one)| i < named && aliases.any(&one.model).is_some()).collect();
        // `weights` is parallel to `deployments`, so both lose the same positions.
        let mut kept = hidden.iter();
        self.read.deployments.retain(|_| kept.next() != Some(&true));
        let mut kept = hidden.iter();
        self.read.weights.retain(|_| kept.next() != Some(&true));

        self.redirect_paused();
        self.serve_alias_map();

        for target in fallbacks.targets() {
            if !self.is_served(target) {
                self.ignored.insert(format!("the fallback {target} (its model is not served)"));
            }
        }
    }

    /// Serves the names in `model_alias_map`, which LiteLLM replaces in requests as well as in entries.
    fn serve_alias_map(&mut self) {
        let file = *self.file;
        for (alias, target) in file.map("litellm_settings").map("model_alias_map").entries() {
            let target = self.scalar(target).unwrap_or_default();
            let mut models = file.list("model_list").iter().map(|entry| Map::of(entry).map("litellm_params"));
            if self.is_served(&target) && !self.is_served(alias) {
                let before = self.read.deployments.len();
                self.serve_as(alias, &target);
                let chain = self.fallbacks.chain(&target);
                for added in &mut self.read.deployments[before..] {
                    added.failing.fallbacks.clone_from(&chain);
                }
            } else if !models
                .any(|params| params.get("model").and_then(|model| self.scalar(model)).as_deref() == Some(alias))
            {
                let why = "it must map an unused name to a model_name";
                self.ignored.insert(format!("litellm_settings.model_alias_map.{alias} ({why})"));
            }
        }
    }

    fn is_served(&self, name: &str) -> bool {
        self.read.deployments.iter().any(|one| is_named(one, name))
    }

    /// Returns whether a limit of 0 leaves a model without a deployment.
    fn is_paused(&self, name: &str) -> bool {
        self.paused.contains(name) && !self.is_served(name)
    }

    /// Serves each model that a limit of 0 leaves without a deployment as an alias of its first fallback.
    fn redirect_paused(&mut self) {
        let paused: Vec<String> = self.paused.iter().filter(|name| self.is_paused(name)).cloned().collect();
        for name in paused.iter().filter(|name| !name.contains('*')) {
            let mut chain = self.fallbacks.chain(name);
            chain.retain(|model| !paused.contains(model) && self.is_served(model));
            let Some((first, rest)) = chain.split_first() else { continue };

            let before = self.read.deployments.len();
            self.serve_as(name, first);
            for added in &mut self.read.deployments[before..] {
                added.failing.fallbacks = rest.to_vec();
                let access = Arc::make_mut(&mut added.access);
                // Like any fallback, it is charged to the model that was requested.
                access.is_fallback = true;
                access.served_by = access.alias_of.take();
            }
        }
    }

    /// Serves the deployments of model `name` under `alias`. If only a wildcard matches `name`, its deployments are
    /// used. Returns whether any were found.
    fn serve_as(&mut self, alias: &str, name: &str) -> bool {
        let all = &self.read.deployments;

        let mut found: Vec<(usize, String)> = Vec::new();
        if all.iter().any(|one| is_named(one, name)) {
            if alias == name {
                return true;
            }
            let named = all.iter().enumerate().filter(|(_, one)| is_named(one, name));
            found.extend(named.map(|(i, one)| (i, one.upstream_model.as_ref().unwrap_or(&one.model).clone())));
        } else {
            let patterns = all.iter().enumerate().filter_map(|(i, one)| Some((one.access.wildcard.clone()?, i)));
            let mut patterns: Vec<(Wildcard, usize)> = patterns.collect();
            patterns.sort_by_key(|(wildcard, _)| Reverse(wildcard.specificity()));
            if let Some((first, _)) = pattern::find(&patterns, name) {
                let beside = patterns.iter().filter(|(wildcard, _)| wildcard.matches_same_names(first));
                found.extend(beside.filter_map(|(wildcard, i)| Some((*i, wildcard.upstream_model(name)?))));
            }
        }

        for (i, upstream_model) in &found {
            let mut one = self.read.deployments[*i].under_alias(alias, name);
            one.upstream_model = Some(upstream_model.clone());
            one.failing.fallbacks = self.fallbacks.chain(alias);
            self.read.weights.push(self.read.weights[*i]);
            self.read.deployments.push(one);
        }
        !found.is_empty()
    }
}

/// Returns whether a deployment has exactly this model name, not a wildcard.
fn is_named(one: &Deployment, name: &str) -> bool {
    one.access.wildcard.is_none() && one.model == name
}
