//! Parser for `max_parallel_requests`, and the choice among the places where a LiteLLM deployment can set it.

use serde_json::Value;

use super::value::{Problem, number};
use crate::MAX_PARALLEL_REQUESTS;

/// How to make LiteLLM's own values fleet-wide. It follows a sentence that names the settings that are not.
pub const PARALLEL_ADVICE: &str = "To enforce one limit across all pods, set QUOTUM_PARALLEL=fleet, or set \
    model_info.quotum.max_parallel_requests on a deployment. LiteLLM's values are per process and have often been \
    divided by the number of pods, so write the total for the whole fleet.";

/// One of LiteLLM's own settings for a deployment's requests in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum ParallelSetting {
    /// The deployment's `max_parallel_requests`.
    Params,
    /// The router's `default_max_parallel_requests`.
    RouterDefault,
}

impl ParallelSetting {
    /// Returns the setting's name with its section.
    pub const fn field(self) -> &'static str {
        match self {
            Self::Params => "litellm_params.max_parallel_requests",
            Self::RouterDefault => "router_settings.default_max_parallel_requests",
        }
    }
}

/// The limit on a LiteLLM deployment's requests in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ParallelLimit {
    /// No setting applies to the deployment.
    Unset,
    /// The limit for the whole fleet, and its source unless that is `model_info.quotum`.
    Fleet(u32, Option<ParallelSetting>),
    /// LiteLLM's setting is 0, which means no limit in LiteLLM.
    Zero(ParallelSetting),
    /// LiteLLM's setting was not made fleet-wide, so each process counts it for itself. Report it with [`PARALLEL_ADVICE`].
    PerProcess(ParallelSetting),
}

impl ParallelLimit {
    /// Chooses the first value that is set: `quotum` (from `model_info.quotum`), `params`, then `router_default`.
    /// `null` counts as unset. LiteLLM's two settings apply only if `is_fleet`, which comes from
    /// [`settings::parallel`](crate::pod::settings::parallel). The value that LiteLLM derives from `rpm` or `tpm` is
    /// not used.
    ///
    /// # Errors
    /// If one of LiteLLM's settings would apply and is invalid.
    pub fn choose(
        quotum: Option<u32>,
        params: &Value,
        router_default: &Value,
        is_fleet: bool,
    ) -> Result<Self, (ParallelSetting, Problem)> {
        if let Some(limit) = quotum {
            return Ok(Self::Fleet(limit, None));
        }

        let settings = [(ParallelSetting::Params, params), (ParallelSetting::RouterDefault, router_default)];
        match settings.into_iter().find(|(_, value)| !value.is_null()) {
            None => Ok(Self::Unset),
            Some((setting, value)) if number(value) == Some(0.0) => Ok(Self::Zero(setting)),
            Some((setting, _)) if !is_fleet => Ok(Self::PerProcess(setting)),
            Some((setting, value)) => match max_parallel_requests(value) {
                Ok(limit) => Ok(Self::Fleet(limit, Some(setting))),
                Err(problem) => Err((setting, problem)),
            },
        }
    }

    /// Returns the limit that quotum enforces.
    pub const fn enforced(self) -> Option<u32> {
        match self {
            Self::Fleet(limit, _) => Some(limit),
            _ => None,
        }
    }
}

/// Parses a value of `max_parallel_requests`.
///
/// # Errors
/// If it is not a whole number from 1 to [`MAX_PARALLEL_REQUESTS`]. The message never quotes text, which may be a
/// misplaced API key.
pub fn max_parallel_requests(written: &Value) -> Result<u32, Problem> {
    let message = match number(written) {
        None => "is not a number. Write only digits, such as 8".to_owned(),
        Some(number) if number.fract() != 0.0 => format!("{number} is not a whole number. Write one such as 8"),
        Some(number) if (1.0..=f64::from(MAX_PARALLEL_REQUESTS)).contains(&number) => return Ok(number as u32),
        Some(number) => format!(
            "{number} is out of range; it must lie between 1 and {MAX_PARALLEL_REQUESTS}. For no limit, remove the \
             setting"
        ),
    };
    Err(Problem::new(message))
}
