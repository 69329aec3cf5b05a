//! Handling of one rate limit request: matching descriptors to limits, charging them and building the response.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Mutex, RwLock};

use futures_util::future::join_all;
use prost_types::{Duration, Struct};
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use super::charge::{Reservation, would_fit};
use super::groups::{QuotaGroups, backends};
use super::json;
use super::loader::{Loader, Provider};
use super::message::{
    Code, CurrentLimit, Descriptor, Entry, Header, Override, QuotaMode, RateLimitResponse, Request, Status,
};
use super::metrics::{Charged, Metrics};
use crate::config::model::envoy::{Charge, Health, ResponseOptions};
use crate::config::model::rules::merge::Document;
use crate::config::model::rules::{Found, Limit, Period, Rate, Rules};
use crate::log_throttle::LogThrottle;
use crate::poison::IgnorePoison;
use crate::telemetry::{CallerUsage, DryRun, ReloadState, Telemetry};
use crate::{Caller, Callers, CallersError, Limiter, Quota};

/// Time from the start of a call after which it stops waiting for fleet-wide usage figures. Half of Envoy's default
/// timeout.
const USAGE_REFRESH_DEADLINE: std::time::Duration = std::time::Duration::from_millis(10);

/// The rate limit service of one pod.
pub(crate) struct Service {
    limiter: Limiter,
    telemetry: Arc<Telemetry>,
    /// The result of the latest update from a control plane.
    pub(super) xds_state: ReloadState,
    loader: Loader,
    answers: ResponseOptions,
    max_callers: usize,
    pub(crate) metrics: Metrics,
    unsupported_log: Mutex<LogThrottle>,
    /// `None` until the first rule set arrives, which may be empty.
    active: RwLock<Option<Arc<ActiveRules>>>,
}

/// The active rules, and the accounts of each domain.
struct ActiveRules {
    rules: Rules,
    accounts: BTreeMap<String, Accounts>,
}

/// The accounts of a domain, with one set for each of [`Period::ALL`].
type Accounts = [Callers; Period::ALL.len()];

/// An error returned instead of a decision. Envoy then acts according to its `failure_mode_deny` setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ServiceError {
    #[error("no rate limit rules have been loaded yet")]
    NoRules,
    #[error("rate limit domain must not be empty")]
    NoDomain,
    #[error("rate limit descriptor list must not be empty")]
    NoDescriptors,
    #[error("unsupported limit override in a descriptor: its unit {0}")]
    Unit(String),
    #[error(
        "unsupported limit override in a descriptor: unit_multiplier {0} gives a window that is not one second, \
         minute, hour, day, week, month or year. Use one of those"
    )]
    Multiplier(u32),
    #[error("unsupported quota_mode {0}. Use CHECK_AND_CONSUME, CHECK or CONSUME")]
    QuotaMode(i32),
    #[error("is_negative_hits is unsupported with the quota_mode CHECK. Send a refund with CONSUME")]
    RefundInCheck,
}

impl ServiceError {
    /// Returns the request's field whose value is unsupported, if that is the cause.
    const fn unsupported_field(&self) -> Option<&'static str> {
        match self {
            Self::NoRules | Self::NoDomain | Self::NoDescriptors => None,
            Self::Unit(_) => Some("unit"),
            Self::Multiplier(_) => Some("unit_multiplier"),
            Self::QuotaMode(_) => Some("quota_mode"),
            Self::RefundInCheck => Some("is_negative_hits"),
        }
    }
}

/// A descriptor's matched limit, and the values that identify its account.
struct MatchedLimit<'a> {
    limit: Cow<'a, Limit>,
    values: Vec<String>,
}

/// A finite limit that applies to a descriptor, and the account to charge.
struct Counted<'a> {
    limit: Cow<'a, Limit>,
    rate: Rate,
    caller: Caller,
}

/// The decision on a call.
struct Verdict<'a> {
    /// Whether each descriptor is within its limit.
    fit: Vec<bool>,
    groups: QuotaGroups<'a>,
    /// Whether the rules reject the request. The service's shadow mode admits it anyway.
    is_over: bool,
}

impl Service {
    /// Creates the service. It returns an error for every request until rules are loaded.
    ///
    /// # Errors
    /// If the limiter cannot create the per-caller limits.
    pub(crate) fn new(
        limiter: Limiter,
        telemetry: Arc<Telemetry>,
        answers: ResponseOptions,
    ) -> Result<Self, CallersError> {
        // Register all window lengths with the ledger up front. Domains added later use the same lengths.
        accounts(&limiter, "")?;

        let xds_state = telemetry.reload_states().add();
        let loader = Loader::new(telemetry.clone());
        Ok(Self {
            limiter,
            telemetry,
            xds_state,
            loader,
            answers,
            max_callers: crate::DEFAULT_CALLERS,
            metrics: Metrics::default(),
            unsupported_log: Mutex::default(),
            active: RwLock::default(),
        })
    }

    /// Applies the valid rules of these documents, and reports the others.
    ///
    /// # Errors
    /// As [`Service::replace`].
    pub(crate) fn load(&self, provider: Provider, documents: Vec<Document>, merges: bool) -> Result<(), CallersError> {
        let is_valid = self.loader.update(provider, documents, merges, |rules| self.replace(rules));
        self.metrics.count_load(matches!(is_valid, Ok(true)));
        is_valid.map(drop)
    }

    /// Returns the service with these settings for its metrics.
    pub(crate) fn with_metrics(self, settings: crate::config::model::metrics::Metrics) -> Self {
        Self { metrics: Metrics::new(settings), ..self }
    }

    /// Sets how many descriptors each domain tracks in a window. Call this before rules are loaded.
    pub(crate) fn with_max_callers(self, max_callers: usize) -> Self {
        Self { max_callers, ..self }
    }

    /// Replaces the active rules. Usage that was already counted is kept.
    ///
    /// # Errors
    /// Same as [`Service::new`]. The previous rules then stay active.
    pub(crate) fn replace(&self, rules: Rules) -> Result<(), CallersError> {
        let bounded = |accounts: Accounts| accounts.map(|callers| callers.at_most(self.max_callers));
        let accounts = rules.0.keys().map(|domain| Ok((domain.clone(), bounded(accounts(&self.limiter, domain)?))));
        let accounts = accounts.collect::<Result<_, CallersError>>()?;

        *self.active.write().ignore_poison() = Some(Arc::new(ActiveRules { rules, accounts }));
        Ok(())
    }

    /// Returns whether at least one domain has rules.
    pub(crate) fn has_rules(&self) -> bool {
        let known = self.active.read().ignore_poison();
        known.as_ref().is_some_and(|known| !known.rules.0.is_empty())
    }

    /// Returns the domains that have rules.
    pub(crate) fn domains(&self) -> Vec<String> {
        let known = self.active.read().ignore_poison();
        known.iter().flat_map(|known| known.accounts.keys().cloned()).collect()
    }

    /// Returns the account that a descriptor with these entries is charged to, if its rule counts anything.
    pub(crate) fn account(&self, domain: &str, entries: &[(String, String)]) -> Option<Caller> {
        let known = self.active.read().ignore_poison().clone()?;
        let entries = entries.iter().cloned().map(|(key, value)| Entry { key, value }).collect();
        let found = known.limit_of(domain, &Descriptor { entries, ..Descriptor::default() }).ok()??;
        known.counted(domain, found).filter(|counted| counted.rate.hits > 0).map(|counted| counted.caller)
    }

    /// Returns whether the rules meet the health check's requirement.
    pub(crate) fn is_healthy(&self, requirement: Health) -> bool {
        match requirement {
            Health::Always => true,
            Health::AfterFirstSnapshot => self.active.read().ignore_poison().is_some(),
            Health::WithRules => self.has_rules(),
        }
    }

    /// Checks or charges a request, and returns whether Envoy should admit it.
    ///
    /// # Errors
    /// If the request is invalid or no rules are loaded. Nothing is charged then.
    pub(super) async fn should_rate_limit(&self, request: &Request) -> Result<RateLimitResponse, ServiceError> {
        self.decide(request).await.inspect_err(|error| self.report(error))
    }

    /// Counts an error, and logs an unsupported value, because by default Envoy admits such requests silently.
    fn report(&self, error: &ServiceError) {
        self.metrics.count_error();

        let Some(field) = error.unsupported_field() else { return };
        let due = self.unsupported_log.lock().ignore_poison().record(field, Instant::now());
        if let Some(calls) = due {
            tracing::warn!(
                field,
                calls,
                %error,
                "a rate limit call got an error and was not charged. Envoy admits its request unless failure_mode_deny \
                 is set"
            );
        }
    }

    /// Matches, charges and reports a call. Its vectors, except `shown`, have one element for each descriptor.
    async fn decide(&self, request: &Request) -> Result<RateLimitResponse, ServiceError> {
        let began = Instant::now();
        let known = self.active.read().ignore_poison().clone().ok_or(ServiceError::NoRules)?;
        if request.domain.is_empty() {
            return Err(ServiceError::NoDomain);
        }
        if request.descriptors.is_empty() {
            return Err(ServiceError::NoDescriptors);
        }

        let mode = QuotaMode::try_from(request.quota_mode).map_err(|_| ServiceError::QuotaMode(request.quota_mode))?;
        let is_check = mode == QuotaMode::Check;
        if is_check && request.descriptors.iter().any(|descriptor| descriptor.is_negative_hits) {
            return Err(ServiceError::RefundInCheck);
        }

        if !known.accounts.contains_key(&request.domain) {
            self.metrics.count_unknown_domain(&request.domain, request.descriptors.len());
        }

        let mut found = Vec::with_capacity(request.descriptors.len());
        for descriptor in &request.descriptors {
            found.push(known.limit_of(&request.domain, descriptor)?);
        }

        // A matched rule can name other rules that it replaces. Those are ignored for this whole request.
        let replaced = found.iter().flatten().flat_map(|found| found.limit.replaces.iter().cloned());
        let replaced: HashSet<String> = replaced.collect();
        let is_unlimited = found.iter().map(|found| found.as_ref().is_some_and(|found| found.limit.rate.is_none()));
        let is_unlimited: Vec<bool> = is_unlimited.collect();

        let mut counted: Vec<Option<Counted<'_>>> = Vec::with_capacity(found.len());
        for found in found {
            let found = found.filter(|found| found.limit.name.is_empty() || !replaced.contains(&found.limit.name));
            counted.push(found.and_then(|found| known.counted(&request.domain, found)));
        }

        let verdict = if is_check {
            self.check(request, &counted).await
        } else {
            self.charge(&known.rules, request, &counted).await
        };

        // The response reports what the fleet has left, so refresh those figures. Hits that were charged without fitting
        // leave nothing.
        let shows_remaining = |fits: bool| fits || is_check;
        let shown = counted.iter().zip(&verdict.fit).filter(|(_, fits)| shows_remaining(**fits));
        let shown = shown.filter_map(|(counted, _)| counted.as_ref());
        let shown: Vec<&Caller> =
            shown.filter(|counted| counted.rate.hits > 0).map(|counted| &counted.caller).collect();
        Caller::refresh_all(&shown, USAGE_REFRESH_DEADLINE.saturating_sub(began.elapsed())).await;

        let statuses = counted.iter().zip(verdict.fit.iter().copied()).zip(&request.descriptors);
        let statuses = statuses.map(|((counted, fits), descriptor)| match counted {
            Some(counted) => {
                let status = counted.status(fits, shows_remaining(fits));
                // `charge` has already counted the hits that did not fit.
                if fits && !is_check && !descriptor.is_negative_hits {
                    let charged = counted.charged(hits(request, descriptor), true, status.limit_remaining.into());
                    self.metrics.count_hits(&known.rules, &request.domain, descriptor, charged);
                }
                status
            }
            None => Status { code: Code::Ok.into(), ..Status::default() },
        });
        let statuses = statuses.collect();

        Ok(self.build_response(request, &counted, &is_unlimited, statuses, &verdict))
    }

    /// Decides a call without charging it, or counting its hits in any metric.
    async fn check<'a>(&self, request: &'a Request, counted: &[Option<Counted<'_>>]) -> Verdict<'a> {
        let fit = request.descriptors.iter().zip(counted).map(|(descriptor, counted)| async move {
            let Some(Counted { rate, caller, .. }) = counted else { return true };
            would_fit(caller, rate.hits, hits(request, descriptor)).await
        });
        self.verdict(request, counted, join_all(fit).await)
    }

    /// Decides and charges a call.
    async fn charge<'a>(&self, rules: &Rules, request: &'a Request, counted: &[Option<Counted<'_>>]) -> Verdict<'a> {
        let reservations = request.descriptors.iter().zip(counted).map(|(descriptor, counted)| {
            let Counted { rate, caller, .. } = counted.as_ref()?;
            let begin = if descriptor.is_negative_hits { Reservation::refund } else { Reservation::new };
            Some(begin(caller, rate.hits, hits(request, descriptor)))
        });
        let mut reservations: Vec<_> = reservations.collect();

        // Concurrently, so that a call waits one round trip however many descriptors it has.
        join_all(reservations.iter_mut().flatten().map(Reservation::acquire)).await;
        let fit: Vec<bool> =
            reservations.iter().map(|reservation| reservation.as_ref().is_none_or(Reservation::fits)).collect();

        for (index, descriptor) in request.descriptors.iter().enumerate() {
            let Some(counted) = &counted[index] else { continue };
            let fits = fit[index];

            let admitted = if fits { hits(request, descriptor) } else { 0 };
            let is_shadowed = self.answers.shadow_mode || counted.limit.shadow_mode;
            self.record_usage(&request.domain, descriptor, admitted, fits, is_shadowed.then_some(counted));

            if !fits && let Some(reservation) = &reservations[index] {
                let charged = counted.charged(hits(request, descriptor), false, reservation.remaining());
                self.metrics.count_hits(rules, &request.domain, descriptor, charged);
            }
        }

        let verdict = self.verdict(request, counted, fit);
        if self.answers.shadow_mode && verdict.is_over {
            self.metrics.count_shadowed();
        }

        // Dropping a reservation charges it, so only a rejection needs an explicit step.
        if !self.admits(&verdict) {
            let charge = self.charge_of_rejected(request);
            for reservation in reservations.into_iter().flatten() {
                reservation.reject(charge);
            }
        }

        verdict
    }

    /// Returns which descriptors of a rejected call are charged.
    fn charge_of_rejected(&self, request: &Request) -> Charge {
        // Such a call reports usage that has already happened.
        if request.quota_mode() == QuotaMode::Consume {
            return Charge::Always;
        }
        self.answers.charges.get(&request.domain).copied().unwrap_or(self.answers.default_charge)
    }

    /// Decides a call. Every ordinary rule must pass, and at least one group of the rules in quota mode.
    fn verdict<'a>(&self, request: &'a Request, counted: &[Option<Counted<'_>>], fit: Vec<bool>) -> Verdict<'a> {
        let mut groups = QuotaGroups::default();
        let mut is_ordinary_over = false;
        for ((descriptor, counted), fits) in request.descriptors.iter().zip(counted).zip(&fit) {
            let Some(counted) = counted else { continue };
            let is_over = !fits && !counted.limit.shadow_mode;
            if self.is_quota(Some(counted)) {
                groups.add(descriptor, is_over);
            } else {
                is_ordinary_over |= is_over;
            }
        }

        Verdict { is_over: is_ordinary_over || groups.reject(), fit, groups }
    }

    fn admits(&self, verdict: &Verdict<'_>) -> bool {
        !verdict.is_over || self.answers.shadow_mode
    }

    fn is_quota(&self, counted: Option<&Counted<'_>>) -> bool {
        counted.is_some_and(|counted| self.answers.quota_mode || counted.limit.quota_mode)
    }

    /// Records a descriptor's hits and rejections for the list of busiest callers. Only its keys are recorded, because
    /// a value may be a credential.
    fn record_usage(
        &self,
        domain: &str,
        descriptor: &Descriptor,
        hits: u64,
        fits: bool,
        shadowed: Option<&Counted<'_>>,
    ) {
        let keys = descriptor.entries.iter().map(|entry| entry.key.as_str()).collect::<Vec<_>>().join(", ");

        if !fits && let Some(quota) = shadowed.and_then(|counted| counted.caller.quotas().next()) {
            self.telemetry.dry_run().count_caller(domain, &keys, &DryRun::name("hits", quota));
        }

        let usage = CallerUsage { requests: hits, refused: u64::from(!fits), ..CallerUsage::default() };
        self.telemetry.callers().record(domain, &keys, usage);
    }

    /// Builds the response from the statuses of the descriptors.
    fn build_response(
        &self,
        request: &Request,
        counted: &[Option<Counted<'_>>],
        is_unlimited: &[bool],
        statuses: Vec<Status>,
        verdict: &Verdict<'_>,
    ) -> RateLimitResponse {
        // The headers prefer an ordinary rule that rejects the request, then any limit that is exceeded. Among those they
        // describe the one with the least left.
        let ordinary = statuses.iter().zip(counted).filter(|(_, counted)| !self.is_quota(counted.as_ref()));
        let refusing = ordinary.map(|(status, _)| status).filter(|status| is_over(status));
        let shown = refusing.rev().min_by_key(|status| status.limit_remaining).or_else(|| {
            let with_limit = statuses.iter().filter(|status| status.current_limit.is_some());
            with_limit.min_by_key(|status| (!is_over(status), status.limit_remaining))
        });
        let headers = self.answers.headers.as_ref().zip(shown).map(|(names, status)| headers(names, status));

        let metadata = self.answers.metadata.then(|| {
            let is_exhausted = |index: usize| {
                self.is_quota(counted[index].as_ref()) && verdict.groups.is_exhausted(&request.descriptors[index])
            };
            let has_passed =
                |index: &usize| !is_unlimited[*index] && !is_over(&statuses[*index]) && !is_exhausted(*index);
            let passed: Vec<usize> = (0..statuses.len()).filter(has_passed).collect();

            // For Envoy, an empty list means that every backend is exhausted. A missing list means that no quota applies.
            let descriptors = passed.iter().map(|index| &request.descriptors[*index]);
            let backends = (!verdict.groups.is_empty()).then(|| backends(descriptors));
            let rules = passed.iter().filter_map(|index| counted[*index].as_ref());
            metadata(request, rules.map(|counted| &counted.limit.metadata), backends)
        });

        let statuses = statuses.into_iter().zip(is_unlimited).map(|(status, is_unlimited)| {
            if *is_unlimited {
                Status { code: Code::Ok.into(), limit_remaining: u32::MAX, ..Status::default() }
            } else {
                status
            }
        });

        RateLimitResponse {
            overall_code: if self.admits(verdict) { Code::Ok } else { Code::OverLimit }.into(),
            statuses: statuses.collect(),
            response_headers_to_add: headers.unwrap_or_default(),
            dynamic_metadata: metadata,
            quota_mode: request.quota_mode,
        }
    }
}

impl Counted<'_> {
    fn charged(&self, hits: u64, fits: bool, remaining: u64) -> Charged {
        Charged { hits, fits, limit: self.rate.hits, remaining, shadow_mode: self.limit.shadow_mode }
    }

    /// Returns the status of a descriptor that has been checked or charged.
    fn status(&self, fits: bool, shows_remaining: bool) -> Status {
        let Self { limit, rate, caller } = self;
        let standing = caller.standings().into_iter().next();
        let left = match &standing {
            Some(standing) if shows_remaining && rate.hits > 0 => standing.remaining(),
            _ => 0,
        };
        let resets_in = standing.map(|standing| standing.resets_in.as_millis().div_ceil(1_000).max(1) as i64);

        Status {
            code: if fits || limit.shadow_mode { Code::Ok } else { Code::OverLimit }.into(),
            current_limit: Some(CurrentLimit {
                requests_per_unit: rate.hits,
                unit: rate.per as i32,
                name: limit.name.clone(),
            }),
            limit_remaining: u32::try_from(left).unwrap_or(u32::MAX),
            duration_until_reset: resets_in.map(|seconds| Duration { seconds, nanos: 0 }),
        }
    }
}

impl ActiveRules {
    /// Returns the limit of a descriptor, if it has one.
    fn limit_of<'a>(&'a self, domain: &str, descriptor: &Descriptor) -> Result<Option<MatchedLimit<'a>>, ServiceError> {
        if !self.accounts.contains_key(domain) {
            return Ok(None);
        }

        // Keys and values alternate. The prefixes `=` and `~` keep a literal value apart from a shared wildcard.
        let mut values: Vec<String> =
            descriptor.entries.iter().flat_map(|entry| [entry.key.clone(), format!("={}", entry.value)]).collect();

        let entries: Vec<(&str, &str)> =
            descriptor.entries.iter().map(|entry| (entry.key.as_str(), entry.value.as_str())).collect();
        let found = self.rules.find(domain, &entries);

        // A limit that the descriptor carries itself replaces all of its rule but `quota_mode`.
        if let Some(own) = &descriptor.limit {
            let rate = Some(Rate { hits: own.requests_per_unit, per: period_of(own)? });
            let quota_mode = found.is_some_and(|found| found.limit.quota_mode);
            return Ok(Some(MatchedLimit {
                limit: Cow::Owned(Limit { rate, quota_mode, ..Limit::default() }),
                values,
            }));
        }

        let Some(Found { limit, shared }) = found else { return Ok(None) };
        // All values that match such a wildcard share one account.
        for (index, wildcard) in shared {
            values[2 * index + 1] = format!("~{wildcard}");
        }

        Ok(Some(MatchedLimit { limit: Cow::Borrowed(limit), values }))
    }

    /// Looks up the account for a matched limit. Returns `None` if the limit is unlimited.
    fn counted<'a>(&self, domain: &str, MatchedLimit { limit, values }: MatchedLimit<'a>) -> Option<Counted<'a>> {
        let rate = limit.rate?;
        // The protocol numbers periods from 1, in the order of `Period::ALL`.
        let accounts = &self.accounts.get(domain)?[rate.per as usize - 1];
        // A limit of 0 gets an account too, but `Reservation` rejects its hits without reserving.
        let caller = accounts.of_amount(rate.hits.max(1).into()).caller(values);
        Some(Counted { limit, rate, caller })
    }
}

/// Returns the accounts of a domain.
fn accounts(limiter: &Limiter, domain: &str) -> Result<Accounts, CallersError> {
    let name = format!("rate limit service, {domain}");
    // The amount of 1 is a placeholder. Each rule sets its own with `of_amount`.
    let [second, minute, hour, day, month, year, week] =
        Period::ALL.map(|period| limiter.callers(&name, [Quota::requests(1).per(period.length())]));
    Ok([second?, minute?, hour?, day?, month?, year?, week?].map(Callers::with_fleet_figures))
}

/// Returns the window of a descriptor's own limit. Pods share only the windows that they all register at their start.
fn period_of(limit: &Override) -> Result<Period, ServiceError> {
    let unit = Period::numbered(limit.unit).map_err(ServiceError::Unit)?;
    let multiplier = limit.unit_multiplier.unwrap_or(1);

    let length = unit.length().saturating_mul(multiplier);
    Period::ALL.into_iter().find(|period| period.length() == length).ok_or(ServiceError::Multiplier(multiplier))
}

fn is_over(status: &Status) -> bool {
    status.code == i32::from(Code::OverLimit)
}

/// Returns a descriptor's hits: its own, or else those of the request.
fn hits(request: &Request, descriptor: &Descriptor) -> u64 {
    // The request's field is 0 when it is not set, which means one hit. A descriptor's own 0 is a real zero.
    descriptor.hits_addend.unwrap_or_else(|| request.hits_addend.max(1).into())
}

/// Returns the headers that describe a limit.
fn headers(names: &[String; 3], status: &Status) -> Vec<Header> {
    let limit = status.current_limit.as_ref().map_or(0, |limit| limit.requests_per_unit);
    let resets_in = status.duration_until_reset.as_ref().map_or(0, |duration| duration.seconds);
    let values = [limit.to_string(), status.limit_remaining.to_string(), resets_in.to_string()];
    names.iter().cloned().zip(values).map(|(key, value)| Header { key, value }).collect()
}

/// Builds the response's dynamic metadata: the request, the merged metadata of the rules that admitted it, and the
/// backends that have quota left.
fn metadata<'a>(
    request: &Request,
    passed: impl Iterator<Item = &'a Map<String, Value>>,
    backends: Option<Value>,
) -> Struct {
    let descriptors = request.descriptors.iter().map(|descriptor| {
        let entries = descriptor.entries.iter().map(|entry| format!("{}={}", entry.key, entry.value));
        let mut shown = Map::from_iter([("entries".to_owned(), entries.collect())]);
        if let Some(hits) = descriptor.hits_addend {
            shown.insert("hitsAddend".to_owned(), json!(hits));
        }
        Value::Object(shown)
    });

    let mut all = Map::from_iter([
        ("domain".to_owned(), json!(request.domain)),
        ("descriptors".to_owned(), descriptors.collect()),
    ]);
    if request.hits_addend > 0 {
        all.insert("hitsAddend".into(), json!(request.hits_addend));
    }

    let mut merged = Map::new();
    for metadata in passed {
        merge(&mut merged, metadata);
    }
    if !merged.is_empty() {
        all.insert("metadata".into(), Value::Object(merged));
    }
    if let Some(backends) = backends {
        all.insert("passedBackends".into(), backends);
    }

    json::to_struct(all)
}

/// Recursively merges `more` into `all`. Existing values take precedence.
fn merge(all: &mut Map<String, Value>, more: &Map<String, Value>) {
    for (name, value) in more {
        match (all.get_mut(name), value) {
            (Some(Value::Object(known)), Value::Object(value)) => merge(known, value),
            (Some(_), _) => {}
            (None, _) => drop(all.insert(name.clone(), value.clone())),
        }
    }
}
