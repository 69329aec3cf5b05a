//! Parser for the limits that Python passes for a deployment or a kind of caller.

use std::time::Duration;

use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyDict, PyString};
use quotum::ledger::{WindowKind, WindowLength, Zone};
use quotum::pod::terms::Terms;
use quotum::{MAX_PARALLEL_REQUESTS, Unit};

use crate::quota::{Limit, Quota};

/// LiteLLM's names of limits, all of them per minute.
pub(crate) const LIMITS: [(&str, Unit); 4] =
    [("tpm", Unit::Tokens), ("rpm", Unit::Requests), ("itpm", Unit::InputTokens), ("otpm", Unit::OutputTokens)];

/// The names of limits per calendar day.
const DAILY_LIMITS: [(&str, Unit); 2] = [("tpd", Unit::Tokens), ("rpd", Unit::Requests)];

const PARALLEL: &str = "max_parallel_requests";

#[derive(Debug, Default)]
pub(crate) struct Parsed {
    pub(crate) quotas: Vec<Quota>,
    pub(crate) max_parallel_requests: Option<u32>,
    pub(crate) provider: Option<String>,
    /// The indexes of the quotas that were written as `tpm` or the like, whose kind of window the provider chooses.
    without_kind: Vec<usize>,
}

/// Returns a deployment's settings with this `provider`, as the proxy reads them.
pub(crate) fn terms_of(provider: Option<&str>) -> Result<Terms, String> {
    let written = provider.map(|name| serde_json::json!({ "provider": name })).unwrap_or_default();
    Terms::read(&written).map_err(|problems| problems.iter().map(ToString::to_string).collect())
}

/// Parses a dict of limits, a `Quota`, or an iterable of both. `id` names their owner in errors.
pub(crate) fn parse(id: &str, value: &Bound<'_, PyAny>) -> PyResult<Parsed> {
    if value.is_instance_of::<PyString>() {
        return Err(PyTypeError::new_err(format!(
            "the limits of {id:?} must not be a string. Use a dict such as {{\"tpm\": 100_000}}"
        )));
    }

    let mut parsed = Parsed::default();
    if value.is_instance_of::<PyDict>() || value.is_instance_of::<Quota>() {
        parsed.add(id, value)?;
    } else {
        for item in value.try_iter()? {
            parsed.add(id, &item?)?;
        }
    }
    Ok(parsed)
}

impl Parsed {
    /// Gives the limits per minute the provider's kind of window.
    pub(crate) fn with_providers_windows(mut self, id: &str, edge: Duration) -> PyResult<Self> {
        let terms = terms_of(self.provider.as_deref())
            .map_err(|why| PyValueError::new_err(format!("the limits of {id:?}: {why}")))?;
        for index in std::mem::take(&mut self.without_kind) {
            let Some(fixed) = self.quotas[index].count() else { continue };
            self.quotas[index] = Quota::from(Limit::Count(terms.profile().with_default_kind(fixed)));
            if terms.pairs_buckets() {
                self.quotas
                    .extend(Terms::paired_buckets(&[fixed], edge).into_iter().map(Limit::Count).map(Quota::from));
            }
        }
        Ok(self)
    }

    fn add(&mut self, id: &str, item: &Bound<'_, PyAny>) -> PyResult<()> {
        let Ok(limits) = item.cast::<PyDict>() else {
            self.quotas.push(*item.cast::<Quota>().map_err(PyErr::from)?.get());
            return Ok(());
        };

        for (name, amount) in limits {
            let name: String = name.extract()?;
            if name == "provider" {
                let provider = amount.extract().map_err(|_| {
                    PyTypeError::new_err(format!("provider of {id:?} is {amount:?}. Use a name such as \"openai\""))
                })?;
                if self.provider.is_some() {
                    return Err(PyValueError::new_err(format!("provider of {id:?} is set twice. Remove one value")));
                }
                self.provider = Some(provider);
            } else if name == PARALLEL {
                let limit = slots(id, &amount)?;
                if self.max_parallel_requests.is_some() {
                    return Err(PyValueError::new_err(format!("{PARALLEL} of {id:?} is set twice. Remove one value")));
                }
                self.max_parallel_requests = Some(limit);
            } else {
                if LIMITS.iter().any(|(limit, _)| *limit == name) {
                    self.without_kind.push(self.quotas.len());
                }
                self.quotas.push(quota(id, &name, &amount)?);
            }
        }
        Ok(())
    }
}

fn slots(id: &str, amount: &Bound<'_, PyAny>) -> PyResult<u32> {
    // Python's `bool` is a subclass of `int`.
    if let Ok(limit) = amount.extract::<u32>()
        && !amount.is_instance_of::<PyBool>()
        && (1..=MAX_PARALLEL_REQUESTS).contains(&limit)
    {
        return Ok(limit);
    }
    Err(PyValueError::new_err(format!(
        "{PARALLEL} of {id:?} is {amount:?}. Use an int from 1 to {MAX_PARALLEL_REQUESTS}, or omit it for no limit"
    )))
}

fn quota(id: &str, name: &str, amount: &Bound<'_, PyAny>) -> PyResult<Quota> {
    let (_, unit) = LIMITS.into_iter().chain(DAILY_LIMITS).find(|(limit, _)| *limit == name).ok_or_else(|| {
        PyValueError::new_err(format!(
            "{name:?} of {id:?} is not a limit. Use tpm, rpm, itpm, otpm, tpd, rpd, {PARALLEL}, or a list of Quota \
             objects. A deployment also takes provider"
        ))
    })?;

    let quota = if DAILY_LIMITS.iter().any(|(limit, _)| *limit == name) {
        // As in LiteLLM, the whole daily quota is available from the start of the day.
        let quota = quotum::Quota::new(unit, amount.extract()?, WindowLength::DAY.duration());
        quota.and_then(|quota| quota.at_once().of_kind(WindowKind::Day { zone: Zone::UTC }))
    } else {
        quotum::Quota::new(unit, amount.extract()?, Duration::from_secs(60))
    };
    let quota = quota.map_err(|error| PyValueError::new_err(format!("{name} of {id:?}: {error}")))?;
    Ok(Quota::from(Limit::Count(quota)))
}
