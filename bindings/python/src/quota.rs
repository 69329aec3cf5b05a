//! Python's `Quota` and `Standing`. Durations are in seconds.
//!
//! Invariant: a quota that the library would reject raises `ValueError` when it is constructed.

use std::time::Duration;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use quotum::Unit;
use quotum::ledger::{WindowKind, WindowLength, Zone};
use quotum::pod::zone;
use serde::{Deserialize, Serialize};

/// An amount of a unit per window.
#[pyclass(name = "Quota", module = "quotum", frozen, eq)]
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(into = "Arguments", try_from = "Arguments")]
pub(crate) struct Quota {
    pub(crate) quota: quotum::Quota,
}

/// The constructor arguments of a quota. Worker processes send quotas to one another in this form.
#[derive(Serialize, Deserialize)]
struct Arguments {
    unit: String,
    amount: u64,
    window: Duration,
    kind: String,
    parts: Option<u8>,
    burst: Option<u64>,
    /// The time zone of a daily quota, encoded by [`Zone::to_bytes`].
    zone: Option<Vec<u8>>,
    at_once: bool,
}

impl TryFrom<Arguments> for Quota {
    type Error = String;

    fn try_from(
        Arguments { unit, amount, window, kind, parts, burst, zone, at_once }: Arguments,
    ) -> Result<Self, String> {
        let names = || Unit::ALL.map(Unit::name).join(", ");
        let unit = Unit::from_name(&unit).ok_or_else(|| format!("{unit:?} is not a unit; use one of: {}", names()))?;
        let kind = match (kind.as_str(), zone) {
            ("day", _) if parts.is_some() || burst.is_some() => {
                return Err("kind=\"day\" does not take parts or burst. Remove them, or use another kind.".to_owned());
            }
            ("day", None) => WindowKind::Day { zone: Zone::UTC },
            ("day", Some(bytes)) => {
                let zone = bytes.try_into().ok().and_then(|bytes| Zone::from_bytes(&bytes));
                WindowKind::Day { zone: zone.ok_or("The time zone cannot be decoded.")? }
            }
            ("fixed" | "sliding" | "bucket", None) => kind_of(&kind, parts, burst)?,
            (_, Some(_)) => return Err("time_zone applies only to daily limits. Add kind=\"day\".".to_owned()),
            (_, None) => {
                return Err(format!(
                    "{kind:?} is not a kind of window; use \"fixed\", \"sliding\", \"day\", or \"bucket\" with burst="
                ));
            }
        };
        let quota = quotum::Quota::new(unit, amount, window).map(|quota| if at_once { quota.at_once() } else { quota });
        let quota = quota.and_then(|quota| quota.of_kind(kind));
        Ok(Self { quota: quota.map_err(|error| error.to_string())? })
    }
}

impl From<Quota> for Arguments {
    fn from(Quota { quota }: Quota) -> Self {
        let mut zone = None;
        let (kind, parts, burst) = match quota.kind() {
            WindowKind::Fixed => ("fixed", None, None),
            WindowKind::Sliding { parts } => ("sliding", Some(parts), None),
            WindowKind::Bucket { burst } => ("bucket", None, Some(burst.get())),
            WindowKind::Day { zone: of_day } => {
                zone = Some(of_day.to_bytes().to_vec());
                ("day", None, None)
            }
            // Python cannot create any other window kind. If one appears, deserializing this name fails.
            _ => ("unsupported", None, None),
        };
        let (unit, window) = (quota.unit().name().to_owned(), quota.window().duration());
        Self {
            unit,
            amount: quota.amount(),
            window,
            kind: kind.to_owned(),
            parts,
            burst,
            zone,
            at_once: quota.is_at_once(),
        }
    }
}

#[pymethods]
impl Quota {
    #[new]
    #[pyo3(
        signature = (unit, amount, window = None, kind = "fixed", *, parts = None, burst = None, time_zone = None, at_once = false),
        text_signature = "(unit, amount, window=60.0, kind='fixed', *, parts=None, burst=None, time_zone=None, at_once=False)"
    )]
    #[expect(clippy::too_many_arguments, reason = "they are keywords in Python")]
    fn new(
        unit: &str,
        amount: u64,
        window: Option<f64>,
        kind: &str,
        parts: Option<u8>,
        burst: Option<u64>,
        time_zone: Option<&str>,
        at_once: bool,
    ) -> PyResult<Self> {
        let usual = if kind == "day" { WindowLength::DAY } else { WindowLength::MINUTE };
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
        self.quota.unit().name()
    }

    #[getter]
    fn amount(&self) -> u64 {
        self.quota.amount()
    }

    #[getter]
    fn window(&self) -> f64 {
        self.quota.window().duration().as_secs_f64()
    }

    fn __repr__(&self) -> String {
        format!("<quotum.Quota {}>", self.quota)
    }
}

/// Parses a window kind from its name, with `parts` for a sliding window or `burst` for a token bucket.
pub(crate) fn kind_of(kind: &str, parts: Option<u8>, burst: Option<u64>) -> Result<WindowKind, String> {
    match (kind, parts, burst) {
        ("fixed", None, None) => Ok(WindowKind::Fixed),
        ("sliding", None, None) => Ok(WindowKind::SLIDING),
        ("sliding", Some(parts), None) => Ok(WindowKind::Sliding { parts }),
        ("bucket", None, Some(burst)) => match burst.try_into() {
            Ok(burst) => Ok(WindowKind::Bucket { burst }),
            Err(_) => Err("a burst of 0 would reject every request. Use a positive burst".to_owned()),
        },
        ("bucket", _, None) => Err("a bucket needs its size. Add an argument such as burst=5000".to_owned()),
        ("fixed" | "sliding" | "bucket", ..) => Err(format!(
            "invalid argument for kind={kind:?}. Use parts only with \"sliding\", and burst only with \"bucket\""
        )),
        _ => Err(format!("{kind:?} is not a kind of window; use \"fixed\", \"sliding\", or \"bucket\" with burst=")),
    }
}

/// Converts the argument `name` from seconds to a duration.
pub(crate) fn seconds(name: &str, value: f64) -> PyResult<Duration> {
    Duration::try_from_secs_f64(value)
        .map_err(|_| PyValueError::new_err(format!("{name}={value} is not a number of seconds")))
}

/// The status of one quota in the current window, as seen by this pod.
#[pyclass(name = "Standing", module = "quotum", frozen)]
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Standing {
    #[pyo3(get)]
    quota: Quota,
    #[pyo3(get)]
    limit: u64,
    #[pyo3(get)]
    used: u64,
    #[pyo3(get)]
    remaining: u64,
    #[pyo3(get)]
    margin: u64,
    #[pyo3(get)]
    spendable: u64,
    #[pyo3(get)]
    vested: u64,
    resets_in: Duration,
}

impl From<quotum::Standing> for Standing {
    fn from(standing: quotum::Standing) -> Self {
        Self {
            quota: Quota { quota: standing.quota },
            limit: standing.limit,
            used: standing.used,
            remaining: standing.remaining(),
            margin: standing.margin_reachable + standing.margin_unreachable,
            spendable: standing.spendable,
            vested: standing.vested,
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
        let Self { quota: Quota { quota }, used, spendable, resets_in, .. } = self;
        format!("<quotum.Standing {quota}: {used} used, {spendable} spendable here, resets in {resets_in:?}>")
    }
}
