//! Validation of dollar limits and prices.
//!
//! Invariant: every deployment that a dollar limit can apply to has a price, unless its model depends on the request.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_saphyr::{Location, Spanned};

use super::file;
use crate::Budget;
use crate::config::model::callers::Callers;
use crate::config::model::deployment::Deployment;
use crate::config::model::dollars::{Dollars, Pricing, SharedBudget, is_for_embeddings, read_prices};
use crate::config::model::problem::Problem;
use crate::config::model::provider;
use crate::config::yaml::as_yaml;
use crate::config::yaml::limits::{budgets, is_budget, number};
use crate::config::yaml::setting::{Check, Setting, name};
use crate::config::yaml::tree::Tree;
use crate::config::{TokenSource, stamp_of};
use crate::layer::parts::{Listing, Part, Price, Prices, Rate, Tier};

/// The fields of `price` that hold a rate.
const PARTS: [(&str, Part); 7] = [
    ("input", Part::Input),
    ("cached_input", Part::CachedInput),
    ("cache_write", Part::CacheWrite),
    ("cache_write_1h", Part::CacheWrite1h),
    ("output", Part::Output),
    ("reasoning", Part::Reasoning),
    ("image_output", Part::ImageOutput),
];

/// No model costs fewer dollars than this for a million tokens, and none costs more for one token.
const MIN_PLAUSIBLE: f64 = 0.001;

/// Reads a deployment's dollar limits and prices. A budget without a `budget_id` gets that of its deployment, in [`finish`].
pub(super) fn of_deployment(check: &mut Check<'_>, written: &mut file::Deployment, field: &str) -> Dollars {
    let limits = budgets(check, written.limits.as_ref(), field);
    for (i, limit) in written.limits.iter().flat_map(|all| &all.value).enumerate() {
        if let Some(mode) = &limit.value.mode {
            let message = "applies to all limits of a deployment. Move it beside `limits`";
            check.problem(mode.referenced, format!("{field}.limits[{i}].mode"), message);
        }
    }

    let id = written.budget_id.take().map(|id| check.written(id, format!("{field}.budget_id")));
    let has_limits = written.limits.iter().flat_map(|all| &all.value).any(|limit| is_budget(&limit.value));
    if !has_limits && let Some(id) = &id {
        check.reject(id, "has no effect, because the deployment has no dollar limit. Add the budget's limits to it");
    }
    let id = check.parsed(id, name).unwrap_or_default();

    let base_model = written.base_model.take().map(|model| check.written(model, format!("{field}.base_model")));
    let names = Vec::from_iter(check.parsed(base_model, name));
    let model = written.upstream_model.as_ref().or(written.model.as_ref()).map_or("", |model| &model.value);
    let own = written.price.as_ref().map(|price| Arc::new(own_price(check, price, model, field)));

    let budgets = Vec::from_iter((!limits.is_empty()).then_some(SharedBudget { id, limits }));
    Dollars { budgets, own, has_base_model: !names.is_empty(), names, ..Dollars::default() }
}

/// Reads the `price` of the deployment whose path is `parent`.
fn own_price(check: &mut Check<'_>, written: &Spanned<Tree>, model: &str, parent: &str) -> Price {
    let field = format!("{parent}.price");
    let problems_before = check.problems.len();
    let mut price = Price::default();
    rates(check, &mut price, written, 0, Tier::STANDARD, &field);

    // An invalid rate is also absent from `price`, so a rate is reported as missing only if there is no error yet.
    let needs_output = !is_for_embeddings(model) && !price.has(Part::Output);
    for (name, is_missing) in [("input", !price.has(Part::Input)), ("output", needs_output)] {
        if is_missing && check.problems.len() == problems_before {
            let message = "is missing. Write the dollars per million tokens, or 0 if they are free";
            check.problem(written.referenced, format!("{field}.{name}"), message);
        }
    }

    if !price.is_free() && Some(price.rank()) < Rate::per_million(MIN_PLAUSIBLE) {
        let message = format!(
            "is {price}, so no budget would fill. It looks like a price per token: multiply it by a million. For a \
             free model, write 0"
        );
        check.problem(written.referenced, field, message);
    }
    price
}

/// Reads `price`, or one of its sections for a tier or for long prompts. The rates apply to prompts of more than
/// `above` tokens, which is 0 outside `long_context`.
fn rates(check: &mut Check<'_>, price: &mut Price, written: &Spanned<Tree>, above: u64, tier: Tier, field: &str) {
    let Tree::Map(entries) = &written.value else {
        return check.problem(written.referenced, field, "is not a mapping. Write { input: 2.50, output: 10 }");
    };

    let scalar = |tree: &Tree| match tree {
        Tree::Number(number) => Some(*number),
        Tree::Text(text) => number(text),
        _ => None,
    };

    for (name, value) in entries.iter().filter(|(_, value)| !matches!(value.value, Tree::Nothing)) {
        let at = value.referenced;
        let field = format!("{field}.{name}");
        match (name.as_str(), PARTS.iter().find(|(known, _)| known == name)) {
            (_, Some((_, part))) => match scalar(&value.value).and_then(Rate::per_million) {
                Some(rate) => price.set(*part, above, tier, rate),
                None => check.problem(at, field, "is not a price. Write the dollars per million tokens, such as 2.50"),
            },
            ("priority" | "flex", _) if tier == Tier::STANDARD => {
                rates(check, price, value, above, Tier::of(name).unwrap_or_default(), &field);
            }
            ("long_context", _) if above == 0 => {
                let fields = if let Tree::Map(fields) = &value.value { &fields[..] } else { &[] };
                let threshold = fields.iter().find(|(name, _)| name == "above");
                let tokens = threshold.and_then(|(_, tokens)| scalar(&tokens.value)).filter(|tokens| *tokens >= 1.0);
                let hint = "the prompt length in tokens above which these prices apply, such as 200000";
                if let Some(tokens) = check.required(tokens, at, &format!("{field}.above"), hint) {
                    rates(check, price, value, tokens as u64, tier, &field);
                }
            }
            // The caller has already read this field of `long_context`.
            ("above", _) if above > 0 => {}
            _ => {
                let known = PARTS.map(|(name, _)| name).join(", ");
                check.problem(at, field, format!("unknown field. Use one of {known}, priority, flex, long_context"));
            }
        }
    }
}

/// Returns an error message if a budget would be stored under its deployment's default id, which follows the upstream.
pub(super) fn lacks_id(deployment: &Deployment) -> Option<String> {
    deployment.dollars.budgets.first().filter(|budget| budget.id.is_empty())?;
    Some(format!(
        "has a dollar limit, but no `id` or `budget_id`, so a change of its model or upstream would start the usage \
         from zero. Add this line, which keeps the usage so far: budget_id: {}",
        as_yaml(&deployment.id)
    ))
}

/// Gives a budget without a `budget_id` its deployment's id. Returns an error message if its dollar limits
/// differ from those of an earlier deployment with the same budget id.
pub(super) fn finish(
    deployment: &mut Deployment,
    shared: &mut BTreeMap<String, (String, Vec<Budget>)>,
) -> Option<String> {
    let SharedBudget { id, limits } = deployment.dollars.budgets.first_mut()?;
    if id.is_empty() {
        id.clone_from(&deployment.id);
    }

    let (first, expected) = shared.entry(id.clone()).or_insert_with(|| (deployment.id.clone(), limits.clone()));
    (expected != limits).then(|| {
        format!(
            "shares the budget `{id}` with deployment `{first}` but has different dollar limits. Use the same dollar \
             limits in both"
        )
    })
}

/// Returns LiteLLM's name for a deployment's provider, if it is known.
fn provider_of(deployment: &Deployment) -> Option<String> {
    deployment.access.provider.clone().or_else(|| inferred_provider(deployment).map(str::to_owned))
}

/// Returns LiteLLM's name for the provider that a deployment's profile or URL shows.
fn inferred_provider(deployment: &Deployment) -> Option<&'static str> {
    let url = deployment.upstream.to_string();
    let profile = deployment.provider.name;

    if matches!(profile, "azure" | "azure-ptu") || url.contains(".azure.com") || url.contains("/openai/deployments/") {
        Some("azure")
    } else if profile == "vertex" || url.contains("aiplatform.googleapis.com") {
        Some("vertex_ai")
    } else if url.contains("bedrock-runtime") {
        Some("bedrock")
    } else {
        provider::name_by_url(&url).or((profile != "none").then_some(profile))
    }
}

/// Returns the AWS region that a deployment's requests are signed for, or that its host names.
fn region_of(Deployment { access, upstream, .. }: &Deployment) -> Option<String> {
    match (&access.aws, &access.token) {
        (Some(keys), _) => Some(keys.region.clone()),
        (_, Some(TokenSource::Aws(identity))) => Some(identity.region.clone()),
        _ => upstream.host()?.split('.').skip_while(|label| !label.starts_with("bedrock")).nth(1).map(str::to_owned),
    }
}

impl Check<'_> {
    /// Reads the prices file, and watches it for changes. Returns `None` if it cannot be used.
    fn prices(&mut self, setting: &Setting) -> Option<Prices> {
        if self.skip_if_offline(&setting.field, &setting.text) {
            return None;
        }

        let path = Path::new(&setting.text);
        self.files.push((PathBuf::from(path), stamp_of(path)));
        self.usable(setting, read_prices(path))
    }

    /// Looks up the price of every deployment, and reports the missing ones that a dollar limit needs.
    pub(super) fn price(&mut self, all: &mut [Deployment], file: Option<&Setting>, callers: &Callers) {
        let limits_callers = callers.budgets_apply(all.iter());
        let limits_callers: Vec<bool> = all.iter().map(limits_callers).collect();

        let prices = file.map_or(Some(Prices::default()), |file| self.prices(file));
        // Offline, the environment may still name a prices file.
        let reports = prices.is_some() && !self.is_offline();
        let prices = Arc::new(prices.unwrap_or_default());

        let fields = std::mem::take(&mut self.price_fields);
        let mut not_by_tokens = Vec::new();
        for (deployment, limits_callers) in all.iter_mut().zip(limits_callers) {
            let has_prices = file.is_some() || deployment.dollars.own.is_some();
            let provider = if has_prices { provider_of(deployment) } else { None };
            let is_bedrock = provider.as_deref() == Some("bedrock");
            deployment.dollars.region = if is_bedrock { region_of(deployment) } else { None };

            let Deployment { id, model, upstream_model, access, dollars, .. } = deployment;
            dollars.file = Arc::clone(&prices);
            dollars.provider = provider;
            dollars.has_base_model &=
                dollars.names.first().is_some_and(|name| prices.find(dollars.provider.as_deref(), name).is_some());

            if let Some(name) = dollars.resolve(upstream_model.as_ref().unwrap_or(model)) {
                *upstream_model = Some(name.to_owned());
            }

            let upstream_model = upstream_model.as_ref().unwrap_or(model);
            if access.wildcard.is_some() {
                dollars.pricing = Pricing::PerRequest;
                continue;
            }
            // Only a deployment that a file lists has a field for its price. Those derived from one have none.
            let written = fields.get(id);
            dollars.pricing = match dollars.look_up(upstream_model) {
                Some(listing) => Pricing::Found(listing),
                None if written.is_some() => Pricing::Missing,
                None => Pricing::PerRequest,
            };

            let is_limited = limits_callers || !dollars.budgets.is_empty();
            if !reports || !is_limited {
                continue;
            }
            let Some((place, field)) = written else { continue };
            if dollars.pricing == Pricing::Found(Listing::Other) {
                not_by_tokens.push(model.clone());
            } else if dollars.lacks_price() {
                let name = dollars.names.first().unwrap_or(upstream_model);
                let message = missing_price(name, file, dollars);
                self.problems.push(Problem { place: place.clone(), field: field.clone(), message, unreadable: false });
            }
        }

        not_by_tokens.dedup();
        if !not_by_tokens.is_empty() {
            self.warnings.push(format!(
                "{}: models that are not priced by tokens, and reject requests under a dollar limit: {}",
                self.place(Location::UNKNOWN),
                not_by_tokens.join(", ")
            ));
        }
    }
}

fn missing_price(model: &str, file: Option<&Setting>, dollars: &Dollars) -> String {
    let limit =
        if dollars.budgets.is_empty() { "the callers file has a dollar limit" } else { "it has a dollar limit" };
    let (own, base_model) = if dollars.inherits {
        ("input_cost_per_token and output_cost_per_token", "model_info.base_model")
    } else {
        ("price: { input: ..., output: ... } in dollars per million tokens", "base_model")
    };
    let other = match file {
        Some(file) => format!("{base_model} to a model that {} lists", file.text),
        None => "prices_file".to_owned(),
    };

    format!("is missing. The deployment needs a price for `{model}`, because {limit}. Write {own}, or set {other}")
}
