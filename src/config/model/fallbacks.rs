//! LiteLLM's fallback rules, from a config file or from a request body.
//!
//! A model's chain is a depth-first walk: each fallback is followed by its own, and no name occurs twice.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

use super::provider::{is_known, of_model};

/// The key of the default rule, for models that have no rule of their own.
const ANY: &str = "*";

/// LiteLLM's default for `max_fallbacks`.
const DEFAULT_DEPTH: usize = 5;

/// Maximum chain length. It bounds the work that rules in a request body can cause.
const MAX_CHAIN: usize = 64;

/// The rules that select a model's fallbacks.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Fallbacks {
    rules: Vec<(String, Vec<String>)>,
    /// The model of each alias. An alias without a rule uses its model's.
    aliases: Arc<BTreeMap<String, String>>,
    /// How many levels of fallbacks are followed.
    pub(crate) depth: usize,
}

impl Default for Fallbacks {
    fn default() -> Self {
        Self::new(BTreeMap::new())
    }
}

impl Fallbacks {
    pub(in crate::config) fn new(aliases: BTreeMap<String, String>) -> Self {
        Self { rules: Vec::new(), aliases: Arc::new(aliases), depth: DEFAULT_DEPTH }
    }

    /// Replaces the rules with a list of `{ MODEL: [TARGET] }` or of targets, where a target is a name or
    /// `{ model: NAME }`. Returns false if anything was left out, such as a target that sets other parameters.
    pub(crate) fn set_rules(&mut self, written: &Value) -> bool {
        self.rules.clear();
        let Value::Array(items) = written else { return false };

        let mut is_complete = true;
        let mut for_any = Vec::new();
        for item in items {
            // `{ model: [...] }` is the rule of a model named `model`, whereas `{ model: NAME }` is a target.
            match item {
                Value::Object(rules) if rules.get("model").is_none_or(Value::is_array) => {
                    for (model, targets) in rules {
                        is_complete &= self.add_rule(model, targets);
                    }
                }
                target => for_any.push(target.clone()),
            }
        }

        if !for_any.is_empty() {
            is_complete &= self.add_default(&Value::Array(for_any));
        }
        is_complete
    }

    /// Adds `default_fallbacks`, which take precedence over an earlier `*` rule. Returns false if anything was left
    /// out.
    pub(in crate::config) fn add_default(&mut self, targets: &Value) -> bool {
        self.add_rule(ANY, targets)
    }

    fn add_rule(&mut self, model: &str, targets: &Value) -> bool {
        let targets = targets.as_array().map_or(std::slice::from_ref(targets), Vec::as_slice);
        let names: Vec<String> = targets.iter().filter_map(target_name).collect();
        let is_complete = names.len() == targets.len();
        self.rules.push((model.to_owned(), names));
        is_complete
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// Returns the names that have a rule of their own.
    pub(in crate::config) fn keys(&self) -> impl Iterator<Item = &str> {
        self.rules.iter().map(|(model, _)| model.as_str()).filter(|model| *model != ANY)
    }

    pub(in crate::config) fn targets(&self) -> impl Iterator<Item = &str> {
        self.rules.iter().flat_map(|(_, targets)| targets).map(String::as_str)
    }

    /// Returns the models that are tried after this one, in order.
    pub(crate) fn chain(&self, model: &str) -> Vec<String> {
        let mut chain = vec![model.to_owned()];
        self.follow(model, self.depth, &mut chain);
        chain.split_off(1)
    }

    /// Appends the fallbacks of `model`, up to `depth` levels deep. `chain` starts with the requested model.
    fn follow(&self, model: &str, depth: usize, chain: &mut Vec<String>) {
        let Some(depth) = depth.checked_sub(1) else { return };
        let rule_of = |model: &str| self.own_rule(model).or_else(|| self.own_rule(self.aliases.get(model)?));
        // If a fallback has no rule of its own, continue with the rule of the requested model.
        let own = rule_of(model).or_else(|| rule_of(chain.first()?));

        for next in own.or_else(|| self.last_rule(|key| key == ANY)).unwrap_or_default() {
            if chain.len() <= MAX_CHAIN && !chain.contains(next) {
                chain.push(next.clone());
                self.follow(next, depth, chain);
            }
        }
    }

    /// Returns the rule for exactly this name, or else for the name with its provider added or removed.
    fn own_rule(&self, model: &str) -> Option<&[String]> {
        if let Some((_, targets)) = self.rules.iter().find(|(key, _)| key == model && key != ANY) {
            return Some(targets);
        }

        match model.split_once('/') {
            Some((provider, name)) => self.last_rule(|key| key == name && key != ANY && is_known(provider)),
            None => {
                let provider = of_model(model)?;
                self.last_rule(|key| key.split_once('/') == Some((provider, model)))
            }
        }
    }

    fn last_rule(&self, matches: impl Fn(&str) -> bool) -> Option<&[String]> {
        self.rules.iter().rev().find(|(key, _)| matches(key)).map(|(_, targets)| targets.as_slice())
    }
}

fn target_name(target: &Value) -> Option<String> {
    match target {
        Value::String(name) => Some(name.clone()),
        Value::Number(name) => Some(name.to_string()),
        Value::Object(fields) if fields.len() == 1 => fields.get("model")?.as_str().map(str::to_owned),
        _ => None,
    }
}
