//! Python's `Permit`.
//!
//! Invariant: unlike in Rust, a permit that is dropped unsettled always stays charged. Garbage collection runs at an
//! unpredictable time, and the request may have been sent long before.

use std::sync::Mutex;

use pyo3::exceptions::{PyRuntimeError, PyTypeError};
use pyo3::prelude::*;
use quotum::{Claim, Unit, Usd};

use crate::background;
use crate::pod::direct::Held;
use crate::pod::member::Remote;
use crate::pod::message::Cost;
use crate::pod::message::End;
use crate::process::{PerProcess, lock};
use crate::quota::dollars;

pub(crate) const NO_TOKENS: &str = "missing token count. Pass tokens=, or input_tokens= and output_tokens=";

/// A reservation. Settle it with the actual usage, or refund it. An unsettled permit stays charged.
#[pyclass(name = "Permit", module = "quotum", frozen)]
#[derive(Debug)]
pub(crate) struct Permit {
    held: Mutex<Option<PerProcess<Reservation>>>,
    deployment: String,
    cost: Cost,
    waited: f64,
}

#[derive(Debug)]
pub(crate) enum Reservation {
    Local(Held),
    Remote(Box<Remote>),
}

impl Reservation {
    /// Moves the reservation to the current windows, because its request is being sent after the deadline.
    pub(crate) fn move_late(&mut self) {
        match self {
            Self::Local(held) => {
                held.move_to_current_windows();
            }
            Self::Remote(remote) => remote.move_late(),
        }
    }

    pub(crate) fn end(self, end: End) {
        match self {
            Self::Local(held) => held.end(end),
            Self::Remote(remote) => remote.finish(end),
        }
    }
}

/// A reservation that has not been handed to Python as a `Permit` yet. Dropping it, as when the awaiting task is
/// cancelled, refunds it.
pub(crate) struct Reserved {
    pub(crate) reservation: Reservation,
    pub(crate) name: String,
    pub(crate) cost: Cost,
}

impl From<Reserved> for Permit {
    fn from(Reserved { mut reservation, name, cost }: Reserved) -> Self {
        // From here on, dropping the reservation leaves it charged instead of refunding it.
        let waited = match &mut reservation {
            Reservation::Local(held) => {
                held.start();
                held.waited()
            }
            Reservation::Remote(remote) => {
                remote.end = End::Keep;
                remote.waited
            }
        };
        let held = Mutex::new(Some(PerProcess::new(reservation)));
        Self { held, deployment: name, cost, waited: waited.as_secs_f64() }
    }
}

impl<'py> IntoPyObject<'py> for Reserved {
    type Target = Permit;
    type Output = Bound<'py, Permit>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Bound<'py, Permit>> {
        Bound::new(py, Permit::from(self))
    }
}

impl Permit {
    fn take(&self) -> PyResult<PerProcess<Reservation>> {
        let permit = lock(&self.held).take();
        permit.ok_or_else(|| PyRuntimeError::new_err("this permit is settled already. The call had no effect"))
    }

    fn end(&self, py: Python<'_>, end: End) -> PyResult<()> {
        // In a forked child this does nothing: the permit is only a copy, and the parent still holds the reservation.
        if let Some(reservation) = self.take()?.into_inner() {
            // Release the GIL to avoid a deadlock: settling takes the limiter's lock, whose holder may be waiting for
            // the GIL.
            py.detach(|| reservation.end(end));
        }
        Ok(())
    }
}

#[pymethods]
impl Permit {
    /// Replaces the estimate with the actual usage.
    #[pyo3(signature = (tokens = None, *, input_tokens = None, output_tokens = None, usd = None))]
    fn settle(
        &self,
        py: Python<'_>,
        tokens: Option<u64>,
        input_tokens: Option<u64>,
        output_tokens: Option<u64>,
        usd: Option<f64>,
    ) -> PyResult<()> {
        if usd.is_some() != self.cost.usd().is_some() {
            return Err(PyTypeError::new_err(match usd {
                Some(_) => "this permit reserved no dollars. Remove usd=, or pass it to a caller's acquire() too",
                None => "missing cost: this permit reserved dollars. Pass usd= with what the request cost",
            }));
        }

        let actual = cost([tokens, input_tokens, output_tokens], self.cost.claim().amount(Unit::Requests), usd)?;
        if self.cost.has_tokens && !actual.has_tokens {
            return Err(PyTypeError::new_err(NO_TOKENS));
        }

        self.end(py, End::Settle(actual))
    }

    /// Refunds the whole reservation. Use it if the request never reached the upstream.
    fn refund(&self, py: Python<'_>) -> PyResult<()> {
        self.end(py, End::Refund)
    }

    #[getter]
    fn deployment(&self) -> &str {
        &self.deployment
    }

    #[getter]
    fn tokens(&self) -> u64 {
        self.cost.claim().amount(Unit::Tokens)
    }

    #[getter]
    fn usd(&self) -> Option<f64> {
        self.cost.usd().map(Usd::dollars)
    }

    #[getter]
    fn waited(&self) -> f64 {
        self.waited
    }

    #[getter]
    fn settled(&self) -> bool {
        lock(&self.held).is_none()
    }

    fn __enter__(slf: PyRef<'_, Self>) -> PyRef<'_, Self> {
        slf
    }

    /// Leaves an unsettled permit charged, because the request may have reached the upstream.
    #[pyo3(signature = (*_error))]
    fn __exit__(&self, _error: &Bound<'_, pyo3::types::PyTuple>) {
        drop(self.take());
    }

    fn __aenter__<'py>(slf: Bound<'py, Self>, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        background::ready(py, Ok(slf))
    }

    #[pyo3(signature = (*_error))]
    fn __aexit__<'py>(&self, py: Python<'py>, _error: &Bound<'_, pyo3::types::PyTuple>) -> PyResult<Bound<'py, PyAny>> {
        drop(self.take());
        background::ready(py, Ok(None::<bool>))
    }

    fn __repr__(&self) -> String {
        let state = if self.settled() { "settled" } else { "open" };
        let tokens = self.cost.has_tokens.then(|| format!("{} tokens", self.tokens()));
        let amounts: Vec<String> = tokens.into_iter().chain(self.cost.usd().map(|usd| usd.to_string())).collect();
        format!("<quotum.Permit {} of {:?}, {state}>", amounts.join(" and "), self.deployment)
    }
}

/// Builds a cost from Python's keyword arguments. `counts` are the total, input and output tokens.
pub(crate) fn cost(counts: [Option<u64>; 3], requests: u64, usd: Option<f64>) -> PyResult<Cost> {
    let has_tokens = counts.iter().any(Option::is_some);
    if !has_tokens && usd.is_none() {
        return Err(PyTypeError::new_err(NO_TOKENS));
    }

    let [tokens, input, output] = counts;
    let claim = Claim::prompt_and_output(input.unwrap_or(0), output.unwrap_or(0));
    let claim = tokens.map_or(claim, |tokens| claim.with(Unit::Tokens, tokens));
    let usd = usd.map(|usd| dollars("usd", usd)).transpose()?;
    Ok(Cost::new(claim.with(Unit::Requests, requests), has_tokens, usd))
}
