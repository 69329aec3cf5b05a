//! Budgets and prices in a LiteLLM file.
//!
//! Invariant: a value that cannot be used is a warning, so that it never keeps a file from starting.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde_saphyr::Spanned;

use super::section::{Map, text_of};
use super::{Entry, Read, Reader};
use crate::config::model::deployment::Deployment;
use crate::config::model::dollars::{Dollars, SharedBudget, read_prices};
use crate::config::model::problem::Problem;
use crate::config::yaml::as_yaml;
use crate::config::yaml::setting::{FieldsById, Setting};
use crate::config::yaml::tree::Tree;
use crate::layer::parts::{Price, Rate, price_field};
use crate::ledger::{WindowKind, Zone};
use crate::pod::zone;
use crate::{Budget, Usd};

/// The fields of a deployment's budget, and of the whole proxy's.
const BUDGET_FIELDS: [&str; 2] = ["max_budget", "budget_duration"];

/// The budget id of `litellm_settings.max_budget`.
const WHOLE_PROXY: &str = "litellm-proxy-budget";

const DAY: u64 = 86_400;

/// What a LiteLLM file says about money, besides the budgets and prices of its deployments.
#[derive(Debug, Default)]
pub(in crate::config) struct Money {
    pub(in crate::config) prices_file: Option<Setting>,
    pub(in crate::config) price_fields: FieldsById,
    /// The fields that define budgets.
    budget_fields: Vec<Setting>,
    /// The fields whose values cannot be used, each with the reason.
    pub(super) unusable: Vec<String>,
    /// Whether a budget depends on `litellm_settings.timezone`.
    pub(super) reads_time_zone: bool,
}

impl Read {
    /// Reports each budget as an error, because there is no prices file. Offline, the environment may still name one.
    pub(in crate::config) fn require_prices_file(&mut self, is_offline: bool) {
        let message = "needs a prices file. Set QUOTUM_PRICES_FILE or quotum.prices_file to a copy of LiteLLM's \
                       model_prices_and_context_window.json";

        for Setting { place, field, .. } in std::mem::take(&mut self.money.budget_fields) {
            if is_offline {
                self.warnings.push(format!("{place}: {field} {message}. A pod does not start without that."));
            } else {
                self.problems.push(Problem { place, field, message: message.into(), unreadable: false });
            }
        }
    }
}

/// Returns whether a name in `litellm_params` belongs to a budget or a price.
pub(super) fn is_param(name: &str) -> bool {
    BUDGET_FIELDS.contains(&name) || price_field(name).is_some()
}

/// Parses a `budget_duration`. As in LiteLLM, 7 days are a calendar week and 30 days a calendar month.
fn window(text: &str, zone: Zone) -> Option<(Duration, WindowKind)> {
    let text = text.trim().to_ascii_lowercase();
    let words = [("hourly", "1h"), ("daily", "1d"), ("weekly", "7d"), ("monthly", "30d")];
    let text = words.iter().find(|(word, _)| *word == text).map_or(&*text, |(_, meaning)| meaning);

    let (count, unit) = text.split_at(text.find(|char: char| !char.is_ascii_digit())?);
    let units = [("s", 1), ("m", 60), ("h", 3_600), ("d", DAY), ("w", 7 * DAY), ("mo", 30 * DAY)];
    let count: u64 = count.parse().ok()?;
    let (_, length) = units.into_iter().find(|(name, _)| *name == unit)?;
    let seconds = count.checked_mul(length)?;

    let kind = if seconds == DAY {
        WindowKind::Day { zone }
    } else if seconds == 7 * DAY {
        WindowKind::Week { zone }
    } else if seconds == 30 * DAY {
        WindowKind::Month { zone }
    } else if count == 12 && unit == "mo" {
        WindowKind::Year { zone }
    } else {
        return Some((Duration::from_secs(seconds), WindowKind::Fixed));
    };
    Some((kind.nominal_length()?.duration(), kind))
}

impl<'a> Reader<'a> {
    /// Returns an entry's budget and prices. `base_model` and `model` are the names to look up in the prices file.
    pub(super) fn dollars(&mut self, entry: &Entry<'a>, id: &str, base_model: Option<&str>, model: &str) -> Dollars {
        let mut price = Price::default();
        let params = entry.sections().into_iter().flat_map(Map::entries).map(|(name, _)| name);
        let params = params.filter_map(|name| Some(("litellm_params", name, entry.param(name)?)));
        let described = entry.model_info.entries().map(|(name, value)| ("model_info", name, value));
        // A later value replaces an earlier one, so `litellm_params` takes precedence.
        for (section, name, value) in described.chain(params).filter(|(.., value)| !value.value.is_bool_or_null()) {
            let Some((part, above, tier)) = price_field(name) else { continue };
            let field = entry.field(&format!(".{section}.{name}"));
            let Some(text) = self.money_setting(value, &field) else { continue };
            match text.trim().parse().ok().and_then(Rate::per_token) {
                Some(rate) => price.set(part, above, tier, rate),
                None => self.unusable(&field, "it is not a price in dollars per token"),
            }
        }

        let field = entry.field(".litellm_params.input_cost_per_token");
        self.read.money.price_fields.insert(id.to_owned(), (self.place(entry.params.at), field));

        let budget =
            self.budget(id, BUDGET_FIELDS.map(|name| (name, entry.param(name))), &entry.field(".litellm_params"));
        if budget.is_some() && entry.model_info.get("id").is_none() {
            let message = format!(
                "has a dollar limit, but no model_info.id, so a change of its model or api_base would start the usage \
                 from zero. Add this line under model_info, which keeps the usage so far: id: {}",
                as_yaml(id)
            );
            self.problem(entry.params.at, entry.field(""), message);
        }

        let names = base_model.into_iter().chain([model]).filter(|name| !name.contains('*'));
        Dollars {
            budgets: Vec::from_iter(budget),
            own: (!price.is_empty()).then(|| Arc::new(price)),
            inherits: true,
            has_base_model: base_model.is_some_and(|name| !name.contains('*')),
            names: names.map(str::to_owned).collect(),
            ..Dollars::default()
        }
    }

    /// Returns whether the prices file lists a model as OpenAI's. A file that cannot be used lists nothing here, and is
    /// reported when the deployments are priced.
    pub(super) fn is_priced_at_openai(&self, model: &str) -> bool {
        let prices = self.prices.get_or_init(|| {
            let own = || self.scalar(self.file.map("quotum").get("prices_file")?);
            let path = self.prices_file.clone().or_else(own).filter(|_| !self.is_offline)?;
            read_prices(Path::new(&path)).ok()
        });
        prices.as_ref().and_then(|prices| prices.provider_of(model)) == Some("openai")
    }

    /// Adds the budgets of providers and of the whole proxy to the deployments, and reads `quotum.prices_file`.
    pub(super) fn shared_budgets(&mut self) {
        let file = *self.file;
        let mut shared = Vec::new();
        let providers = file.map("router_settings").get("provider_budget_config");
        if providers.is_some_and(|written| !matches!(written.value, Tree::Map(_))) {
            self.unusable("router_settings.provider_budget_config", "it is not a mapping of providers");
        }

        for (provider, written) in providers.into_iter().flat_map(|written| Map::of(written).entries()) {
            let field = format!("router_settings.provider_budget_config.{provider}");
            let fields = [["budget_limit", "max_budget"], ["time_period", "budget_duration"]];
            let fields = fields.map(|names| (names[0], names.iter().find_map(|name| Map::of(written).get(name))));
            let is_served = |one: &Deployment| one.access.provider.as_deref() == Some(provider);
            if !self.read.deployments.iter().any(is_served) {
                self.unusable(&field, "no model of this provider is served");
            } else if fields.iter().all(|(_, value)| value.is_none()) {
                self.unusable(&field, "it needs budget_limit and time_period");
            } else if let Some(budget) = self.budget(&format!("provider:{provider}"), fields, &field) {
                shared.push((Some(provider), budget));
            }
        }

        let fields = BUDGET_FIELDS.map(|name| (name, file.map("litellm_settings").get(name)));
        shared.extend(self.budget(WHOLE_PROXY, fields, "litellm_settings").map(|budget| (None, budget)));

        for Deployment { access, dollars, .. } in &mut self.read.deployments {
            let applying = shared.iter().filter(|(of, _)| of.is_none() || *of == access.provider.as_deref());
            dollars.budgets.extend(applying.map(|(_, budget)| budget.clone()));
        }

        let field = "quotum.prices_file";
        let written = file.map("quotum").get("prices_file");
        if let (Some(written), Some(text)) = (written, self.text(written, field)) {
            self.read.money.prices_file =
                Some(Setting { text, place: self.place(written.referenced), field: field.into() });
        }
    }

    /// Reads a budget from its amount and its duration, each with its name. `section` is the path of their parent.
    fn budget(&mut self, id: &str, fields: [(&str, Option<&Spanned<Tree>>); 2], section: &str) -> Option<SharedBudget> {
        let [(amount_name, amount), (duration_name, duration)] = fields;
        let amount_field = format!("{section}.{amount_name}");
        let duration_field = format!("{section}.{duration_name}");

        let Some(amount) = amount else {
            if duration.is_some() {
                self.unusable(&duration_field, &format!("it needs {amount_name}"));
            }
            return None;
        };

        let place = self.place(amount.referenced);
        let text = self.money_setting(amount, &amount_field)?;
        let amount = text.replace('_', "").trim().parse().ok().and_then(Usd::from_dollars);
        let problem = match (amount, duration) {
            (None, _) => "it is not an amount of dollars".to_owned(),
            (Some(Usd::ZERO), _) => "as in LiteLLM, 0 means no budget".to_owned(),
            (Some(_), None) => format!("it needs {duration_name}"),
            (Some(amount), Some(duration)) => {
                let duration = self.money_setting(duration, &duration_field)?;
                let budget =
                    window(&duration, self.time_zone()).map(|(length, kind)| Budget::new(amount, length, kind));
                match budget {
                    Some(Ok(budget)) => {
                        self.read.money.budget_fields.push(Setting { text, place, field: amount_field });
                        return Some(SharedBudget { id: id.to_owned(), limits: vec![budget] });
                    }
                    Some(Err(error)) => error.to_string(),
                    None => format!("its {duration_name} is not a duration such as 1d, 7d or 1mo"),
                }
            }
        };

        self.unusable(&amount_field, &problem);
        None
    }

    /// Returns the time zone in which budgets reset.
    fn time_zone(&mut self) -> Zone {
        const FIELD: &str = "litellm_settings.timezone";
        self.read.money.reads_time_zone = true;

        let written = self.file.map("litellm_settings").get("timezone");
        let Some(name) = written.and_then(|written| self.money_setting(written, FIELD)) else { return Zone::UTC };
        zone::parse(&name).unwrap_or_else(|_| {
            self.unusable(FIELD, "the time zone is unknown, so budgets reset in UTC");
            Zone::UTC
        })
    }

    /// Returns a value as text with `os.environ/NAME` resolved, or reports why it has none.
    fn money_setting(&mut self, written: &Spanned<Tree>, field: &str) -> Option<String> {
        let text = text_of(&written.value).unwrap_or_default();
        let Some(variable) = text.strip_prefix("os.environ/") else { return Some(text) };

        let found = (self.env)(variable);
        if found.is_none() && self.is_offline {
            self.read.unchecked.push(format!("{field} ({text})"));
        } else if found.is_none() {
            self.unusable(field, &format!("the environment variable {variable} is not set"));
        }
        found
    }

    fn unusable(&mut self, field: &str, why: &str) {
        let remark = format!("{field} ({why})");
        if !self.read.money.unusable.contains(&remark) {
            self.read.money.unusable.push(remark);
        }
    }
}
