//! Limits for any caller, as Python sees them.
//!
//! Knows how a template is asked for and a caller's request reserves. Must not know who callers are. The invariant it
//! keeps: as with deployments, nothing is spent in a process that the limiter does not belong to.

use std::sync::Arc;

use pyo3::prelude::*;
use quotum::{CallerDenied, CallerPermit, Claim};

use crate::background;
use crate::denied::denied_caller;
use crate::limiter::{Limiter, unstarted};
use crate::permit::{Permit, claim};
use crate::quota::Standing;

/// The limits that each of some callers has.
#[pyclass(name = "Callers", module = "quotum", frozen)]
#[derive(Debug)]
pub(crate) struct Callers {
    pub(crate) limiter: Py<Limiter>,
    pub(crate) each: String,
    pub(crate) callers: quotum::Callers,
}

/// One caller.
#[pyclass(name = "Caller", module = "quotum", frozen)]
#[derive(Debug)]
pub(crate) struct Caller {
    limiter: Py<Limiter>,
    each: String,
    caller: Arc<quotum::Caller>,
}

#[pymethods]
impl Callers {
    /// Returns the caller with these values.
    #[pyo3(signature = (*values))]
    fn caller(&self, py: Python<'_>, values: Vec<String>) -> Caller {
        let (limiter, each) = (self.limiter.clone_ref(py), self.each.clone());
        Caller { limiter, each, caller: Arc::new(self.callers.caller(values)) }
    }

    fn __repr__(&self) -> String {
        format!("<quotum.Callers: each {}>", self.each)
    }
}

#[pymethods]
impl Caller {
    /// Reserves if this replica's own rights cover it; never waits.
    #[pyo3(signature = (tokens = None, *, input_tokens = None, output_tokens = None, requests = 1))]
    fn try_acquire(
        &self,
        py: Python<'_>,
        tokens: Option<u64>,
        input_tokens: Option<u64>,
        output_tokens: Option<u64>,
        requests: u64,
    ) -> PyResult<Permit> {
        self.asked(claim(tokens, input_tokens, output_tokens, requests)?)?.at_once(py)
    }

    /// Reserves, and waits for the replica that holds this caller's rights.
    #[pyo3(signature = (tokens = None, *, input_tokens = None, output_tokens = None, requests = 1))]
    fn acquire(
        &self,
        py: Python<'_>,
        tokens: Option<u64>,
        input_tokens: Option<u64>,
        output_tokens: Option<u64>,
        requests: u64,
    ) -> PyResult<Permit> {
        let asked = self.asked(claim(tokens, input_tokens, output_tokens, requests)?)?;
        match self.limiter.get().is_alone()? {
            true => asked.at_once(py),
            false => background::wait(py, asked.soon())?.map(Permit::from),
        }
    }

    /// As `acquire`, awaited in asyncio.
    #[pyo3(signature = (tokens = None, *, input_tokens = None, output_tokens = None, requests = 1))]
    fn acquire_async<'py>(
        &self,
        py: Python<'py>,
        tokens: Option<u64>,
        input_tokens: Option<u64>,
        output_tokens: Option<u64>,
        requests: u64,
    ) -> PyResult<Bound<'py, PyAny>> {
        let asked = self.asked(claim(tokens, input_tokens, output_tokens, requests)?)?;
        match self.limiter.get().is_alone()? {
            true => background::ready(py, asked.at_once(py)),
            false => background::awaitable(py, asked.soon()),
        }
    }

    /// Returns where each of the caller's limits stands in the running window.
    fn standing(&self, py: Python<'_>) -> PyResult<Vec<Standing>> {
        self.limiter.get().limiter()?;
        Ok(py.detach(|| self.caller.standings()).into_iter().map(Standing::from).collect())
    }

    fn __repr__(&self) -> String {
        format!("<quotum.Caller of each {}>", self.each)
    }
}

impl Caller {
    fn asked(&self, claim: Claim) -> PyResult<Asked> {
        // Refused in another process than that of the limiter.
        self.limiter.get().limiter()?;
        Ok(Asked { each: self.each.clone(), caller: Arc::clone(&self.caller), claim })
    }
}

/// A request for a reservation.
struct Asked {
    each: String,
    caller: Arc<quotum::Caller>,
    claim: Claim,
}

impl Asked {
    fn at_once(self, py: Python<'_>) -> PyResult<Permit> {
        let decision = py.detach(|| self.caller.try_acquire(self.claim));
        decision.map(|permit| Permit::of_caller(permit, self.each)).map_err(|refused| denied_caller(py, &refused))
    }

    async fn soon(self) -> PyResult<Reserved> {
        let refused =
            |refused: CallerDenied| Python::try_attach(|py| denied_caller(py, &refused)).unwrap_or_else(unstarted);
        self.caller.acquire(self.claim).await.map(|permit| Reserved { permit, each: self.each }).map_err(refused)
    }
}

/// A reservation on its way to Python: dropped before it arrives, it gives itself back.
struct Reserved {
    permit: CallerPermit,
    each: String,
}

impl From<Reserved> for Permit {
    fn from(Reserved { permit, each }: Reserved) -> Self {
        Self::of_caller(permit, each)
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
