//! Per-caller limits in Python.

use std::sync::{Arc, Mutex};

use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use quotum::Unit;

use crate::limiter::{Limiter, Route};
use crate::permit::{NO_TOKENS, Permit, cost};
use crate::pod::account::{Account, Accounts};
use crate::pod::direct::Source;
use crate::pod::message::Cost;
use crate::pod::message::SlotTarget;
use crate::pod::message::{Target, Template};
use crate::process::{PerProcess, lock};
use crate::quota::{Quota, Standing};
use crate::request::{Location, Request};
use crate::slot::{self, no_slots};

/// A per-caller limit: the quotas that apply separately to each caller.
#[pyclass(name = "Callers", module = "quotum", frozen)]
#[derive(Debug)]
pub(crate) struct Callers {
    limiter: Py<Limiter>,
    template: Template,
    handle: Cached<Accounts>,
}

/// One caller (such as a user or team) of a per-caller limit. It reserves from that caller's own quotas.
#[pyclass(name = "Caller", module = "quotum", frozen)]
#[derive(Debug)]
pub(crate) struct Caller {
    callers: Py<Callers>,
    values: Vec<String>,
    handle: Cached<Arc<Account>>,
}

/// A cached handle, with the id of the limiter that it came from. The handle is looked up again when that limiter is
/// replaced: at `join()`, and when this worker takes over running the pod's limiter.
#[derive(Debug)]
struct Cached<T>(Mutex<Option<PerProcess<(u64, T)>>>);

impl<T: Clone> Cached<T> {
    fn get(&self, id: u64, find: impl FnOnce() -> PyResult<T>) -> PyResult<T> {
        let mut cached = lock(&self.0);
        if let Some((_, handle)) = cached.as_ref().and_then(PerProcess::get).filter(|(of, _)| *of == id) {
            return Ok(handle.clone());
        }

        let handle = find()?;
        *cached = Some(PerProcess::new((id, handle.clone())));
        Ok(handle)
    }
}

impl Callers {
    pub(crate) fn new(limiter: Py<Limiter>, template: Template) -> Self {
        Self { limiter, template, handle: Cached(Mutex::default()) }
    }
}

#[pymethods]
impl Callers {
    /// Returns the caller that these values identify, such as a user id.
    #[pyo3(signature = (*values))]
    fn caller(slf: &Bound<'_, Self>, values: Vec<String>) -> Caller {
        Caller { callers: slf.clone().unbind(), values, handle: Cached(Mutex::default()) }
    }

    fn __repr__(&self) -> String {
        format!("<quotum.Callers: each {}>", self.template.each)
    }
}

#[pymethods]
impl Caller {
    /// Reserves from this pod's local quota. Never waits.
    #[pyo3(signature = (tokens = None, *, input_tokens = None, output_tokens = None, requests = 1, usd = None))]
    fn try_acquire(
        &self,
        py: Python<'_>,
        tokens: Option<u64>,
        input_tokens: Option<u64>,
        output_tokens: Option<u64>,
        requests: u64,
        usd: Option<f64>,
    ) -> PyResult<Permit> {
        let cost = self.cost([tokens, input_tokens, output_tokens], requests, usd)?;
        self.request(true)?.acquire(py, cost, false)
    }

    /// Reserves from the caller's quota. If this pod has too little of it, waits for a transfer from another pod.
    #[pyo3(signature = (tokens = None, *, input_tokens = None, output_tokens = None, requests = 1, usd = None))]
    fn acquire(
        &self,
        py: Python<'_>,
        tokens: Option<u64>,
        input_tokens: Option<u64>,
        output_tokens: Option<u64>,
        requests: u64,
        usd: Option<f64>,
    ) -> PyResult<Permit> {
        let cost = self.cost([tokens, input_tokens, output_tokens], requests, usd)?;
        self.request(true)?.acquire(py, cost, true)
    }

    /// As `acquire`, awaited in asyncio.
    #[pyo3(signature = (tokens = None, *, input_tokens = None, output_tokens = None, requests = 1, usd = None))]
    fn acquire_async<'py>(
        &self,
        py: Python<'py>,
        tokens: Option<u64>,
        input_tokens: Option<u64>,
        output_tokens: Option<u64>,
        requests: u64,
        usd: Option<f64>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let cost = self.cost([tokens, input_tokens, output_tokens], requests, usd)?;
        self.request(true)?.acquire_async(py, cost)
    }

    /// Returns a context manager that holds one of the caller's slots.
    #[pyo3(signature = (*, wait = None))]
    fn slot<'py>(&self, py: Python<'py>, wait: Option<f64>) -> PyResult<Bound<'py, PyAny>> {
        let Callers { limiter, template: Template { each, max_parallel_requests, .. }, .. } = self.callers.get();
        let limit = max_parallel_requests.ok_or_else(|| no_slots(&format!("each {each}")))?;
        let target = SlotTarget::Caller { each: each.clone(), limit, values: self.values.clone() };
        slot::context_manager(limiter.bind(py), target, wait)
    }

    /// Returns the status of each of the caller's quotas in the current window.
    fn standing(&self, py: Python<'_>) -> PyResult<Vec<Standing>> {
        self.request(false)?.standings(py)
    }

    /// The same as `standing`.
    fn standings(&self, py: Python<'_>) -> PyResult<Vec<Standing>> {
        self.standing(py)
    }

    fn __repr__(&self) -> String {
        format!("<quotum.Caller of each {}>", self.callers.get().template.each)
    }
}

impl Caller {
    /// Builds the cost of a request. An amount that one of the caller's limits counts must not be missing.
    fn cost(&self, tokens: [Option<u64>; 3], requests: u64, usd: Option<f64>) -> PyResult<Cost> {
        let Template { each, quotas, .. } = &self.callers.get().template;
        if usd.is_none() && quotas.iter().any(|quota| quota.budget().is_some()) {
            return Err(PyTypeError::new_err(format!(
                "missing cost: each {each} has a budget in dollars. Pass usd= with the most that the request can cost"
            )));
        }

        let cost = cost(tokens, requests, usd)?;
        if !cost.has_tokens && quotas.iter().filter_map(Quota::count).any(|quota| quota.unit() != Unit::Requests) {
            return Err(PyTypeError::new_err(NO_TOKENS));
        }
        Ok(cost)
    }

    fn request(&self, reserves: bool) -> PyResult<Request> {
        let Callers { limiter, template, handle } = self.callers.get();
        let (route, has_peers) = limiter.get().route(reserves)?;
        let location = match route {
            Route::Local(limiter, id) => {
                let accounts = || handle.get(id, || template.find(&limiter).map_err(PyValueError::new_err));
                let account = self.handle.get(id, || Ok(Arc::new(accounts()?.caller(&self.values))))?;
                Location::Local(Source::Caller(account))
            }
            Route::Remote(member) => Location::Remote(member, Target::Caller(template.clone(), self.values.clone())),
        };
        Ok(Request { name: format!("each {}", template.each), location, may_wait: has_peers })
    }
}
