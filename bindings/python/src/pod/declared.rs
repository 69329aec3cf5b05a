//! Conversion of a LiteLLM deployment to limiter settings. `quotum::pod::terms` parses its `model_info.quotum`.
//!
//! Every error names the deployment and the field.

use std::collections::BTreeMap;
use std::time::Duration;

use quotum::layer::Tokenizer;
use quotum::layer::admission::deployment::{Deployment, Settings};
use quotum::layer::parts::{Inferred, Profile, name_for_rules};
use quotum::ledger::{WindowKind, WindowLength, Zone};
use quotum::pod::terms::{Terms, class_weights};
use quotum::{Builder, Handle, Quota, Unit};
use serde_json::Value;

use super::message::Declared;
use crate::limits::LIMITS;

/// The default `edge`: a request reserved this close to a window's end is also charged to the next window. It is longer
/// than the proxy's, because after its last hook LiteLLM still connects and writes, which takes tens of milliseconds
/// and more under load.
const EDGE: Duration = Duration::from_millis(250);

/// Parses a JSON list of deployments.
///
/// # Errors
/// If an entry is malformed. The message names the deployment.
pub(super) fn parse(deployments: &str) -> Result<Vec<Declared>, String> {
    let written: Vec<Value> = serde_json::from_str(deployments).map_err(|error| error.to_string())?;
    let read = |written: Value| {
        let id = written["id"].as_str().unwrap_or_default().to_owned();
        serde_json::from_value(written).map_err(|error| format!("deployment {id:?}: {error}"))
    };
    let mut all = written.into_iter().map(read).collect::<Result<Vec<Declared>, _>>()?;

    // Deployments that share a limit must agree on its buckets. Combine their settings, then copy them to each.
    let mut limits: BTreeMap<String, SharedLimit> = BTreeMap::new();
    let mut names = Vec::new();
    for one in &mut all {
        // Ignore invalid `model_info.quotum` settings here. They are reported when the deployment is added to a
        // limiter.
        let terms = one.read_terms().unwrap_or_default();
        one.tokenizer = terms.metering(Tokenizer::of_model(&one.model)).tokenizer;
        one.burst_wait = terms.burst_wait();

        let name = terms.limit_id().unwrap_or(&one.id).to_owned();
        let limit = limits.entry(name.clone()).or_default();
        limit.pairs_buckets = limit.pairs_buckets || terms.pairs_buckets();
        limit.longest_edge = terms.edge().unwrap_or_default().max(limit.longest_edge);
        names.push(name);
    }

    for (one, name) in all.iter_mut().zip(names) {
        let limit = limits.get(&name).copied().unwrap_or_default();
        one.shares_paired_buckets = limit.pairs_buckets;
        one.longest_edge = limit.longest_edge;
    }
    Ok(all)
}

/// The settings that all deployments with the same limit must have in common.
#[derive(Clone, Copy, Default)]
struct SharedLimit {
    pairs_buckets: bool,
    longest_edge: Duration,
}

/// A per-minute limit, and the name of its setting.
struct PerMinute {
    name: &'static str,
    unit: Unit,
    amount: u64,
}

impl Declared {
    /// Adds the deployment to a limiter's builder. All its settings are validated here, because a later failure would
    /// leave a reconfiguration half applied.
    pub(super) fn add_to(&self, builder: Builder) -> Result<Builder, String> {
        let terms = self.read_terms()?;
        let classes = self.classes()?;
        let quotas = self.quotas(&terms)?;
        let policy = terms.policy(&quotas, EDGE).map_err(|problem| self.error_message(problem))?;

        let mut builder = builder.deployment_with(&self.id, quotas, policy);
        if let Some(limit) = self.max_parallel_requests {
            builder = builder.max_parallel_requests(&self.id, limit);
        }
        if !classes.is_empty() {
            builder = builder.classes(&self.id, classes.iter().map(|(class, weight)| (class, *weight)));
        }
        Ok(builder)
    }

    /// Builds the deployment's runtime state from its limiter `handle`. After a reconfiguration, it keeps the usage
    /// estimates that `previous` has learned.
    pub(super) fn deployment(&self, handle: Handle, previous: Option<&Deployment>) -> Result<Deployment, String> {
        let terms = self.read_terms()?.with_preset(handle.preset());
        let model = self.model_ids.first().unwrap_or(&self.model);
        let settings = Settings {
            metering: terms.metering(Tokenizer::of_model(&self.model)),
            counting: terms.counting(self.model_ids.iter().map(String::as_str)).0,
            model: &name_for_rules(model, self.is_at_openai(&terms)),
            burst_wait: terms.burst_wait(),
            profile: terms.profile(),
            inferred: self.inferred(&terms)?,
        };
        Ok(Deployment::with_cache_refunds(handle, settings, previous, terms.refunds_cached_input()))
    }

    /// Returns whether its upstream is OpenAI or Azure. The prefix `openai/` does not show that, because LiteLLM uses it
    /// for every compatible server.
    fn is_at_openai(&self, terms: &Terms) -> bool {
        terms.profile().serves_openai()
            || Profile::at_host(&self.host).is_some_and(Profile::serves_openai)
            || self.model_ids.iter().any(|model| model.starts_with("azure/"))
    }

    /// Returns how its tokens are counted, if that is inferred from its host.
    pub(super) fn inferred(&self, terms: &Terms) -> Result<Option<Inferred>, String> {
        let models = self.model_ids.iter().map(String::as_str);
        Ok(Inferred::at(&self.host, terms.written_counting(), models, self.quotas(terms)?))
    }

    pub(super) fn read_terms(&self) -> Result<Terms, String> {
        Terms::read(&self.terms).map_err(|problems| {
            self.error_message(problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))
        })
    }

    fn per_minute(&self) -> impl Iterator<Item = PerMinute> {
        let amounts = [self.tpm, self.rpm, self.itpm, self.otpm];
        LIMITS
            .into_iter()
            .zip(amounts)
            .filter_map(|((name, unit), amount)| Some(PerMinute { name, unit, amount: amount? }))
    }

    fn classes(&self) -> Result<Vec<(String, u32)>, String> {
        let limits: Vec<_> = self.per_minute().map(|limit| (limit.unit, limit.amount)).collect();
        class_weights(&self.priorities, &limits).map_err(|problem| self.error_message(problem))
    }

    pub(super) fn quotas(&self, terms: &Terms) -> Result<Vec<Quota>, String> {
        let quota = |PerMinute { name, unit, amount }| {
            terms.quota(unit, amount).map_err(|why| self.error_message(format!("{name}: {why}")))
        };
        let mut quotas = self.per_minute().map(quota).chain(self.daily()).collect::<Result<Vec<_>, String>>()?;

        if self.shares_paired_buckets || terms.pairs_buckets() {
            quotas.extend(Terms::paired_buckets(&quotas, self.longest_edge));
        }
        Ok(quotas)
    }

    /// Returns the daily quotas. As in LiteLLM, the whole amount is available from the start of the day.
    fn daily(&self) -> impl Iterator<Item = Result<Quota, String>> + '_ {
        let amounts = [("tpd", Unit::Tokens, self.tpd), ("rpd", Unit::Requests, self.rpd)];
        amounts.into_iter().filter_map(|(name, unit, amount)| Some((name, unit, amount?))).map(
            |(name, unit, amount)| {
                // A day that begins at 08:00 UTC corresponds to the offset UTC-8.
                let zone = Zone::offset(-self.day_begins)
                    .map_err(|error| self.error_message(format!("daily_reset_time: {error}")))?;
                let quota = Quota::new(unit, amount, WindowLength::DAY.duration());
                let daily = quota.and_then(|quota| quota.at_once().of_kind(WindowKind::Day { zone }));
                daily.map_err(|error| self.error_message(format!("{name}: {error}")))
            },
        )
    }

    fn error_message(&self, why: impl std::fmt::Display) -> String {
        format!("deployment {:?}: {why}", self.id)
    }
}
