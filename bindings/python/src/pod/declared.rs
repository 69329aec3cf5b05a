//! What LiteLLM declares of a deployment, as the limiter has it.
//!
//! Knows which quotas, policy and metering follow from its limits and terms. Must not know reservations. The invariant it keeps: what
//! cannot be kept is refused with the deployment and the field.

use std::time::Duration;

use quotum::layer::parts::{Counting, Profile, paired_bucket};
use quotum::layer::{Metering, Tokenizer};
use quotum::ledger::{WindowKind, WindowLength, Zone};
use quotum::pod::choose::{BURST_WAIT, WAIT};
use quotum::{Policy, Portion, Unit};

use super::message::{Declared, Mode};
use crate::limiter::LIMITS;
use crate::quota::kind_of;

/// How close to a border between two windows a reservation must fit into both, unless the windows are too
/// short for it: after its last hook LiteLLM connects and writes, in tens of milliseconds and
/// more under load.
const EDGE: Duration = Duration::from_millis(250);

impl Declared {
    pub(super) fn add_to(&self, builder: quotum::Builder) -> Result<quotum::Builder, String> {
        // Here, because nothing may fail once the limiter has changed.
        self.burst_wait()?;
        self.counting(self.profile()?)?;
        let builder = builder.deployment_with(&self.id, self.quotas()?, self.policy()?);
        Ok(match self.classes.is_empty() {
            true => builder,
            false => builder.classes(&self.id, self.classes.iter().map(|(class, weight)| (class, *weight))),
        })
    }

    /// Returns how its provider counts.
    ///
    /// # Errors
    /// If there is no such provider.
    pub(super) fn profile(&self) -> Result<&'static Profile, String> {
        let Some(name) = &self.terms.provider else { return Ok(Profile::none()) };
        Profile::named(name).ok_or_else(|| {
            let known = Profile::all().each_ref().map(|profile| profile.name).join(", ");
            self.wrong("provider", &format!("`{name}` is not one of: {known}"))
        })
    }

    /// Returns the quotas of its limits.
    ///
    /// # Errors
    /// Says which limit cannot be kept.
    pub(super) fn quotas(&self) -> Result<Vec<quotum::Quota>, String> {
        let profile = self.profile()?;
        let names_kind = self.terms.names_kind();
        let kind = self.terms.kind.as_deref().unwrap_or("fixed");
        let kind = kind_of(kind, self.terms.parts, self.terms.burst).map_err(|why| self.wrong("kind", &why))?;
        let amounts = [self.tpm, self.rpm, self.itpm, self.otpm];
        let written = LIMITS.into_iter().zip(amounts).filter_map(|(limit, amount)| Some((limit, amount?)));
        let quotas = written.map(|((name, unit), amount)| {
            let quota = quotum::Quota::new(unit, amount, Duration::from_secs(60));
            let quota = quota.and_then(|quota| quota.of_kind(kind));
            let quota = quota.map_err(|error| self.wrong(name, &error.to_string()))?;
            Ok(if names_kind { quota } else { profile.usual(quota) })
        });
        let mut quotas = quotas.chain(self.daily()).collect::<Result<Vec<_>, String>>()?;
        if self.shares_paired_buckets || self.terms.pairs_buckets() {
            let buckets: Vec<_> = quotas.iter().copied().filter_map(paired_bucket).collect();
            quotas.extend(buckets.into_iter().filter(|bucket| self.longest_edge <= bucket.lead().as_secs_f64()));
        }
        Ok(quotas)
    }

    /// Returns the quotas per day. All of a day's may be used at its start, as in LiteLLM.
    fn daily(&self) -> impl Iterator<Item = Result<quotum::Quota, String>> + '_ {
        let amounts = [("tpd", Unit::Tokens, self.tpd), ("rpd", Unit::Requests, self.rpd)];
        amounts.into_iter().filter_map(|(name, unit, amount)| Some((name, unit, amount?))).map(
            |(name, unit, amount)| {
                // Where a day begins at 08:00 UTC, clocks are eight hours behind.
                let zone = Zone::offset(-self.day_begins)
                    .map_err(|error| self.wrong("daily_reset_time", &error.to_string()))?;
                let quota = quotum::Quota::new(unit, amount, WindowLength::DAY.duration());
                let daily = quota.and_then(|quota| quota.at_once().of_kind(WindowKind::Day { zone }));
                daily.map_err(|error| self.wrong(name, &error.to_string()))
            },
        )
    }

    pub(super) fn policy(&self) -> Result<Policy, String> {
        let mode = self.terms.mode.unwrap_or(Mode::Strict).parse().map_err(|why| self.wrong("mode", &why))?;
        Ok(Policy {
            mode,
            wait: self.duration("wait", self.terms.wait)?.unwrap_or(WAIT),
            edge: match self.duration("edge", self.terms.edge)? {
                Some(edge) => edge,
                None => self.quotas()?.iter().fold(EDGE, |edge, quota| edge.min(quota.lead())),
            },
            limit_id: self.terms.limit_id.clone(),
        })
    }

    /// Returns the longest that a request waits here.
    pub(super) fn burst_wait(&self) -> Result<Duration, String> {
        let wait = self.duration("wait", self.terms.wait)?;
        let burst_wait = self.duration("burst_wait", self.terms.burst_wait)?.or(wait).unwrap_or(BURST_WAIT);
        Ok(burst_wait.max(wait.unwrap_or(WAIT)))
    }

    fn duration(&self, term: &str, seconds: Option<f64>) -> Result<Option<Duration>, String> {
        let wrong = |seconds| self.wrong(term, &format!("{seconds} is not a number of seconds"));
        seconds.map(|seconds| Duration::try_from_secs_f64(seconds).map_err(|_| wrong(seconds))).transpose()
    }

    /// Returns what this deployment's prompts are counted with.
    pub(crate) fn tokenizer(&self) -> Tokenizer {
        self.terms.tokenizer.unwrap_or_else(|| Tokenizer::of_model(&self.model))
    }

    /// Returns how requests count against `tpm`.
    ///
    /// # Errors
    /// If a weight is out of range.
    pub(super) fn counting(&self, profile: &Profile) -> Result<Counting, String> {
        let weights = self.terms.weights.unwrap_or_default();
        if let Some(weight) = weights.cached_input.filter(|weight| !(0.0..=1.0).contains(weight)) {
            return Err(self.wrong("weights.cached_input", &format!("{weight} is not between 0 and 1")));
        }
        if let Some(weight) = weights.output.filter(|weight| !(1..=1_000_000).contains(weight)) {
            return Err(self.wrong("weights.output", &format!("{weight} is not between 1 and 1000000")));
        }
        let output = weights.output.or_else(|| profile.output_weight(self.model_ids.iter().map(String::as_str)));
        Ok(Counting { output: output.unwrap_or(profile.counting.output), ..profile.counting })
    }

    pub(super) fn metering(&self, profile: &Profile) -> Metering {
        let usual = Metering::default();
        let cached_input = self.terms.weights.and_then(|weights| weights.cached_input);
        Metering {
            reserve: self.terms.reserve.unwrap_or(usual.reserve),
            // A weight of 1 is no portion, and so no discount.
            cached_input: cached_input.map_or(profile.cached_input, |weight| Portion::new(weight).ok()),
            unreported: self.terms.unreported.unwrap_or(usual.unreported),
            tokenizer: self.tokenizer(),
            default_max_tokens: self.terms.default_max_tokens.unwrap_or(usual.default_max_tokens),
        }
    }

    fn wrong(&self, field: &str, why: &str) -> String {
        format!("deployment {:?}: {field}: {why}", self.id)
    }
}
