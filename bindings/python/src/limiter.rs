//! Python's `Limiter`.
//!
//! Before `join()`, its quota belongs to the process that first reserved, and a forked child cannot spend it. After
//! `join()`, the quota belongs to the pod: one worker process (the owner) runs the limiter, and all others, forked or
//! not, reserve through it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pyo3::exceptions::{PyKeyError, PyRuntimeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::PyDict;
use quotum::layer::Reserve;
use quotum::ledger::DEFAULT_CLASS;
use quotum::pod::environment;

use crate::background;
use crate::callers::Callers;
use crate::exchange::Gate;
use crate::limits::{self, Parsed};
use crate::permit::{Permit, cost};
use crate::pod::direct::{Deployment, Limits, Source, Target, Template, class_handle};
use crate::pod::metered::Deployments;
use crate::pod::slots::SlotTarget;
use crate::pod::{LEAVE_TIMEOUT, Member, Membership, Mode};
use crate::process::{PerProcess, lock};
use crate::quota::{Standing, seconds};
use crate::request::{Location, Request};
use crate::settings::{self, JoinArguments, Settings};
use crate::slot::{self, no_slots};

/// A `wait` longer than this means that requests should queue for quota, which works only after `join()`.
const QUEUES_ABOVE: Duration = Duration::from_millis(250);

/// One limiter for all deployments of a process.
#[pyclass(name = "Limiter", module = "quotum", frozen)]
#[derive(Debug)]
pub(crate) struct Limiter {
    /// Locked only with the GIL held. Python forks with the GIL held too, so a child never inherits this locked.
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    limits: Limits,
    /// The single-process limiter that is used until `join()` is called.
    local: Option<PerProcess<quotum::Limiter>>,
    /// Whether a reservation was requested from `local`.
    has_reserved: bool,
    /// The usage estimators for requests of `Limiter.wrap` clients, used together with `local`.
    wrapped: Arc<Deployments>,
    joined: Option<Joined>,
}

#[derive(Debug)]
struct Joined {
    membership: Membership,
    member: PerProcess<Arc<Member>>,
}

/// The location of the limiter that makes admission decisions.
pub(crate) enum Route {
    /// The limiter runs in this process. The number is its id, which changes when the limiter is replaced.
    Local(quotum::Limiter, u64),
    Remote(Arc<Member>),
}

/// Where slots are acquired, and where the requests of a client from `Limiter.wrap` are reserved.
pub(crate) enum Metering {
    Local(quotum::Limiter, Arc<Deployments>),
    /// At the worker that runs the pod's limiter, which may be this process.
    Pod(Arc<Member>),
}

impl State {
    fn local(&mut self) -> PyResult<quotum::Limiter> {
        self.check_process()?;
        if let Some(limiter) = self.local.as_ref().and_then(PerProcess::get) {
            return Ok(limiter.clone());
        }
        let limiter = build(&self.limits)?;
        self.local = Some(PerProcess::new(limiter.clone()));
        Ok(limiter)
    }

    fn check_process(&self) -> PyResult<()> {
        match &self.local {
            Some(local) if self.has_reserved && local.get().is_none() => Err(PyRuntimeError::new_err(format!(
                "this limiter was first used in process {}, and only that process can spend its quota. Call \
                 join() before the first reservation to share it between processes",
                local.pid()
            ))),
            _ => Ok(()),
        }
    }
}

impl Joined {
    /// Returns this process's connection to the pod's limiter. A forked child cannot use its parent's, so it starts its
    /// own on the first call.
    fn member(&mut self, limits: &Limits) -> PyResult<Arc<Member>> {
        if let Some(member) = self.member.get() {
            return Ok(member.clone());
        }
        let member = Member::start(&self.membership, limits.clone())?;
        self.member = PerProcess::new(member.clone());
        Ok(member)
    }
}

fn build(limits: &Limits) -> PyResult<quotum::Limiter> {
    settings::builder().and_then(|builder| limits.build(builder)).map_err(PyValueError::new_err)
}

impl Limiter {
    /// Returns where the limiter runs (in this process or another worker), and whether there are other pods. `reserves`
    /// is false for read-only queries.
    pub(crate) fn route(&self, reserves: bool) -> PyResult<(Route, bool)> {
        let state = &mut *lock(&self.state);
        if let Some(joined) = &mut state.joined {
            let member = joined.member(&state.limits)?;
            let route = member.owned().map_or_else(|| Route::Remote(member), |(limiter, id)| Route::Local(limiter, id));
            return Ok((route, !joined.membership.settings.is_alone()));
        }
        let limiter = state.local()?;
        if reserves && !std::mem::replace(&mut state.has_reserved, true) {
            let unused = [
                ("QUOTUM_STATE_DIR", environment("QUOTUM_STATE_DIR").is_some()),
                ("`wait`", state.limits.longest_wait() > QUEUES_ABOVE),
            ];
            for (setting, _) in unused.into_iter().filter(|(_, is_set)| *is_set) {
                eprintln!("quotum: {setting} is not used by this limiter. Call join() before the first reservation.");
            }
        }
        Ok((Route::Local(limiter, 0), false))
    }

    pub(crate) fn metering(&self) -> PyResult<Metering> {
        let route = self.route(true)?.0;
        let state = &mut *lock(&self.state);
        match (&mut state.joined, route) {
            (Some(joined), _) => joined.member(&state.limits).map(Metering::Pod),
            (None, Route::Remote(member)) => Ok(Metering::Pod(member)),
            (None, Route::Local(limiter, _)) => Ok(Metering::Local(limiter, state.wrapped.clone())),
        }
    }

    pub(crate) fn has_deployment(&self, id: &str) -> bool {
        lock(&self.state).limits.deployments.contains_key(id)
    }

    fn check_deployment(&self, id: &str) -> PyResult<()> {
        if self.has_deployment(id) {
            return Ok(());
        }
        let known = self.deployments();
        Err(PyKeyError::new_err(format!("The limiter has no deployment {id:?}. Use one of {known:?}.")))
    }

    /// Returns an error if `class` is not one of the priority classes passed to `Limiter`. All deployments have the
    /// same classes.
    fn check_class(&self, class: Option<&str>) -> PyResult<()> {
        let Some(class) = class else { return Ok(()) };
        let state = lock(&self.state);
        let mut all = state.limits.deployments.values().map(|deployment| &deployment.classes);
        match all.find(|classes| !classes.contains_key(class) && (classes.is_empty() || class != DEFAULT_CLASS)) {
            None => Ok(()),
            Some(classes) => Err(PyValueError::new_err(format!(
                "priority={class:?} is not one of this limiter's classes, {:?}. Add it to Limiter(..., classes=...).",
                Vec::from_iter(classes.keys())
            ))),
        }
    }

    fn request(&self, deployment: &str, class: Option<&str>, reserves: bool) -> PyResult<Request> {
        self.check_class(class)?;
        let handle = |limiter: &quotum::Limiter| {
            limiter.handle(deployment).map_err(|error| PyKeyError::new_err(error.to_string()))
        };
        let (route, has_peers) = self.route(reserves)?;
        let place = match route {
            Route::Local(limiter, _) => {
                Location::Local(Source::Deployment(deployment.to_owned(), class_handle(handle(&limiter)?, class)))
            }
            Route::Remote(member) => {
                let limits = &lock(&self.state).limits;
                if !limits.deployments.contains_key(deployment) {
                    // Look the deployment up in a throwaway limiter, to raise the same `KeyError` as when the limiter
                    // runs in this process.
                    handle(&build(limits)?)?;
                }
                Location::Remote(member, Target::Deployment(deployment.to_owned(), class.map(str::to_owned)))
            }
        };
        Ok(Request { name: deployment.to_owned(), location: place, has_peers })
    }

    /// Starts to join the fleet in the background. Returns `None` if the limiter can stay as it is, for example because
    /// it joined before a fork.
    fn start(&self, py: Python<'_>, settings: Settings) -> PyResult<Option<Joined>> {
        let is_spawned = !py.import("multiprocessing")?.call_method0("parent_process")?.is_none();
        let state = lock(&self.state);
        state.check_process()?;
        match &state.joined {
            // The parent joined before the fork. This child connects on first use.
            Some(joined) if joined.member.get().is_none() && joined.membership.settings.has_successor() => {
                return Ok(None);
            }
            Some(_) if !settings.has_successor() => return Ok(None),
            Some(joined) if joined.membership.settings.has_successor() => {
                return Err(PyRuntimeError::new_err(
                    "this limiter has joined already and cannot join twice. Create a new Limiter to join again",
                ));
            }
            // Joining replaces the limiter. With no peers to share with, that would only lose the usage counted so far.
            None if state.has_reserved && settings.is_alone() => return Ok(None),
            _ => {}
        }
        let membership = Membership::new(settings, &state.limits, is_spawned);
        let member = PerProcess::new(Member::start(&membership, state.limits.clone())?);
        Ok(Some(Joined { membership, member }))
    }

    /// Starts to leave the fleet. Returns `None` if this process has no quota to transfer to peers or save to disk.
    fn leaving(&self, timeout: Duration) -> Option<impl Future<Output = bool> + use<>> {
        let state = lock(&self.state);
        let joined = state.joined.as_ref().filter(|joined| joined.membership.settings.has_successor())?;
        Some(joined.member.get()?.leave(timeout))
    }
}

#[pymethods]
impl Limiter {
    #[new]
    #[pyo3(signature = (deployments, *, mode = None, wait = 0.02, edge = 0.05, classes = None))]
    fn new(
        deployments: &Bound<'_, PyDict>,
        mode: Option<&Bound<'_, PyAny>>,
        wait: f64,
        edge: f64,
        classes: Option<BTreeMap<String, Bound<'_, PyAny>>>,
    ) -> PyResult<Self> {
        let mode = mode.map_or(Ok(Mode::Strict), mode_of)?;
        let (wait, edge) = (seconds("wait", wait)?, seconds("edge", edge)?);
        let (classes, guarantees) = crate::classes::read(classes.unwrap_or_default())?;
        let mut limits = Limits::default();
        for (id, quotas) in deployments {
            let id: String = id.extract()?;
            let Parsed { quotas, max_parallel_requests } = limits::parse(&id, &quotas)?;
            let (classes, guarantees) = (classes.clone(), guarantees.clone());
            limits
                .deployments
                .insert(id, Deployment { quotas, max_parallel_requests, mode, wait, edge, classes, guarantees });
        }
        // Build a throwaway limiter so that invalid arguments raise here.
        build(&limits)?;
        Ok(Self {
            state: Mutex::new(State {
                limits,
                local: None,
                has_reserved: false,
                wrapped: Arc::default(),
                joined: None,
            }),
        })
    }

    /// Reserves from this pod's local quota. Never waits.
    #[pyo3(signature = (deployment, tokens = None, *, input_tokens = None, output_tokens = None, requests = 1, priority = None))]
    #[expect(clippy::too_many_arguments, reason = "they are keywords in Python")]
    fn try_acquire(
        &self,
        py: Python<'_>,
        deployment: &str,
        tokens: Option<u64>,
        input_tokens: Option<u64>,
        output_tokens: Option<u64>,
        requests: u64,
        priority: Option<&str>,
    ) -> PyResult<Permit> {
        self.request(deployment, priority, true)?.acquire(
            py,
            cost([tokens, input_tokens, output_tokens], requests, None)?,
            false,
        )
    }

    /// Reserves, waiting up to `wait` for quota from peers if the local quota is too small.
    #[pyo3(signature = (deployment, tokens = None, *, input_tokens = None, output_tokens = None, requests = 1, priority = None))]
    #[expect(clippy::too_many_arguments, reason = "they are keywords in Python")]
    fn acquire(
        &self,
        py: Python<'_>,
        deployment: &str,
        tokens: Option<u64>,
        input_tokens: Option<u64>,
        output_tokens: Option<u64>,
        requests: u64,
        priority: Option<&str>,
    ) -> PyResult<Permit> {
        self.request(deployment, priority, true)?.acquire(
            py,
            cost([tokens, input_tokens, output_tokens], requests, None)?,
            true,
        )
    }

    /// As `acquire`, awaited in asyncio.
    #[pyo3(signature = (deployment, tokens = None, *, input_tokens = None, output_tokens = None, requests = 1, priority = None))]
    #[expect(clippy::too_many_arguments, reason = "they are keywords in Python")]
    fn acquire_async<'py>(
        &self,
        py: Python<'py>,
        deployment: &str,
        tokens: Option<u64>,
        input_tokens: Option<u64>,
        output_tokens: Option<u64>,
        requests: u64,
        priority: Option<&str>,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.request(deployment, priority, true)?
            .acquire_async(py, cost([tokens, input_tokens, output_tokens], requests, None)?)
    }

    /// Returns a context manager that holds one of a deployment's slots.
    #[pyo3(signature = (deployment, *, wait = None))]
    fn slot<'py>(slf: &Bound<'py, Self>, deployment: String, wait: Option<f64>) -> PyResult<Bound<'py, PyAny>> {
        slf.get().check_deployment(&deployment)?;
        if lock(&slf.get().state).limits.deployments[&deployment].max_parallel_requests.is_none() {
            return Err(no_slots(&format!("deployment {deployment:?}")));
        }
        slot::context_manager(slf, SlotTarget::Deployment(deployment), wait)
    }

    /// Returns a copy of an OpenAI or Anthropic client whose requests are estimated, reserved and settled.
    #[pyo3(signature = (client, deployment = None, *, priority = None, reserve = "auto", stream_options = true))]
    fn wrap<'py>(
        slf: &Bound<'py, Self>,
        client: &Bound<'py, PyAny>,
        deployment: Option<String>,
        priority: Option<String>,
        reserve: &str,
        stream_options: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let this = slf.get();
        this.check_class(priority.as_deref())?;
        deployment.iter().try_for_each(|id| this.check_deployment(id))?;
        let reserve = serde_json::from_value::<Reserve>(reserve.into())
            .map_err(|error| PyValueError::new_err(format!("reserve: {error}")))?;
        let gate = Gate { limiter: slf.clone().unbind(), deployment, class: priority, reserve };
        slf.py().import("quotum._wrap")?.call_method1("wrap", (client, gate, stream_options))
    }

    /// Defines limits that apply to each caller separately, across all pods. `each` names the kind of caller, such as
    /// "user".
    #[pyo3(signature = (each, limits, *, at_most = None))]
    fn callers(
        slf: &Bound<'_, Self>,
        each: String,
        limits: &Bound<'_, PyAny>,
        at_most: Option<usize>,
    ) -> PyResult<Callers> {
        let Parsed { quotas, max_parallel_requests } = limits::parse(&each, limits)?;
        let template = Template { each, quotas, max_parallel_requests, at_most };
        let state = &mut *lock(&slf.get().state);
        let member = state.joined.as_ref().and_then(|joined| joined.member.get());
        let running = member.and_then(|member| member.owned()).map(|(limiter, _)| limiter);
        let running = running.or_else(|| state.local.as_ref()?.get().cloned());
        // If no limiter is running, validate the per-caller limit against an empty one.
        let limiter = running.map_or_else(|| build(&Limits::default()), Ok)?;
        template.find(&limiter).map_err(PyValueError::new_err)?;
        if state.limits.add_template(&template)
            && let Some(member) = member
        {
            member.declare(state.limits.clone());
        }
        Ok(Callers::new(slf.clone().unbind(), template))
    }

    /// Returns the status of each quota of a deployment in the current window.
    fn standing(&self, py: Python<'_>, deployment: &str) -> PyResult<Vec<Standing>> {
        self.request(deployment, None, false)?.standings(py)
    }

    /// The same as `standing`.
    fn standings(&self, py: Python<'_>, deployment: &str) -> PyResult<Vec<Standing>> {
        self.standing(py, deployment)
    }

    /// Returns the sorted ids of all deployments.
    #[getter]
    pub(crate) fn deployments(&self) -> Vec<String> {
        lock(&self.state).limits.deployments.keys().cloned().collect()
    }

    /// Returns whether this pod is ready for traffic: it runs alone or has discovered its peers.
    #[getter]
    fn ready(&self, py: Python<'_>) -> PyResult<bool> {
        match self.route(false)?.0 {
            Route::Local(limiter, _) => Ok(py.detach(|| limiter.status().ready)),
            Route::Remote(member) => background::wait(py, member.is_ready()),
        }
    }

    /// Joins the fleet. Omitted arguments fall back to environment variables, then to defaults.
    #[pyo3(signature = (
        *, seeds = None, listen = None, advertise = None, cluster = None, node = None, key_file = None,
        insecure = false, interval = None, patience = None, on_silence = None, first_window = None,
        state_dir = None
    ))]
    #[expect(clippy::too_many_arguments, reason = "they are keywords in Python")]
    fn join(
        &self,
        py: Python<'_>,
        seeds: Option<Vec<String>>,
        listen: Option<String>,
        advertise: Option<String>,
        cluster: Option<String>,
        node: Option<String>,
        key_file: Option<String>,
        insecure: bool,
        interval: Option<f64>,
        patience: Option<f64>,
        on_silence: Option<String>,
        first_window: Option<String>,
        state_dir: Option<PathBuf>,
    ) -> PyResult<()> {
        let interval = interval.map(|value| seconds("interval", value)).transpose()?;
        let patience = patience.map(|value| seconds("patience", value)).transpose()?;
        let passed = JoinArguments {
            seeds,
            listen,
            advertise,
            cluster,
            node,
            key_file,
            insecure,
            interval,
            patience,
            on_silence,
            first_window,
            state_dir,
        };
        let Some(joined) = self.start(py, Settings::read(&passed).map_err(PyValueError::new_err)?)? else {
            return Ok(());
        };
        if let Some(member) = joined.member.get() {
            background::wait(py, member.joined())??;
        }
        if joined.membership.settings.has_successor() {
            py.import("quotum._shutdown")?.call_method0("install")?;
        }
        let mut state = lock(&self.state);
        (state.local, state.joined) = (None, Some(joined));
        Ok(())
    }

    /// Leaves the fleet and transfers unused quota to peers. Returns whether all peers replied in time.
    #[pyo3(signature = (timeout = 10.0))]
    fn leave(&self, py: Python<'_>, timeout: f64) -> PyResult<bool> {
        self.leaving(seconds("timeout", timeout)?).map_or(Ok(true), |left| background::wait(py, left))
    }

    /// As `leave`, awaited in asyncio.
    #[pyo3(signature = (timeout = 10.0))]
    fn leave_async<'py>(&self, py: Python<'py>, timeout: f64) -> PyResult<Bound<'py, PyAny>> {
        let Some(left) = self.leaving(seconds("timeout", timeout)?) else { return background::ready(py, Ok(true)) };
        background::awaitable(py, async move { Ok(left.await) })
    }

    fn __enter__(slf: PyRef<'_, Self>) -> PyRef<'_, Self> {
        slf
    }

    #[pyo3(signature = (*_error))]
    fn __exit__(&self, py: Python<'_>, _error: &Bound<'_, pyo3::types::PyTuple>) -> PyResult<()> {
        self.leave(py, LEAVE_TIMEOUT.as_secs_f64()).map(drop)
    }

    fn __aenter__<'py>(slf: Bound<'py, Self>, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        background::ready(py, Ok(slf))
    }

    #[pyo3(signature = (*_error))]
    fn __aexit__<'py>(&self, py: Python<'py>, _error: &Bound<'_, pyo3::types::PyTuple>) -> PyResult<Bound<'py, PyAny>> {
        // The awaited value must be falsy, or Python would suppress an exception raised in the `async with` block.
        let Some(left) = self.leaving(LEAVE_TIMEOUT) else { return background::ready(py, Ok(())) };
        background::awaitable(py, async move {
            left.await;
            Ok(())
        })
    }

    fn __repr__(&self) -> String {
        format!("<quotum.Limiter of {:?}>", self.deployments())
    }
}

/// Parses the `mode` argument: `"strict"`, `"observe"` or `{"elastic": 0.05}`.
fn mode_of(value: &Bound<'_, PyAny>) -> PyResult<Mode> {
    let invalid = || PyValueError::new_err("invalid mode. Use \"strict\", \"observe\" or {\"elastic\": 0.05}");
    if let Ok(name) = value.extract::<String>() {
        return match name.as_str() {
            "strict" => Ok(Mode::Strict),
            "observe" => Ok(Mode::Observe),
            _ => Err(invalid()),
        };
    }
    let beta: f64 = value.get_item("elastic").and_then(|beta| beta.extract()).map_err(|_| invalid())?;
    let mode = Mode::Elastic { beta };
    mode.parse().map_err(PyValueError::new_err)?;
    Ok(mode)
}
