//! Python's `Quota` and `Standing`. Durations are in seconds.
//!
//! Invariant: a quota that the library would reject raises `ValueError` when it is constructed.

use std::fmt;
use std::time::Duration;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use quotum::ledger::{WindowKind, WindowLength, Zone};
use quotum::pod::terms::WrittenKind;
use quotum::pod::zone;
use quotum::{Budget, BudgetStanding, Unit, Usd};
use serde::{Deserialize, Serialize};

/// The unit of budgets.
pub(crate) const USD: &str = "usd";

/// An amount of a unit per window.
#[pyclass(name = "Quota", module = "quotum", frozen)]
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(into = "Arguments", try_from = "Arguments")]
pub(crate) struct Quota {
    limit: Limit,
    /// Whether `at_once` is not given, and would make a difference.
    has_default_release: bool,
}

impl From<Limit> for Quota {
    fn from(limit: Limit) -> Self {
        Self { limit, has_default_release: false }
    }
}

/// The library's type for a [`Quota`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Limit {
    Count(quotum::Quota),
    Dollars(Budget),
}

/// An amount as Python sees it: an `int` of tokens or requests, or a `float` of dollars.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, IntoPyObject)]
pub(crate) enum Amount {
    Count(u64),
    Dollars(f64),
}

impl From<Usd> for Amount {
    fn from(amount: Usd) -> Self {
        Self::Dollars(amount.dollars())
    }
}

impl Quota {
    /// Returns the quota, unless it is in dollars.
    pub(crate) const fn count(&self) -> Option<quotum::Quota> {
        match self.limit {
            Limit::Count(quota) => Some(quota),
            Limit::Dollars(_) => None,
        }
    }

    /// Returns the quota with `at_once=False` if that argument was not given.
    pub(crate) fn without_default_release(self) -> Self {
        self.limit.into()
    }

    /// Returns the quota as a deployment enforces it, unless it is in dollars.
    pub(crate) fn of_deployment(&self, takes_over: bool) -> Option<quotum::Quota> {
        self.count().map(|quota| if takes_over && self.has_default_release { quota.at_once() } else { quota })
    }

    /// Returns the budget, if the quota is in dollars.
    pub(crate) const fn budget(&self) -> Option<Budget> {
        match self.limit {
            Limit::Count(_) => None,
            Limit::Dollars(budget) => Some(budget),
        }
    }

    pub(crate) const fn shape(&self) -> Shape {
        match self.limit {
            Limit::Count(quota) => Shape { unit: quota.unit().name(), window: quota.window(), kind: quota.kind() },
            Limit::Dollars(budget) => Shape { unit: USD, window: budget.window(), kind: budget.kind() },
        }
    }
}

/// The unit, window and kind, which identify a quota whatever its amount.
#[derive(PartialEq)]
pub(crate) struct Shape {
    unit: &'static str,
    window: WindowLength,
    kind: WindowKind,
}

impl fmt::Display for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.limit {
            Limit::Count(quota) => quota.fmt(f),
            Limit::Dollars(budget) => budget.fmt(f),
        }
    }
}

/// The constructor arguments of a quota. Worker processes send quotas to one another in this form. The
/// amount and burst of a budget are in millionths of a dollar.
#[derive(Serialize, Deserialize)]
struct Arguments {
    unit: String,
    amount: u64,
    window: Duration,
    kind: String,
    parts: Option<u8>,
    burst: Option<u64>,
    /// The time zone of a calendar quota, encoded by [`Zone::to_bytes`].
    zone: Option<Vec<u8>>,
    at_once: Option<bool>,
}

impl TryFrom<Arguments> for Quota {
    type Error = String;

    fn try_from(
        Arguments { unit, amount, window, kind, parts, burst, zone, at_once }: Arguments,
    ) -> Result<Self, String> {
        if unit != USD && Unit::from_name(&unit).is_none() {
            return Err(format!("{unit:?} is not a unit; use one of: {}, {USD}", Unit::ALL.map(Unit::name).join(", ")));
        }

        let decode = |bytes: Vec<u8>| bytes.try_into().ok().and_then(|bytes| Zone::from_bytes(&bytes));
        let zone = zone.map(|bytes| decode(bytes).ok_or("The time zone cannot be decoded.")).transpose()?;
        let kind = match WindowKind::calendar(&kind, zone.unwrap_or(Zone::UTC)) {
            Some(_) if parts.is_some() || burst.is_some() => {
                return Err(format!("kind={kind:?} does not take parts or burst. Remove them, or use another kind."));
            }
            Some(calendar) => WrittenKind::Complete(calendar),
            None if !["fixed", "sliding", "bucket"].contains(&kind.as_str()) => {
                return Err(format!(
                    "{kind:?} is not a kind of window; use \"fixed\", \"sliding\", \"day\", \"week\", \"month\", \
                     \"year\", or \"bucket\""
                ));
            }
            None if zone.is_some() => {
                return Err("time_zone applies only to calendar windows. Add kind=\"day\", \"week\", \"month\" or \
                            \"year\"."
                    .to_owned());
            }
            None => kind_of(&kind, parts, burst)?,
        };

        let Some(unit) = Unit::from_name(&unit) else {
            let kind = kind.complete().ok_or("a bucket of dollars needs its size. Add an argument such as burst=5")?;
            let budget = Budget::new(Usd::from_micros(amount), window, kind);
            return Ok(Limit::Dollars(budget.map_err(|error| error.to_string())?).into());
        };

        let quota = quotum::Quota::new(unit, amount, window).and_then(|quota| kind.apply(quota));
        let quota = quota.map_err(|error| error.to_string())?;
        Ok(Self {
            limit: Limit::Count(if at_once == Some(true) { quota.at_once() } else { quota }),
            has_default_release: at_once.is_none() && quota.is_released_gradually(),
        })
    }
}

impl From<Quota> for Arguments {
    fn from(quota: Quota) -> Self {
        let Shape { unit, window, kind } = quota.shape();
        let (parts, burst) = match kind {
            WindowKind::Sliding { parts } => (Some(parts), None),
            WindowKind::Bucket { burst } => (None, Some(burst.get())),
            _ => (None, None),
        };
        let (amount, at_once) = match quota.limit {
            Limit::Count(quota) => (quota.amount(), quota.is_at_once()),
            Limit::Dollars(budget) => (budget.amount().micros(), false),
        };
        Self {
            unit: unit.to_owned(),
            amount,
            window: window.duration(),
            kind: kind.name().to_owned(),
            parts,
            burst,
            zone: kind.zone().map(|zone| zone.to_bytes().to_vec()),
            at_once: (!quota.has_default_release).then_some(at_once),
        }
    }
}

#[pymethods]
impl Quota {
    /// Ignores `at_once`, so that a standing's quota equals the one that the program passed, whichever default applied.
    fn __eq__(&self, other: &Self) -> bool {
        let comparable = |quota: &Self| quota.count().map_or(quota.limit, |count| Limit::Count(count.at_once()));
        comparable(self) == comparable(other)
    }

    #[new]
    #[pyo3(
        signature = (unit, amount, window = None, kind = "fixed", *, parts = None, burst = None, time_zone = None, at_once = None),
        text_signature = "(unit, amount, window=60.0, kind='fixed', *, parts=None, burst=None, time_zone=None, at_once=None)"
    )]
    #[expect(clippy::too_many_arguments, reason = "they are keywords in Python")]
    fn new(
        unit: &str,
        amount: &Bound<'_, PyAny>,
        window: Option<f64>,
        kind: &str,
        parts: Option<u8>,
        burst: Option<&Bound<'_, PyAny>>,
        time_zone: Option<&str>,
        at_once: Option<bool>,
    ) -> PyResult<Self> {
        let number = |name: &str, value: &Bound<'_, PyAny>| -> PyResult<u64> {
            if unit == USD { Ok(dollars(name, value.extract()?)?.micros()) } else { value.extract() }
        };
        let amount = number("amount", amount)?;
        let burst = burst.map(|burst| number("burst", burst)).transpose()?;

        let usual = WindowKind::calendar(kind, Zone::UTC).and_then(WindowKind::nominal_length);
        let usual = usual.unwrap_or(WindowLength::MINUTE);
        let window = window.map_or(Ok(usual.duration()), |window| seconds("window", window))?;

        let zone = time_zone.map(zone::parse).transpose();
        let zone = zone.map_err(|error| PyValueError::new_err(format!("time_zone: {error}")))?;
        let zone = zone.map(|zone| zone.to_bytes().to_vec());

        let arguments =
            Arguments { unit: unit.to_owned(), amount, window, kind: kind.to_owned(), parts, burst, zone, at_once };
        arguments.try_into().map_err(PyValueError::new_err)
    }

    #[getter]
    fn unit(&self) -> &'static str {
        self.shape().unit
    }

    #[getter]
    fn amount(&self) -> Amount {
        match self.limit {
            Limit::Count(quota) => Amount::Count(quota.amount()),
            Limit::Dollars(budget) => budget.amount().into(),
        }
    }

    #[getter]
    fn window(&self) -> f64 {
        self.shape().window.duration().as_secs_f64()
    }

    fn __repr__(&self) -> String {
        format!("<quotum.Quota {self}>")
    }
}

/// Parses a window kind from its name, with `parts` for a sliding window or `burst` for a token bucket.
pub(crate) fn kind_of(kind: &str, parts: Option<u8>, burst: Option<u64>) -> Result<WrittenKind, String> {
    match (kind, parts, burst) {
        ("fixed", None, None) => Ok(WrittenKind::Complete(WindowKind::Fixed)),
        ("sliding", None, None) => Ok(WrittenKind::Complete(WindowKind::SLIDING)),
        ("sliding", Some(parts), None) => Ok(WrittenKind::Complete(WindowKind::Sliding { parts })),
        ("bucket", None, Some(burst)) => match burst.try_into() {
            Ok(burst) => Ok(WrittenKind::Complete(WindowKind::Bucket { burst })),
            Err(_) => Err("a burst of 0 would reject every request. Use a positive burst".to_owned()),
        },
        ("bucket", None, None) => Ok(WrittenKind::DefaultBucket),
        ("fixed" | "sliding" | "bucket", ..) => Err(format!(
            "invalid argument for kind={kind:?}. Use parts only with \"sliding\", and burst only with \"bucket\""
        )),
        _ => Err(format!("{kind:?} is not a kind of window; use \"fixed\", \"sliding\", or \"bucket\"")),
    }
}

/// Converts the argument `name` from seconds to a duration.
pub(crate) fn seconds(name: &str, value: f64) -> PyResult<Duration> {
    Duration::try_from_secs_f64(value)
        .map_err(|_| PyValueError::new_err(format!("{name}={value} is not a number of seconds")))
}

/// Converts the argument `name` from dollars, rounding up to a millionth.
pub(crate) fn dollars(name: &str, value: f64) -> PyResult<Usd> {
    Usd::from_dollars(value).ok_or_else(|| {
        let most = Budget::MAX_AMOUNT;
        PyValueError::new_err(format!("{name}={value:?} is not an amount of dollars. Use a number from $0 to {most}"))
    })
}

/// The status of one quota in the current window, as seen by this pod.
#[pyclass(name = "Standing", module = "quotum", frozen)]
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Standing {
    #[pyo3(get)]
    quota: Quota,
    #[pyo3(get)]
    limit: Amount,
    #[pyo3(get)]
    used: Amount,
    #[pyo3(get)]
    remaining: Amount,
    #[pyo3(get)]
    margin: Amount,
    #[pyo3(get)]
    spendable: Amount,
    #[pyo3(get)]
    vested: Amount,
    resets_in: Duration,
}

impl Standing {
    pub(crate) fn unit(&self) -> &'static str {
        self.quota.unit()
    }

    /// Returns the remaining tokens or requests. A budget does not limit them.
    pub(crate) const fn remaining_count(&self) -> u64 {
        match self.remaining {
            Amount::Count(count) => count,
            Amount::Dollars(_) => u64::MAX,
        }
    }
}

impl From<quotum::Standing> for Standing {
    fn from(standing: quotum::Standing) -> Self {
        Self {
            quota: Quota::from(Limit::Count(standing.quota)),
            limit: Amount::Count(standing.limit),
            used: Amount::Count(standing.used),
            remaining: Amount::Count(standing.available()),
            margin: Amount::Count(standing.margin_reachable + standing.margin_unreachable),
            spendable: Amount::Count(standing.spendable),
            vested: Amount::Count(standing.vested),
            resets_in: standing.resets_in,
        }
    }
}

impl From<BudgetStanding> for Standing {
    fn from(standing: BudgetStanding) -> Self {
        Self {
            quota: Quota::from(Limit::Dollars(standing.budget)),
            limit: standing.limit.into(),
            used: standing.used.into(),
            remaining: standing.remaining().into(),
            margin: Usd::from_micros(standing.remaining().micros().saturating_sub(standing.spendable.micros())).into(),
            spendable: standing.spendable.into(),
            vested: standing.limit.into(),
            resets_in: standing.resets_in,
        }
    }
}

#[pymethods]
impl Standing {
    #[getter]
    fn resets_in(&self) -> f64 {
        self.resets_in.as_secs_f64()
    }

    fn __repr__(&self) -> String {
        let Self { quota, resets_in, .. } = self;
        let [used, remaining, spendable] = [self.used, self.remaining, self.spendable].map(|amount| match amount {
            Amount::Count(count) => count.to_string(),
            Amount::Dollars(dollars) => Usd::from_dollars(dollars).unwrap_or_default().to_string(),
        });

        if matches!(quota.limit, Limit::Count(quota) if matches!(quota.kind(), WindowKind::Bucket { .. })) {
            return format!(
                "<quotum.Standing {quota}: {remaining} available now, {spendable} spendable here, full in {resets_in:?}>"
            );
        }
        format!("<quotum.Standing {quota}: {used} used, {spendable} spendable here, resets in {resets_in:?}>")
    }
}
