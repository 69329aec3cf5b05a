//! Reader for an unmodified LiteLLM `config.yaml`. docs/litellm-config.md lists the supported settings.
//!
//! Invariants:
//! - A setting that is read has the same meaning as in LiteLLM.
//! - A setting that is not read is reported, once per file. Nothing is dropped silently.

mod azure;
mod bedrock;
mod budgets;
mod endpoint;
mod identity;
mod ignored;
mod include;
mod limits;
mod names;
mod network;
mod own;
mod parallel;
mod retries;
mod section;
mod terms;
mod variables;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;

use serde_saphyr::{Location, Spanned};

use self::section::{Map, text_of};
use super::model::access::CLAUDE_ON_VERTEX;
use super::model::deployment::{Deployment, SharedLimits, default_id, tokenizer_of};
use super::model::network::TlsFiles;
use super::model::parameters::is_parameter;
use super::model::problem::Problem;
use super::yaml::setting::Setting;
use super::yaml::tree::Tree;
use super::{Environment, Fallbacks, Secret, TokenSource};
use crate::layer::parts::Prices;

/// The valid range of `max_tokens`.
const MAX_TOKENS: RangeInclusive<f64> = 1.0..=i32::MAX as f64;

/// The supported `litellm_params` of an entry, besides its per-minute limits.
const PARAMS: [&str; 30] = [
    "model_id",
    "azure",
    "deployment_id",
    "tpd",
    "rpd",
    "daily_reset_time",
    "model",
    "api_base",
    "base_url",
    "api_key",
    "api_version",
    "timeout",
    "weight",
    "order",
    "litellm_credential_name",
    "custom_llm_provider",
    "organization",
    "headers",
    "extra_headers",
    "extra_body",
    "azure_ad_token",
    "aws_region_name",
    "aws_access_key_id",
    "aws_secret_access_key",
    "aws_session_token",
    "aws_bedrock_runtime_endpoint",
    "vertex_project",
    "vertex_ai_project",
    "vertex_location",
    "vertex_ai_location",
];

/// The result of reading a LiteLLM file.
#[derive(Debug, Default)]
pub(in crate::config) struct Read {
    pub(in crate::config) deployments: Vec<Deployment>,
    /// The explicit routing weight of each deployment, if any.
    pub(in crate::config) weights: Vec<Option<u32>>,
    pub(in crate::config) credentials: Vec<Secret>,
    /// Warnings about entries and settings that were not applied.
    pub(in crate::config) warnings: Vec<String>,
    /// Settings that an offline check could not resolve.
    pub(in crate::config) unchecked: Vec<String>,
    /// The included and referenced files, each with a hash of its content.
    pub(in crate::config) files: Vec<(PathBuf, Option<u64>)>,
    pub(in crate::config) problems: Vec<Problem>,
    /// The section `environment_variables`.
    pub(in crate::config) variables: BTreeMap<String, Secret>,
    /// Whether LiteLLM would ignore the proxy variables.
    pub(in crate::config) is_direct: bool,
    /// Whether an entry has a limit of 0. Such a file is valid even if it has no other entry.
    pub(in crate::config) has_paused: bool,
    pub(in crate::config) network_warnings: Vec<String>,
    pub(in crate::config) preset: Option<Setting>,
    pub(in crate::config) money: budgets::Money,
    pub(in crate::config) parallel: parallel::Parallel,
}

/// Top-level sections that only a LiteLLM file has.
const SECTIONS: [&str; 8] = [
    "model_list",
    "include",
    "litellm_settings",
    "router_settings",
    "general_settings",
    "credential_list",
    "environment_variables",
    "guardrails",
];

/// Returns whether a YAML or JSON text is a LiteLLM file rather than quotum's own.
pub(in crate::config) fn is_litellm_file(text: &str) -> bool {
    // Decide by the top-level keys. If the text does not parse, look at how its lines start.
    match include::parse(text, "") {
        Ok(tree) => {
            let file = Map::of(&tree);
            SECTIONS.into_iter().any(|name| file.any(name).is_some())
                && ["deployments", "litellm_config"].into_iter().all(|name| file.any(name).is_none())
        }
        Err(_) => has_line(text, "model_list") && !has_line(text, "deployments"),
    }
}

/// Returns whether any line starts with a field of this name.
fn has_line(text: &str, name: &str) -> bool {
    text.lines().any(|line| {
        let line = line.trim_start_matches(['{', ' ']).trim_start_matches(['"', '\'']);
        let rest = line.strip_prefix(name).map(|rest| rest.trim_start_matches(['"', '\'']).trim_start());
        rest.is_some_and(|rest| rest.starts_with(':'))
    })
}

/// Reads the text of a LiteLLM file. Without `env`, each variable is replaced by a valid placeholder.
/// `prices_file` is the one that quotum's own file names.
pub(in crate::config) fn read(text: &str, name: &str, env: Option<Environment<'_>>, prices_file: Option<&str>) -> Read {
    let is_offline = env.is_none();
    let whole = match include::merge_includes(text, name, is_offline) {
        Ok(whole) => whole,
        Err(problem) => return Read { problems: vec![problem], ..Read::default() },
    };

    let file = Map::of(&whole.tree);
    let variables = variables::of(file, env);
    let read = Read { unchecked: whole.unchecked, files: whole.files, ..Read::default() };

    let mut reader = Reader {
        name,
        origins: &whole.origins,
        env: &|variable| variables.get(variable).cloned().or_else(|| env?(variable)),
        is_offline,
        file: &file,
        read,
        ids: BTreeMap::new(),
        shared: SharedLimits::default(),
        tokens: Vec::new(),
        rejects_guardrails: false,
        ignored: BTreeSet::new(),
        out_of_range: Vec::new(),
        tls_files: TlsFiles::default(),
        fallbacks: Arc::default(),
        paused: BTreeSet::new(),
        prices_file: prices_file
            .map(str::to_owned)
            .or_else(|| env?("QUOTUM_PRICES_FILE").filter(|path| !path.is_empty())),
        prices: OnceCell::new(),
    };

    reader.file();
    reader.read.is_direct = reader.ignores_proxy_variables();
    reader.read.variables = variables.iter().map(|(name, value)| (name.clone(), Secret::new(value))).collect();
    reader.read
}

/// One entry of `model_list`.
#[derive(Clone, Copy)]
struct Entry<'a> {
    number: usize,
    root: Map<'a>,
    params: Map<'a>,
    defaults: Map<'a>,
    credential: Map<'a>,
    model_info: Map<'a>,
}

impl<'a> Entry<'a> {
    fn field(&self, rest: &str) -> String {
        format!("model_list[{}]{rest}", self.number)
    }
}

/// The entries of `model_list` that the file's warnings name.
#[derive(Default)]
struct NotableEntries {
    /// The entries that are not served, each with the reason.
    skipped: Vec<String>,
    /// The models that support only Anthropic's API.
    anthropic_only: Vec<String>,
    /// The models that LiteLLM calls only through `/v1/responses`.
    responses_only: Vec<String>,
}

struct Reader<'a> {
    /// The file that is being read.
    name: &'a str,
    /// The file that each `model_list` entry comes from.
    origins: &'a [String],
    env: Environment<'a>,
    is_offline: bool,
    file: &'a Map<'a>,
    read: Read,
    /// The deployment ids in use, each with the last numeric suffix given to a duplicate of it.
    ids: BTreeMap<String, u32>,
    shared: SharedLimits,
    /// The token source of each provider, from `quotum.tokens`.
    tokens: Vec<(String, TokenSource)>,
    /// Whether requests that ask for guardrails are rejected.
    rejects_guardrails: bool,
    ignored: BTreeSet<String>,
    /// The limits that are negative or too large to enforce.
    out_of_range: Vec<String>,
    tls_files: TlsFiles,
    fallbacks: Arc<Fallbacks>,
    /// The models that have an entry with a limit of 0.
    paused: BTreeSet<String>,
    /// The prices file that is named outside this file, which takes precedence.
    prices_file: Option<String>,
    /// The prices, which are read only if a model's name does not show its provider.
    prices: OnceCell<Option<Prices>>,
}

impl<'a> Reader<'a> {
    fn place(&self, at: Location) -> String {
        if at.line() == 0 { self.name.to_owned() } else { format!("{}:{}:{}", self.name, at.line(), at.column()) }
    }

    fn problem(&mut self, at: Location, field: impl Into<String>, message: impl Into<String>) {
        let problem =
            Problem { place: self.place(at), field: field.into(), message: message.into(), unreadable: false };
        // File-wide settings are read once per entry, so the same error can come up repeatedly.
        if !self.read.problems.contains(&problem) {
            self.read.problems.push(problem);
        }
    }

    fn file(&mut self) {
        self.own_section();
        self.read_fallbacks();
        self.read_parallel_variable();

        let notable = self.model_list();
        self.require_deployments(&notable.skipped);

        // This list is taken before the aliases are added, so it does not name them.
        let unlimited = self.unlimited_models();
        self.spread_weights();
        self.names();
        self.shared_budgets();
        self.read_master_key();
        self.note_settings();

        self.read.warnings = self.warnings(notable, unlimited);
    }

    /// Adds the deployments of every entry that can be served.
    fn model_list(&mut self) -> NotableEntries {
        let file = *self.file;
        let name = self.name;
        let mut notable = NotableEntries::default();
        let mut last_reason = None;
        let defaults = file.map("router_settings").map("default_litellm_params");

        for (number, entry) in file.list("model_list").iter().enumerate() {
            self.name = self.origins.get(number).map_or(name, String::as_str);
            let whole = Map::of(entry);
            let params = whole.map("litellm_params");
            let credential = self.named_credential(params);
            let entry =
                Entry { number, root: whole, params, defaults, credential, model_info: whole.map("model_info") };
            self.note_ignored(&entry);

            match self.entry(&entry) {
                Ok((deployments, weight)) => {
                    let path = deployments[0].upstream.path();
                    if path.ends_with("/anthropic/v1") || path.ends_with(CLAUDE_ON_VERTEX) {
                        notable.anthropic_only.push(deployments[0].model.clone());
                    }
                    let text = |written: Option<&Spanned<Tree>>| self.scalar(written?);
                    if text(entry.param("model")).is_some_and(|model| model.contains("/responses/"))
                        || text(entry.model_info.get("mode")).as_deref() == Some("responses")
                    {
                        notable.responses_only.push(deployments[0].model.clone());
                    }

                    self.read.weights.extend(vec![weight; deployments.len()]);
                    self.read.deployments.extend(deployments);
                }
                Err(Some(why)) => {
                    let model = whole.get("model_name").and_then(|name| text_of(&name.value));
                    let model = model.map_or_else(String::new, |model| format!("{model}: "));
                    // Consecutive entries are often skipped for the same reason.
                    let reason = if last_reason.as_ref() == Some(&why) { "same reason" } else { &why };
                    notable.skipped.push(format!("{} ({model}{reason})", entry.field("")));
                    last_reason = Some(why);
                }
                // The error is already in `problems`.
                Err(None) => {}
            }
        }

        self.name = name;
        notable
    }

    /// Reports a file that has no deployment to serve.
    fn require_deployments(&mut self, skipped: &[String]) {
        let file = *self.file;
        if file.list("model_list").is_empty() && self.is_offline && !self.read.unchecked.is_empty() {
            // The models may be in an included file, which an offline check does not open.
        } else if file.list("model_list").is_empty() {
            let general = file.map("general_settings");
            let is_stored = matches!(general.any("store_model_in_db").map(|flag| &flag.value), Some(Tree::Flag(true)));
            let message = if is_stored || general.get("database_url").is_some() {
                "no model is listed. quotum does not read models from LiteLLM's database, so list them in this file"
            } else {
                "no model is listed. Add at least one"
            };
            self.problem(file.at, "model_list", message);
        } else if self.read.deployments.is_empty() && self.read.problems.is_empty() && !self.read.has_paused {
            let message = format!("no entry can be served: {}", skipped.join("; "));
            self.problem(file.at, "model_list", message);
        }
    }

    /// Returns the file's warnings. `unlimited` are the models without a limit.
    fn warnings(&mut self, notable: NotableEntries, unlimited: Vec<String>) -> Vec<String> {
        let NotableEntries { skipped, mut anthropic_only, mut responses_only } = notable;
        anthropic_only.dedup();
        responses_only.dedup();
        let ignored: Vec<String> = std::mem::take(&mut self.ignored).into_iter().collect();

        let remark = |what: &str, list: Vec<String>| {
            (!list.is_empty()).then(|| format!("{}: {what}: {}", self.name, list.join(", ")))
        };
        let remarks = [
            remark("models that are not served", skipped),
            remark("amounts that mean no limit", self.out_of_range.clone()),
            remark("models without a limit (set tpm or rpm)", unlimited),
            remark("models that support only Anthropic's API (/v1/messages)", anthropic_only),
            remark(
                "models that LiteLLM calls through /v1/responses alone, and that are not translated here",
                responses_only,
            ),
            self.parallel_warning(),
            remark("settings that are not read", ignored),
            remark("budgets and prices that are not used", self.read.money.unusable.clone()),
        ];
        remarks.into_iter().flatten().collect()
    }

    /// Returns an entry's deployments and routing weight. A wildcard entry can produce one deployment per provider.
    ///
    /// `Err(Some(reason))` means that the entry is skipped. `Err(None)` means that an error was added to `problems`.
    fn entry(&mut self, entry: &Entry<'a>) -> Result<(Vec<Deployment>, Option<u32>), Option<String>> {
        if let Some(why) = self.unset_variable(entry) {
            return Err(Some(why));
        }

        let before = self.read.problems.len();
        let model = self.text(entry.root.get("model_name"), &entry.field(".model_name"));
        let named = self.param_text(entry, "model");
        for (field, text) in [(".model_name", &model), (".litellm_params.model", &named)] {
            if text.as_ref().is_none_or(String::is_empty) && self.read.problems.len() == before {
                self.problem(entry.root.at, entry.field(field), "is missing");
            }
        }
        let (Some(model), Some(named)) = (model, named) else { return Err(None) };

        if let Some(why) = endpoint::access_restriction(entry)
            .or_else(|| self.excluded_by_environment(entry))
            .or_else(|| self.excluded_by_tags(entry, &model))
        {
            return Err(Some(why));
        }
        if let Some(limit) = self.zero_limit(entry) {
            self.paused.insert(model);
            self.read.has_paused = true;
            return Err(Some(format!("its {limit} is 0")));
        }

        let mut upstreams = self.resolve_upstreams(entry, &model, &named)?;
        for resolved in &mut upstreams {
            resolved.access.rejects_guardrails = self.rejects_guardrails;
            resolved.access.litellm = Some(Arc::clone(&self.fallbacks));
        }
        let resolved = upstreams.remove(0);

        let quotas = self.quotas(entry);
        let timeouts = self.timeouts(entry);
        let failing = self.failing(entry, &model);
        let weight = self.number(entry.param("weight"), &entry.field(".litellm_params.weight"), 0.0..=1_000.0);
        let order = entry.param("order").or_else(|| entry.model_info.get("order"));
        let order = self.number(order, &entry.field(".litellm_params.order"), -1_000_000.0..=1_000_000.0);
        let id = self.text(entry.model_info.get("id"), &entry.field(".model_info.id"));
        let max_tokens = entry.param("max_tokens").or_else(|| entry.param("max_completion_tokens"));
        let max_tokens = self.number(max_tokens, &entry.field(".litellm_params.max_tokens"), MAX_TOKENS);
        let base_model = self.text(entry.model_info.get("base_model"), &entry.field(".model_info.base_model"));
        if self.read.problems.len() > before {
            return Err(None);
        }

        let id = id.unwrap_or_else(|| default_id(&model, &named, &resolved.base));
        // As in LiteLLM, `base_model` identifies the model when the deployment's name does not.
        let tokenizer = tokenizer_of(base_model.as_deref(), &resolved.upstream_model, &resolved.base);
        let id = self.unique_id(entry, id)?;
        let default = Deployment::new(id, model, resolved.base);
        let deployment = Deployment {
            dollars: self.dollars(entry, &default.id, base_model.as_deref(), &named),
            upstream_model: Some(resolved.upstream_model).filter(|upstream| *upstream != default.model),
            base_model,
            api_key: resolved.api_key,
            access: resolved.access.into(),
            timeouts,
            tls: self.upstream_tls(entry),
            classes: self.classes(&quotas),
            refunds_cached_input: quotas.iter().any(|quota| quota.unit() == crate::Unit::InputTokens),
            quotas,
            tokenizer,
            default_max_tokens: max_tokens.map_or(u64::MAX, |tokens| tokens as u64).min(default.default_max_tokens),
            // Entries without an `order` are tried after those with one.
            order: order.map_or(i32::MAX, |order| order as i32),
            failing,
            ..default
        };

        let mut deployment = self.with_terms(entry, deployment);
        self.set_slots(entry, &mut deployment);
        // Daily limits are added after `with_terms`, which rebuilds each quota as a limit per minute.
        let daily = self.daily(entry);
        if !daily.is_empty() {
            deployment.quotas.retain(|quota| *quota != limits::no_limit());
            deployment.quotas.extend(daily);
        }

        let (limits, mode) = self.shared.differences(&deployment);
        for message in [limits, mode].into_iter().flatten() {
            self.problem(entry.model_info.at, entry.field(".model_info.quotum.limit_id"), message);
        }
        if self.read.problems.len() > before {
            return Err(None);
        }

        // The other providers of a wildcard get copies of the deployment, which share its limit.
        let others = upstreams.into_iter().map(|resolved| Deployment {
            id: format!("{}/{}", deployment.id, resolved.access.provider.as_deref().unwrap_or_default()),
            upstream: resolved.base,
            api_key: resolved.api_key,
            access: resolved.access.into(),
            limit_id: Some(deployment.limit_id.clone().unwrap_or_else(|| deployment.id.clone())),
            ..deployment.clone()
        });
        let others: Vec<Deployment> = others.collect();

        // LiteLLM weights may be fractions, so scale them to integers.
        let weight = weight.map(|weight| (weight * 1_000.0).round() as u32);
        Ok(([vec![deployment], others].concat(), weight))
    }

    /// Returns a reason to skip an entry that refers to an unset variable. Like LiteLLM, quotum still serves the
    /// others.
    fn unset_variable(&self, entry: &Entry<'a>) -> Option<String> {
        let written = entry.sections().into_iter().flat_map(Map::entries).map(|(name, _)| name);
        written.filter(|name| !self.is_offline && is_read(name)).find_map(|name| {
            let value = entry.param(name)?;
            let headers = Map::of(value).entries().map(|(_, header)| header);
            let texts = headers.chain([value]).filter_map(|value| text_of(&value.value));
            let mut variables = texts.filter_map(|text| text.strip_prefix("os.environ/").map(str::to_owned));
            let variable = variables.find(|variable| (self.env)(variable).is_none_or(|value| value.is_empty()))?;
            Some(format!("its {name} is in the environment variable {variable}, which is not set"))
        })
    }

    /// Returns a reason to skip an entry if LiteLLM's tag filtering would send it no untagged requests.
    fn excluded_by_tags(&self, entry: &Entry<'a>, model: &str) -> Option<String> {
        let file = *self.file;
        let filtered = entry.model_info.any("enable_tag_filtering");
        let filtered = filtered.or_else(|| file.map("router_settings").any("enable_tag_filtering"))?;

        let has_default_tag =
            |params: Map<'_>| params.list("tags").iter().any(|tag| text_of(&tag.value).as_deref() == Some("default"));
        let mut others = file.list("model_list").iter().map(Map::of);
        let is_left_out = matches!(filtered.value, Tree::Flag(true))
            && !has_default_tag(entry.params)
            && others.any(|other| {
                other.get("model_name").and_then(|name| text_of(&name.value)).as_deref() == Some(model)
                    && has_default_tag(other.map("litellm_params"))
            });
        is_left_out.then(|| "serves only tagged requests, and quotum does not support tag routing".to_owned())
    }

    /// Returns a reason to skip an entry whose `supported_environments` does not include `LITELLM_ENVIRONMENT`.
    fn excluded_by_environment(&mut self, entry: &Entry<'a>) -> Option<String> {
        entry.model_info.get("supported_environments")?;
        let names = entry.model_info.list("supported_environments").iter().filter_map(|name| text_of(&name.value));
        let names: Vec<String> = names.collect();

        match (self.env)("LITELLM_ENVIRONMENT") {
            Some(ours) if names.contains(&ours) => None,
            None if self.is_offline => {
                self.read
                    .unchecked
                    .push(format!("{} (LITELLM_ENVIRONMENT)", entry.field(".model_info.supported_environments")));
                None
            }
            Some(ours) => Some(format!(
                "is for {}, and LITELLM_ENVIRONMENT is {ours} (see its supported_environments)",
                names.join(" and ")
            )),
            None => Some(format!(
                "is for {}, and LITELLM_ENVIRONMENT is not set (see its supported_environments)",
                names.join(" and ")
            )),
        }
    }

    /// Makes an id unique. Ids must not be derived from secrets, so entries that differ only in their API key get a
    /// numeric suffix. A duplicate explicit id is an error.
    fn unique_id(&mut self, entry: &Entry<'a>, id: String) -> Result<String, Option<String>> {
        let Some(&last) = self.ids.get(&id) else {
            self.ids.insert(id.clone(), 1);
            return Ok(id);
        };

        if let Some(named) = entry.model_info.get("id") {
            let message = format!("`{id}` is already used by an earlier entry. Give each entry a unique id");
            self.problem(named.referenced, entry.field(".model_info.id"), message);
            return Err(None);
        }

        let number = (last + 1..).find(|number| !self.ids.contains_key(&format!("{id}-{number}"))).unwrap_or(last);
        let numbered = format!("{id}-{number}");
        self.ids.extend([(id, number), (numbered.clone(), 1)]);
        Ok(numbered)
    }

    /// If any entry of a model has a weight, gives the others weight 0 so that they are tried last. LiteLLM never picks
    /// them.
    fn spread_weights(&mut self) {
        let Read { deployments, weights, .. } = &mut self.read;
        let weighed = deployments.iter().zip(weights.iter()).filter(|(_, weight)| weight.is_some());
        let weighed: BTreeSet<String> = weighed.map(|(deployment, _)| deployment.model.clone()).collect();

        for (deployment, weight) in deployments.iter().zip(weights.iter_mut()) {
            if weight.is_none() && weighed.contains(&deployment.model) {
                *weight = Some(0);
            }
        }
    }

    fn read_master_key(&mut self) {
        let general = self.file.map("general_settings");
        if general.any("master_key").is_none() {
            self.read.credentials.extend(self.variable(&["LITELLM_MASTER_KEY"]).map(Secret::new));
        }

        let written = general.get("master_key");
        if let (Some(written), Some(key)) = (written, self.text(written, "general_settings.master_key")) {
            match super::model::scalar::placeholder(&key) {
                Some(message) => self.problem(written.referenced, "general_settings.master_key", message),
                None => self.read.credentials.push(Secret::new(key)),
            }
        }
    }

    /// Returns a string value, with `os.environ/NAME` resolved. Errors never include the value, which may be a secret.
    fn text(&mut self, written: Option<&Spanned<Tree>>, field: &str) -> Option<String> {
        let written = written?;
        let Some(text) = text_of(&written.value) else {
            self.problem(written.referenced, field, "is not a string");
            return None;
        };

        let Some(variable) = text.strip_prefix("os.environ/") else { return Some(text) };
        let found = (self.env)(variable);
        if found.is_none() && self.is_offline {
            self.read.unchecked.push(format!("{field} ({text})"));
            return Some(offline_placeholder(variable, field));
        }
        if found.is_none() {
            let message = format!("the environment variable {variable} is not set. Set it or name another one");
            self.problem(written.referenced, field, message);
        }
        found
    }

    /// Returns one of an entry's `litellm_params` as [`Self::text`] does.
    fn param_text(&mut self, entry: &Entry<'a>, name: &str) -> Option<String> {
        self.text(entry.param(name), &entry.field(&format!(".litellm_params.{name}")))
    }

    /// Like [`Self::text`], but returns `None` instead of the placeholder that a variable gives offline.
    fn known_text(&mut self, written: &Spanned<Tree>, field: &str) -> Option<String> {
        let unchecked_before = self.read.unchecked.len();
        let text = self.text(Some(written), field);
        if self.read.unchecked.len() == unchecked_before { text } else { None }
    }

    /// Returns a number within `range`. As in Python, it may be quoted and contain underscores.
    fn number(&mut self, written: Option<&Spanned<Tree>>, field: &str, range: RangeInclusive<f64>) -> Option<f64> {
        let unseen = self.read.unchecked.len();
        let text = self.text(written, field)?;
        if self.read.unchecked.len() > unseen {
            // The text is the placeholder of a variable that an offline check cannot read, so any valid number will do.
            return Some(*range.start());
        }

        let number: Option<f64> = text.replace('_', "").trim().parse().ok();
        let number = number.filter(|number| range.contains(number));
        if number.is_none() {
            let at = written.map_or(self.file.at, |written| written.referenced);
            self.problem(at, field, format!("`{text}` is not a number between {} and {}", range.start(), range.end()));
        }
        number
    }
}

/// Returns whether quotum supports this parameter of an entry.
fn is_read(name: &str) -> bool {
    limits::LIMITS.iter().any(|(limit, _)| *limit == name)
        || PARAMS.contains(&name)
        || retries::SETTINGS.contains(&name)
        || is_parameter(name)
}

/// Returns a valid placeholder for a variable that an offline check cannot read.
fn offline_placeholder(variable: &str, field: &str) -> String {
    match field.rsplit('.').next() {
        Some("api_base") => format!("https://variable.invalid/{variable}"),
        Some("model") => format!("openai/{variable}"),
        Some("custom_llm_provider") => "openai".to_owned(),
        Some("daily_reset_time") => "00:00".to_owned(),
        _ => variable.to_owned(),
    }
}

#[cfg(test)]
mod tests;
