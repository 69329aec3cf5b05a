//! Identification of callers by API key or JWT, and the per-caller limits that apply to them.
//!
//! Invariant: a caller's identity comes from its credential. Identity headers are trusted only with a gateway's key.

mod access;
mod directory;
mod groups;
mod limits;
mod listing;
mod recent;
mod slots;
mod template;

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::sync::{Arc, Mutex, RwLock};

use axum::http::{HeaderMap, HeaderName, StatusCode};
use jiff::Timestamp;
use ring::digest::{SHA256, digest};

use self::access::{AccessRules, MissingLabelLog};
use self::limits::{Accounts, Applied, Limits};
use self::recent::RecentByKind;
use self::slots::SlotRules;
use self::template::Template;
use super::credentials::invalid_key;
use super::identity::Identity;
use super::jwt::Verifier;
use crate::config::model::callers::{self, KEY, KeyEntry, KeyHash, MODEL, ModelGroups, ModelLabels, Observed, USER};
use crate::config::model::issuers::Issuer;
use crate::config::{self, Deployment};
use crate::layer::admission::callers::Payers;
use crate::layer::parts::refusal::Refusal;
use crate::layer::parts::{BudgetPayer, CallerEstimates, Outcome, Overruns};
use crate::pod::operator::presented;
use crate::poison::IgnorePoison;
use crate::server::routing::budgets;
use crate::server::settings_version::SettingsVersions;
use crate::server::start_error::StartError;
use crate::telemetry::Telemetry;
use crate::{Budget, Budgets, CallersError, Limiter, Quota};

/// The callers listed in the callers file, and their limits.
pub(crate) struct Callers {
    limiter: Limiter,
    telemetry: Arc<Telemetry>,
    estimates: Arc<CallerEstimates>,
    /// Separate from `estimates`, so that an observed limit cannot change what an enforced one reserves.
    observed_estimates: Arc<CallerEstimates>,
    default_overruns: Overruns,
    max_callers: usize,
    recent: RecentByKind,
    missing_labels: MissingLabelLog,
    verifier: Verifier,
    known: RwLock<Arc<CallerTable>>,
    /// The file, while one of its rules has yet to expire. It is locked while `known` is built.
    expiring: Mutex<Option<callers::Callers>>,
    deployments: RwLock<Arc<[Arc<Deployment>]>>,
    /// Advances whenever the callers or the deployments are replaced.
    pub(in crate::server) versions: SettingsVersions,
}

#[derive(Default)]
struct CallerTable {
    /// The rules that have `limits`.
    templates: Vec<Template<Arc<Limits>>>,
    /// Those of them that have dollar limits.
    budget_templates: Vec<Template<Arc<Limits>>>,
    slot_rules: SlotRules,
    access: AccessRules,
    keys: BTreeMap<KeyHash, Key>,
    issuers: Vec<Issuer>,
    /// All headers that any gateway uses to identify the end user of a request.
    identity_headers: HashSet<HeaderName>,
    limits_models: bool,
    groups: ModelGroups,
    /// Whether a caller's limits for a group are enforced: those on tokens and requests, on dollars, and on slots.
    enforced_groups: [Vec<Template<bool>>; 3],
    /// When the first of its rules expires.
    valid_until: Option<Timestamp>,
}

#[derive(Default)]
struct Templates {
    all: Vec<Template<Arc<Limits>>>,
    with_budgets: Vec<Template<Arc<Limits>>>,
}

struct Key {
    known: Arc<KeyEntry>,
    /// Limits set on this API key itself. They replace the `each: key` limit.
    own: Option<Limits>,
}

/// A caller, with the version of the callers file that accepted it. All of a request's limits come from that version.
pub(in crate::server) struct Authenticated {
    pub(in crate::server) identity: Identity,
    table: Arc<CallerTable>,
    /// The group of the request's model, once that is known.
    pub(in crate::server) group: Option<Arc<str>>,
}

impl Callers {
    /// Creates the callers from the proxy's callers file.
    ///
    /// # Errors
    /// If the limiter rejects one of the limits.
    pub(crate) fn new(limiter: Limiter, config: &config::Proxy, telemetry: Arc<Telemetry>) -> Result<Self, StartError> {
        let callers = Self {
            limiter,
            default_overruns: config.default_overruns,
            verifier: Verifier::new(config, Arc::clone(&telemetry)),
            telemetry,
            estimates: Arc::default(),
            observed_estimates: Arc::default(),
            max_callers: config.max_callers,
            recent: RecentByKind::default(),
            missing_labels: MissingLabelLog::default(),
            known: RwLock::default(),
            expiring: Mutex::default(),
            deployments: RwLock::default(),
            versions: SettingsVersions::default(),
        };

        callers.replace(&config.callers)?;
        Ok(callers)
    }

    /// Replaces all callers with those of a reloaded file. Usage that was already counted is kept.
    ///
    /// # Errors
    /// If the limiter rejects one of the limits. Nothing is changed in that case.
    pub(crate) fn replace(&self, read: &callers::Callers) -> Result<(), StartError> {
        let mut expiring = self.expiring.lock().ignore_poison();
        self.apply(read, Timestamp::now())?;
        *expiring = self.table().valid_until.map(|_| read.clone());
        Ok(())
    }

    /// Applies the file again if one of its rules has expired by `now`.
    pub(in crate::server) fn expire_rules(&self, now: Timestamp) {
        let mut expiring = self.expiring.lock().ignore_poison();
        let has_expired = |_: &mut callers::Callers| self.table().valid_until.is_some_and(|time| time <= now);
        let Some(read) = expiring.take_if(has_expired) else { return };

        match self.apply(&read, now) {
            Ok(()) => *expiring = self.table().valid_until.map(|_| read),
            Err(error) => tracing::error!(%error, "an expired rule of the callers file could not be removed"),
        }
    }

    /// Builds the table of the rules that apply at `now` and activates it, with the file's issuers and `overruns`.
    fn apply(&self, read: &callers::Callers, now: Timestamp) -> Result<(), StartError> {
        let Templates { all: templates, with_budgets: budget_templates } = self.templates(read, now)?;
        let is_enforced = !self.limiter.is_dry_run();
        let enforced_groups = if is_enforced { enforced_groups(read, now) } else { Default::default() };
        let keys = self.keys(read)?;
        let identity_headers = read.keys.values().flat_map(|known| known.headers.values().cloned()).collect();
        let slot_rules = SlotRules::new(&self.limiter, read, now)?;

        // The issuers change first, so that a JWT of a removed issuer is never paired with the new table.
        self.verifier.set_issuers(&read.issuers);

        let depends_on_model = |label: &String| label == MODEL || read.model_groups.define(label);
        let limits_models =
            is_enforced && read.rules_at(now).any(|rule| rule.labels.iter().any(depends_on_model) && rule.rejects());
        let issuers = read.issuers.clone();
        let known = CallerTable {
            templates,
            budget_templates,
            slot_rules,
            access: AccessRules::new(read, now),
            keys,
            issuers,
            identity_headers,
            limits_models,
            groups: read.model_groups.clone(),
            enforced_groups,
            valid_until: read.rules_at(now).filter_map(|rule| rule.expires).min(),
        };

        let overruns = read.overruns.unwrap_or(self.default_overruns);
        if overruns != self.estimates.overruns() {
            self.telemetry.held_by_bounds.clear();
        }
        self.estimates.set_overruns(overruns);
        self.observed_estimates.set_overruns(overruns);

        *self.known.write().ignore_poison() = Arc::new(known);
        self.versions.advance();
        self.telemetry.requests().set_listed_teams(read.teams());
        Ok(())
    }

    /// Defines the limits of the rules that have not expired.
    fn templates(&self, read: &callers::Callers, now: Timestamp) -> Result<Templates, CallersError> {
        let shows_rules = read.rules.iter().any(|rule| rule.expires.is_some() || rule.patterns().next().is_some());

        let mut templates = Templates::default();
        for (index, rule) in read.rules.iter().enumerate() {
            if !rule.has_limits() || rule.has_expired(now) {
                continue;
            }

            // Rules with the same labels share a name, so a caller that moves between them keeps its usage.
            let limits = self.limits(&rule.labels.join(" x "), &rule.quotas, &rule.budgets, &rule.observed)?;
            let limits = Arc::new(Limits { rule: shows_rules.then_some(index), expires: rule.expires, ..limits });
            Template::of(&mut templates.all, &rule.labels).add(rule, &limits);
            if !rule.budgets.is_empty() {
                Template::of(&mut templates.with_budgets, &rule.labels).add(rule, &limits);
            }
        }

        Ok(templates)
    }

    /// Returns the file's keys, and defines the limits that they have of their own.
    fn keys(&self, read: &callers::Callers) -> Result<BTreeMap<KeyHash, Key>, CallersError> {
        let mut keys = Vec::new();
        for (hash, known) in &read.keys {
            let own = if known.has_limits() {
                Some(self.limits(KEY, &known.quotas, &known.budgets, &known.observed)?)
            } else {
                None
            };
            keys.push((*hash, Key { known: known.clone(), own }));
        }

        Ok(keys.into_iter().collect())
    }

    /// Returns the value of `overruns` that is in effect.
    pub(in crate::server) fn overruns(&self) -> Overruns {
        self.estimates.overruns()
    }

    /// Defines the limits of one rule or key, and splits them into enforced and observed ones.
    fn limits(
        &self,
        name: &str,
        quotas: &[Quota],
        dollars: &[Budget],
        observed: &Option<Box<Observed>>,
    ) -> Result<Limits, CallersError> {
        let callers = (!quotas.is_empty()).then(|| self.limiter.callers(name, quotas.iter().copied())).transpose()?;
        let callers = callers.map(|callers| callers.at_most(self.max_callers).with_fleet_figures());

        let budgets = (!dollars.is_empty()).then(|| budgets::define(&self.limiter, name, dollars)).transpose()?;
        let budgets = budgets.map(|budgets| budgets.at_most(self.max_callers));
        if budgets.is_some() {
            // Adding 0 makes the metric exist before any budget is nearly spent.
            self.telemetry.count_nearly_spent(name, 0);
        }

        let none = Observed::default();
        let Observed { quotas: observed_quotas, budgets: observed_dollars, .. } = observed.as_deref().unwrap_or(&none);
        let is_dry_run = self.limiter.is_dry_run();
        let observes_budget = |quota| observed_dollars.iter().any(|budget| budget.quota() == quota);
        let accounts = |is_observed: bool, estimates: &Arc<CallerEstimates>| {
            let quota_has_mode = |quota| (is_dry_run || observed_quotas.contains(&quota)) == is_observed;
            let budget_has_mode = |quota| (is_dry_run || observes_budget(quota)) == is_observed;
            Accounts {
                callers: callers.as_ref().and_then(|all| all.subset(quota_has_mode)),
                budgets: budgets.as_ref().and_then(|all| all.0.subset(budget_has_mode)).map(Budgets),
                estimates: Arc::clone(estimates),
            }
        };

        let observed = (is_dry_run || observed.is_some()).then(|| Box::new(accounts(true, &self.observed_estimates)));
        Ok(Limits {
            each: name.into(),
            enforced: accounts(false, &self.estimates),
            observed,
            recent: self.recent.of(name),
            rule: None,
            expires: None,
        })
    }

    /// Returns the deployments, whose prices a new callers file is checked against.
    pub(in crate::server) fn deployments(&self) -> Arc<[Arc<Deployment>]> {
        Arc::clone(&self.deployments.read().ignore_poison())
    }

    pub(in crate::server) fn set_deployments(&self, deployments: &[Arc<Deployment>]) {
        *self.deployments.write().ignore_poison() = deployments.into();
        self.versions.advance();
    }

    /// Returns the caller of a request, or `None` if the callers file does not list its API key.
    pub(in crate::server) fn by_key(&self, headers: &HeaderMap) -> Option<Authenticated> {
        let table = self.known();
        table.find(headers).map(|identity| Authenticated { identity, table, group: None })
    }

    /// Reports a request that escapes a rule because it lacks a label.
    ///
    /// # Errors
    /// If the callers file rejects such requests.
    pub(in crate::server) fn check_labels(
        &self,
        caller: Option<&Authenticated>,
        headers: &HeaderMap,
    ) -> Result<(), Refusal> {
        let Some(Authenticated { identity, table, group }) = caller else { return Ok(()) };
        let Some(label) = table.access.missing_label(identity, headers, group.as_deref()) else { return Ok(()) };

        self.telemetry.count_missing_label(label);
        if !table.access.rejects_missing {
            self.missing_labels.warn(identity, label);
            return Ok(());
        }

        let header = identity.entry.headers.get(label);
        let advice =
            header.map_or("Ask the proxy's operator".into(), |header| format!("Send it in the header {header}"));
        let message = format!("This request has no `{label}`, which the proxy's limits need. {advice}.");
        Err(Refusal::invalid(StatusCode::FORBIDDEN, message, None, Some("missing_label")).recorded(Outcome::Blocked))
    }

    /// Returns the caller of a request, or `None` if it has no JWT or the callers file has no issuers.
    ///
    /// # Errors
    /// If the JWT is not accepted.
    pub(in crate::server) async fn by_jwt(&self, headers: &HeaderMap) -> Result<Option<Authenticated>, Refusal> {
        let table = self.known();
        let Some(jwt) = presented(headers).find(|credential| self.verifier.is_jwt(credential)) else { return Ok(None) };

        let (hash, entry) = self.verifier.verify(jwt).await?;
        Ok(Some(Authenticated { identity: Identity { hash, entry, models: Vec::new() }, table, group: None }))
    }

    /// Returns whether the callers file is unchanged since it accepted this caller, and the key has not expired.
    pub(in crate::server) fn is_current(&self, caller: &Authenticated) -> bool {
        caller.identity.entry.expired_at().is_none()
            && !caller.table.is_outdated()
            && Arc::ptr_eq(&caller.table, &self.known.read().ignore_poison())
    }

    /// Returns the limits that apply to the request's caller.
    pub(in crate::server) fn payers(&self, caller: Option<&Authenticated>, headers: &HeaderMap, model: &str) -> Payers {
        // An identity header that the key may not use is ignored, and only counted.
        let is_untrusted = match caller {
            Some(caller) => caller.table.has_untrusted_identity(Some(&caller.identity), headers),
            None => self.known().has_untrusted_identity(None, headers),
        };
        if is_untrusted {
            self.telemetry.ignored_name();
        }

        let Some(Authenticated { identity, table, group }) = caller else { return Payers::default() };
        table.payers(identity, headers, ModelLabels { model, group: group.as_deref() })
    }

    /// Counts a request that some limit rejected, for each caller that it would have been charged to.
    pub(in crate::server) fn count_rejection(&self, caller: Option<&Authenticated>, headers: &HeaderMap, model: &str) {
        let Some(Authenticated { identity, table, group }) = caller else { return };
        let payers = table.payers(identity, headers, ModelLabels { model, group: group.as_deref() });
        payers.count_rejection(&*self.telemetry);
    }

    /// Returns the number of callers, or `usize::MAX` if there is an issuer, or if the only API key belongs to a gateway
    /// that identifies users.
    pub(in crate::server) fn count(&self) -> usize {
        let CallerTable { keys, issuers, .. } = &*self.known();
        let names_users = keys.len() == 1 && keys.values().any(|key| key.known.headers.contains_key(USER));
        if names_users || !issuers.is_empty() { usize::MAX } else { keys.len() }
    }

    /// Returns whether callers have enforced limits that depend on the requested model.
    pub(in crate::server) fn limits_models(&self) -> bool {
        self.known().limits_models
    }

    /// Returns the table of the rules that apply now.
    fn known(&self) -> Arc<CallerTable> {
        let table = self.table();
        if !table.is_outdated() {
            return table;
        }

        self.expire_rules(Timestamp::now());
        self.table()
    }

    fn table(&self) -> Arc<CallerTable> {
        Arc::clone(&self.known.read().ignore_poison())
    }
}

/// Returns the value of [`CallerTable::enforced_groups`].
fn enforced_groups(read: &callers::Callers, now: Timestamp) -> [Vec<Template<bool>>; 3] {
    let of_groups = read.rules_at(now).filter(|rule| rule.labels.iter().any(|label| read.model_groups.define(label)));

    let mut enforced = [Vec::new(), Vec::new(), Vec::new()];
    for rule in of_groups {
        for (templates, is_enforced) in enforced.iter_mut().zip(rule.enforces().by_setting()) {
            if let Some(is_enforced) = is_enforced {
                Template::of(templates, &rule.labels).add(rule, &is_enforced);
            }
        }
    }

    enforced
}

impl Authenticated {
    /// Applies the rules on access.
    ///
    /// # Errors
    /// If the key has expired, or the caller is blocked.
    pub(in crate::server) fn authorize(mut self, headers: &HeaderMap) -> Result<Self, Refusal> {
        if let Some(time) = self.identity.entry.expired_at() {
            let message = format!("This API key expired at {time}. Ask the proxy's operator for a new one.");
            return Err(invalid_key(message).recorded(Outcome::Expired));
        }

        self.identity.models = self.table.access.models(&self.identity, headers)?;
        Ok(self)
    }

    /// Returns the dollar limits that apply to a request that names no model, and may therefore use any group.
    pub(in crate::server) fn budgets(&self, headers: &HeaderMap) -> Vec<BudgetPayer> {
        let payers = |group| self.table.payers(&self.identity, headers, ModelLabels { model: "", group }).budgets;
        let mut all = payers(None);

        for group in self.table.groups.names() {
            let mut more = payers(Some(group));
            more.retain(|payer| all.iter().all(|known| known.owner != payer.owner));
            all.extend(more);
        }

        all
    }
}

impl CallerTable {
    fn is_outdated(&self) -> bool {
        self.valid_until.is_some_and(|time| time <= Timestamp::now())
    }

    fn find(&self, headers: &HeaderMap) -> Option<Identity> {
        if self.keys.is_empty() {
            return None;
        }

        // The lookup is by hash, so its timing reveals nothing about valid keys.
        presented(headers).find_map(|presented| {
            let hash: KeyHash = digest(&SHA256, presented).as_ref().try_into().ok()?;
            self.keys.get(&hash).map(|key| Identity { hash, entry: Arc::clone(&key.known), models: Vec::new() })
        })
    }

    /// Returns whether a request has an identity header that its API key is not allowed to use.
    fn has_untrusted_identity(&self, identity: Option<&Identity>, headers: &HeaderMap) -> bool {
        let may_use = |header: &HeaderName| {
            identity.is_some_and(|identity| identity.entry.headers.values().any(|own| own == header))
        };
        self.identity_headers.iter().any(|header| headers.contains_key(header) && !may_use(header))
    }

    /// Returns a caller's limits, given its rule or key. If that has no dollar limit, the next rule with one supplies them.
    fn applied<'a>(&'a self, limits: &'a Limits, labels: &[String], values: &[&[u8]]) -> Applied<'a> {
        if limits.has_budgets() {
            return Applied { limits, budgets: limits };
        }

        // Rules for each key never apply to a gateway's.
        let is_gateway = labels == [KEY] && self.keys.get(values[0]).is_some_and(|key| !key.known.headers.is_empty());
        let template = self.budget_templates.iter().find(|template| template.labels == labels && !is_gateway);
        Applied { limits, budgets: template.and_then(|template| template.get(values)).map_or(limits, Arc::as_ref) }
    }

    /// Returns the callers to charge for a request: one for each per-caller limit whose labels the request has.
    fn payers(&self, Identity { hash, entry, .. }: &Identity, headers: &HeaderMap, model: ModelLabels<'_>) -> Payers {
        // A key's own limits replace the `each: key` limit.
        let own = if entry.has_limits() { self.keys.get(hash).and_then(|key| key.own.as_ref()) } else { None };
        let templates = self.templates.iter().filter(|template| own.is_none() || template.labels != [KEY]);

        let mut payers = Payers { slots: self.slot_rules.of(hash, entry, headers, model), ..Payers::default() };
        if let Some(own) = own {
            let (labels, values) = ([KEY.to_owned()], [&hash[..]]);
            self.applied(own, &labels, &values).add_payers(&labels, &values, entry, &mut payers);
        }

        for template in templates {
            let Some(values) = entry.values(hash, &template.labels, headers, model) else { continue };
            if let Some(limits) = template.get(&values) {
                self.applied(limits, &template.labels, &values).add_payers(
                    &template.labels,
                    &values,
                    entry,
                    &mut payers,
                );
            }
        }

        payers
    }
}

impl fmt::Debug for Callers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Callers")
    }
}
