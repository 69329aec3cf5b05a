//! `model_info.quotum`: what LiteLLM has no word for, as quotum's callback for LiteLLM reads it.
//!
//! Knows the callback's names for the fields of a deployment. Must not know what their values may be: that is `check`.

use serde_saphyr::{Location, Spanned};

use super::limits::{LIMITS, no_limit};
use super::section::{Map, text_of};
use super::{Entry, MAX_TOKENS, Reader};
use crate::Unit;
use crate::config::check::deployment;
use crate::config::setting::Check;
use crate::config::tree::Tree;
use crate::config::{Counting, Deployment, file};

/// Terms that are written as one word or number.
const WORDS: [&str; 9] =
    ["provider", "reserve", "default_max_tokens", "tokenizer", "edge", "wait", "burst_wait", "limit_id", "unreported"];

/// Terms of several forms.
const FORMS: [&str; 5] = ["kind", "parts", "burst", "mode", "weights"];

impl<'a> Reader<'a> {
    /// Returns a deployment with the terms of its entry.
    pub(super) fn with_terms(&mut self, entry: &Entry<'a>, known: Deployment, base_model: Option<&str>) -> Deployment {
        let Some(written) = entry.about.any("quotum").filter(|written| !matches!(written.value, Tree::Nothing)) else {
            return known;
        };
        let terms = Map::of(written);
        let at = written.referenced;
        let field = entry.field(".model_info.quotum");
        if !matches!(written.value, Tree::Map(_)) {
            self.problem(at, field, "has no terms; write { kind: sliding }, or its terms one a line below it");
            return known;
        }
        for (name, value) in terms.entries() {
            let message = match name {
                "beta" => "belongs into its mode; write mode: { elastic: { beta: 0.05 } }".to_owned(),
                _ if WORDS.contains(&name) && matches!(value.value, Tree::Flag(_) | Tree::List(_) | Tree::Map(_)) => {
                    "is not a text".to_owned()
                }
                _ if WORDS.contains(&name) || FORMS.contains(&name) => continue,
                _ => format!("is no term; there are {}, {}", FORMS.join(", "), WORDS.join(", ")),
            };
            self.problem(value.referenced, format!("{field}.{name}"), message);
        }
        let form = |name: &str| terms.any(name).filter(|value| !matches!(value.value, Tree::Nothing)).cloned();
        let text = |name: &str| {
            let value = terms.get(name)?;
            Some(spanned(text_of(&value.value)?, value.referenced))
        };
        // The callback counts seconds, where our own file has units.
        let seconds = |name: &str| {
            let text = text(name)?;
            let ms = text.value.parse::<f64>().ok().map(|seconds| format!("{}ms", (seconds * 1_000.0).round()));
            Some(spanned(ms.unwrap_or(text.value), text.referenced))
        };
        let limit = |unit: Unit, amount: u64| {
            let name = LIMITS.into_iter().find(|(_, other)| *other == unit).map_or("", |(name, _)| name);
            let at = entry.limit(name).map_or(at, |(_, written)| written.referenced);
            let limit = file::Limit {
                unit: Some(spanned(unit.name().to_owned(), at)),
                amount: Some(spanned(amount as i64, at)),
                window: Some(spanned("60s".to_owned(), at)),
                kind: form("kind"),
                parts: form("parts"),
                burst: form("burst"),
                ..file::Limit::default()
            };
            spanned(limit, at)
        };
        // Terms of an entry without limits are checked like those of others.
        let is_limited = known.quotas != [no_limit()];
        let limits = match is_limited {
            true => known.quotas.iter().map(|quota| limit(quota.unit(), quota.amount())).collect(),
            false => vec![limit(Unit::Requests, 1_000_000)],
        };
        let most = terms.get("default_max_tokens").filter(|written| text_of(&written.value).is_some());
        let most = self.number(most, &format!("{field}.default_max_tokens"), MAX_TOKENS);
        let weights = self.weights(form("weights").as_ref(), &format!("{field}.weights"));
        let is_output_weighed = weights.output.is_some();
        let written = file::Deployment {
            weights,
            model: Some(spanned(known.model.clone(), at)),
            upstream: Some(spanned("https://known.invalid/v1".to_owned(), at)),
            limits: Some(spanned(limits, at)),
            provider: text("provider"),
            mode: form("mode"),
            wait: seconds("wait"),
            burst_wait: seconds("burst_wait"),
            edge: seconds("edge"),
            reserve: text("reserve"),
            tokenizer: text("tokenizer"),
            unreported: text("unreported"),
            limit_id: text("limit_id"),
            ..file::Deployment::default()
        };
        let mut check = Check::new(self.name, None);
        let understood = deployment::deployment(&mut check, written, at, &field);
        self.read.problems.extend(check.problems);
        let Some(found) = understood else { return known };
        let models = base_model.into_iter().chain(Some(known.upstream_model.as_deref().unwrap_or(&known.model)));
        let output = if is_output_weighed { Some(found.counting.output) } else { found.provider.output_weight(models) };
        Deployment {
            quotas: if is_limited { found.quotas } else { known.quotas },
            mode: found.mode,
            wait: found.wait,
            burst_wait: found.burst_wait,
            edge: found.edge,
            reserve: found.reserve,
            tokenizer: if terms.get("tokenizer").is_some() { found.tokenizer } else { known.tokenizer },
            default_max_tokens: most.map_or(known.default_max_tokens, |most| most as u64),
            unreported: found.unreported,
            cached_input: found.cached_input,
            counting: Counting { output: output.unwrap_or(found.provider.counting.output), ..found.counting },
            is_output_weight_assumed: output.is_none() && found.provider.weighs_by_model(),
            provider: found.provider,
            limit_id: found.limit_id,
            ..known
        }
    }

    /// Reads the term `weights`.
    fn weights(&mut self, written: Option<&Spanned<Tree>>, field: &str) -> file::Weights {
        let mut weights = file::Weights::default();
        let Some(written) = written else { return weights };
        if !matches!(written.value, Tree::Map(_)) {
            self.problem(written.referenced, field.to_owned(), "is not a mapping. Write it like { output: 10 }");
        }
        for (name, value) in Map::of(written).entries() {
            let at = value.referenced;
            let message = match (name, &value.value) {
                ("output" | "cached_input", Tree::Nothing) => continue,
                ("output", Tree::Number(number)) if number.fract() == 0.0 => {
                    weights.output = Some(spanned(*number as i64, at));
                    continue;
                }
                ("cached_input", Tree::Number(number)) => {
                    weights.cached_input = Some(spanned(*number, at));
                    continue;
                }
                ("output", _) => "is not a whole number",
                ("cached_input", _) => "is not a number",
                _ => "is an unknown field. Use output or cached_input",
            };
            self.problem(at, format!("{field}.{name}"), message);
        }
        weights
    }
}

fn spanned<T>(value: T, at: Location) -> Spanned<T> {
    Spanned::new(value, at, at)
}
