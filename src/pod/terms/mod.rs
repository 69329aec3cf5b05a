//! Parser for `model_info.quotum`, the quotum settings ("terms") of a LiteLLM deployment.
//!
//! The input is JSON, because the proxy gets it from YAML and the LiteLLM callback from Python. quotum's own config
//! file reuses the parsers for `kind`, `mode` and `max_parallel_requests`.

mod class;
mod kind;
mod mode;
mod parallel;
mod priority;
mod value;

use std::time::Duration;

use serde_json::{Map, Value};

pub use self::class::{ClassTerms, class};
pub use self::kind::{WrittenKind, budget_kind, kind};
pub use self::mode::mode;
pub use self::parallel::{PARALLEL_ADVICE, ParallelLimit, ParallelSetting, max_parallel_requests};
pub use self::priority::class_weights;
pub use self::value::Problem;
use self::value::{choice, duration, number, quoted, text, whole};
use super::settings::{RESERVE, TOKENIZER, UNREPORTED};
use crate::layer::admission::choose::{BURST_WAIT, WAIT};
use crate::layer::parts::{Counting, Profile, WrittenCounting, paired_bucket};
use crate::layer::{Metering, Reserve, Tokenizer, Unreported};
use crate::ledger::WindowKind;
use crate::{Mode, Policy, Portion, Preset, Quota, Unit};

const NAMES: &str = "kind, parts, burst, mode, weights, provider, reserve, default_max_tokens, tokenizer, edge, wait, \
                     burst_wait, limit_id, unreported, max_parallel_requests";

/// The largest weight of an output token.
const MAX_OUTPUT_WEIGHT: u64 = 1_000_000;

/// The `model_info.quotum` settings of one deployment. `None` means the default.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Terms {
    provider: Option<&'static Profile>,
    kind: Option<WrittenKind>,
    mode: Option<Mode>,
    wait: Option<Duration>,
    burst_wait: Option<Duration>,
    edge: Option<Duration>,
    reserve: Option<Reserve>,
    default_max_tokens: Option<u64>,
    tokenizer: Option<Tokenizer>,
    unreported: Option<Unreported>,
    limit_id: Option<String>,
    max_parallel_requests: Option<u32>,
    output_weight: Option<u64>,
    cached_input_weight: Option<f64>,
}

impl Terms {
    /// Parses the settings. `null` counts as absent everywhere.
    ///
    /// # Errors
    /// Lists every invalid or unknown setting.
    pub fn read(written: &Value) -> Result<Self, Vec<Problem>> {
        let mut terms = Self::default();
        let map = match written {
            Value::Null => return Ok(terms),
            Value::Object(map) => map,
            other => {
                let advice = "Write one like { kind: sliding }";
                return Err(vec![Problem::new(format!(
                    "must be a map of settings, but is {}. {advice}",
                    quoted(other)
                ))]);
            }
        };

        let mut problems: Vec<Problem> = Vec::new();
        for (name, value) in map {
            if let Err(problem) = terms.set(name, value) {
                problems.push(problem.under(name));
            }
        }
        match map.get("mode").filter(|value| !value.is_null()).map(|value| mode(value, true)).transpose() {
            Ok(mode) => terms.mode = mode,
            Err(found) => problems.extend(found.into_iter().map(|problem| problem.under("mode"))),
        }
        if let Err(message) = terms.set_kind(map) {
            problems.push(Problem::new(message).under("kind"));
        }

        if problems.is_empty() { Ok(terms) } else { Err(problems) }
    }

    fn set(&mut self, name: &str, value: &Value) -> Result<(), Problem> {
        if name == "beta" {
            return Err(Problem::new(
                "belongs into its mode. Write mode: { elastic: { beta: 0.05 } } instead of setting it at this level",
            ));
        }
        if !NAMES.split(", ").any(|known| known == name) {
            return Err(Problem::new(format!("is an unknown setting. Use one of: {NAMES}")));
        }
        if value.is_null() {
            return Ok(());
        }

        match name {
            "provider" => {
                self.provider = Some(choice(value, &Profile::all().each_ref().map(|profile| (profile.name, profile)))?);
            }
            "wait" => self.wait = Some(duration(value)?),
            "burst_wait" => self.burst_wait = Some(duration(value)?),
            "edge" => self.edge = Some(duration(value)?),
            "reserve" => self.reserve = Some(choice(value, &RESERVE)?),
            "default_max_tokens" => {
                let tokens = value::text(value).ok().and_then(|text| super::quantity::amount(&text));
                // A fraction below 1 is rejected, because the cast would turn it into 0.
                let tokens = tokens.filter(|tokens| *tokens == 0.0 || *tokens >= 1.0);
                let problem = || Problem::new(format!("{} is not a number of tokens", quoted(value)));
                self.default_max_tokens = Some(tokens.ok_or_else(problem)? as u64);
            }
            "tokenizer" => self.tokenizer = choice(value, &TOKENIZER)?,
            "unreported" => self.unreported = Some(choice(value, &UNREPORTED)?),
            "limit_id" => self.limit_id = Some(text(value)?),
            "max_parallel_requests" => self.max_parallel_requests = Some(max_parallel_requests(value)?),
            "weights" => {
                let Some(weights) = value.as_object() else {
                    return Err(Problem::new("is not a mapping. Write it like { output: 10 }"));
                };
                for (name, weight) in weights {
                    self.set_weight(name, weight).map_err(|message| Problem::new(message).under(name))?;
                }
            }
            // `read` handles `mode`, `kind`, `parts` and `burst`.
            _ => {}
        }
        Ok(())
    }

    fn set_weight(&mut self, name: &str, value: &Value) -> Result<(), String> {
        match name {
            "output" | "cached_input" if value.is_null() => {}
            "output" => {
                let weight = whole(value).ok_or("is not a whole number")?;
                if !(1..=MAX_OUTPUT_WEIGHT).contains(&weight) {
                    return Err(format!("{weight} is out of range. Write a number from 1 to {MAX_OUTPUT_WEIGHT}"));
                }
                self.output_weight = Some(weight);
            }
            "cached_input" => {
                let weight = number(value).ok_or("is not a number")?;
                if !(0.0..=1.0).contains(&weight) {
                    return Err(format!("{weight} is not a weight. Write a number from 0 to 1"));
                }
                self.cached_input_weight = Some(weight);
            }
            _ => return Err("is an unknown field. Use output or cached_input".into()),
        }
        Ok(())
    }

    /// Reads `kind` together with `parts` and `burst`, which may be written beside it instead of inside it.
    fn set_kind(&mut self, map: &Map<String, Value>) -> Result<(), String> {
        let get = |name| map.get(name).filter(|value| !value.is_null());
        let beside: Vec<_> = ["parts", "burst"].into_iter().filter_map(|name| Some((name, get(name)?))).collect();
        if get("kind").is_none() && beside.is_empty() {
            return Ok(());
        }

        let kind = kind(get("kind"), beside, |_| Err("these limits are per minute. Use tpd or rpd".into()))?;
        if let Some(kind) = kind.complete()
            && kind.is_for_callers_only()
        {
            return Err(format!("these limits are per minute, not per {}. Use fixed, sliding or bucket", kind.name()));
        }
        self.kind = Some(kind);
        Ok(())
    }

    /// Gives the settings that are not written the values of a preset.
    #[must_use]
    pub fn with_preset(self, preset: Preset) -> Self {
        Self { reserve: self.reserve.or(Some(Reserve::default_for(preset))), ..self }
    }

    /// Returns `reserve`, if it is set.
    pub const fn reserve(&self) -> Option<Reserve> {
        self.reserve
    }

    /// Returns the profile that describes how the provider counts usage.
    pub fn profile(&self) -> &'static Profile {
        self.provider.unwrap_or(Profile::none())
    }

    /// Returns the settings about counting that are written.
    #[doc(hidden)]
    pub const fn written_counting(&self) -> WrittenCounting {
        WrittenCounting {
            has_provider: self.provider.is_some(),
            output_weight: self.output_weight,
            has_cached_weight: self.cached_input_weight.is_some(),
        }
    }

    /// Returns the name of the limit that this deployment shares with others.
    pub fn limit_id(&self) -> Option<&str> {
        self.limit_id.as_deref()
    }

    /// Returns the fleet-wide limit on requests in flight. [`ParallelLimit::choose`] combines it with LiteLLM's.
    pub const fn max_parallel_requests(&self) -> Option<u32> {
        self.max_parallel_requests
    }

    /// Returns the boundary guard (`edge`), if it was set explicitly.
    pub const fn edge(&self) -> Option<Duration> {
        self.edge
    }

    /// Returns the quota of one per-minute limit.
    ///
    /// # Errors
    /// If the amount is out of range, or does not fit the kind of window.
    pub fn quota(&self, unit: Unit, amount: u64) -> Result<Quota, String> {
        let quota = Quota::new(unit, amount, Duration::from_secs(60));
        let quota = match self.kind {
            Some(kind) => quota.and_then(|quota| kind.apply(quota)),
            None => quota.map(|quota| self.profile().with_default_kind(quota)),
        };
        quota.map_err(|error| error.to_string())
    }

    /// Returns whether the provider's fixed minutes are also enforced as token buckets.
    pub fn pairs_buckets(&self) -> bool {
        self.kind.is_none() && !matches!(self.mode, Some(Mode::Sum { .. })) && self.profile().pairs_buckets()
    }

    /// Returns the token buckets to enforce in addition to these quotas, except those that do not allow this
    /// `edge`.
    pub fn paired_buckets(quotas: &[Quota], edge: Duration) -> Vec<Quota> {
        quotas.iter().copied().filter_map(paired_bucket).filter(|bucket| edge <= bucket.max_edge()).collect()
    }

    /// Returns the policy for these quotas. `default_edge` is clamped to the maximum that the shortest window allows.
    ///
    /// # Errors
    /// If `edge` or `mode` is incompatible with the quotas.
    pub fn policy(&self, quotas: &[Quota], default_edge: Duration) -> Result<Policy, Problem> {
        let mode = self.mode.unwrap_or(Mode::Strict);
        if matches!(mode, Mode::Sum { .. })
            && quotas.iter().any(|quota| matches!(quota.kind(), WindowKind::Bucket { .. }))
        {
            let message = "`sum` cannot be combined with `bucket` windows. Use strict or elastic, or another kind";
            return Err(Problem::new(message).under("mode"));
        }

        let longest = quotas.iter().map(|quota| quota.max_edge()).min().unwrap_or(Duration::MAX);
        if self.edge.is_some_and(|edge| edge > longest) {
            let message = format!("must be at most {longest:?}, a quarter of the shortest window");
            return Err(Problem::new(message).under("edge"));
        }

        let edge = self.edge.unwrap_or(default_edge.min(longest));
        Ok(Policy { mode, wait: self.wait.unwrap_or(WAIT), edge, limit_id: self.limit_id.clone() })
    }

    /// Returns the maximum time that a request waits for quota at this deployment.
    pub fn burst_wait(&self) -> Duration {
        self.burst_wait.or(self.wait).unwrap_or(BURST_WAIT).max(self.wait.unwrap_or(WAIT))
    }

    /// Returns the settings for estimating token usage. `tokenizer` is the model's, used unless the settings override
    /// it.
    pub fn metering(&self, tokenizer: Tokenizer) -> Metering {
        let defaults = Metering::default();
        Metering {
            reserve: self.reserve.unwrap_or(defaults.reserve),
            // `Portion::new` rejects a weight of 1. That gives `None`, which means no discount.
            cached_input: self
                .cached_input_weight
                .map_or(self.profile().cached_input, |weight| Portion::new(weight).ok()),
            unreported: self.unreported.unwrap_or(defaults.unreported),
            tokenizer: self.tokenizer.unwrap_or(tokenizer),
            default_max_tokens: self.default_max_tokens.unwrap_or(defaults.default_max_tokens),
        }
    }

    /// Returns whether `itpm` leaves out cached tokens by LiteLLM's rule, which `provider` and `weights` replace.
    #[doc(hidden)]
    pub const fn refunds_cached_input(&self) -> bool {
        self.provider.is_none() && self.output_weight.is_none() && self.cached_input_weight.is_none()
    }

    /// Returns how requests count against `tpm`, and whether the output weight is a guess because none of the
    /// `models` is known.
    pub fn counting<'a>(&self, models: impl IntoIterator<Item = &'a str>) -> (Counting, bool) {
        let profile = self.profile();
        let output = self.output_weight.or_else(|| profile.output_weight(models));
        let counting = Counting { output: output.unwrap_or(profile.counting.output), ..profile.counting };
        (counting, output.is_none() && profile.weighs_by_model())
    }
}
