//! The methods of `Limiter` that Python sees.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyDict;
use quotum::Preset;
use quotum::layer::Reserve;

use super::{Limiter, Route, State, build};
use crate::background;
use crate::callers::Callers;
use crate::exchange::Gate;
use crate::limits::{self, Parsed};
use crate::permit::{Permit, cost};
use crate::pod::identity::warn_of_repeat;
use crate::pod::member::LEAVE_TIMEOUT;
use crate::pod::message::{Deployment, Limits, Mode, SlotTarget, Template};
use crate::process::lock;
use crate::quota::{Standing, seconds};
use crate::settings::{JoinArguments, Settings};
use crate::slot::{self, no_slots};

#[pymethods]
impl Limiter {
    #[new]
    #[pyo3(signature = (deployments, *, mode = None, wait = None, edge = 0.05, classes = None, preset = None))]
    #[pyo3(text_signature = "(deployments, *, mode=None, wait=5.0, edge=0.05, classes=None, preset=None)")]
    fn new(
        deployments: &Bound<'_, PyDict>,
        mode: Option<&Bound<'_, PyAny>>,
        wait: Option<f64>,
        edge: f64,
        classes: Option<BTreeMap<String, Bound<'_, PyAny>>>,
        preset: Option<String>,
    ) -> PyResult<Self> {
        let has_own_preset = preset.is_some() || quotum::pod::environment("QUOTUM_PRESET").is_some();
        let preset =
            JoinArguments { preset, ..JoinArguments::default() }.read_preset().map_err(PyValueError::new_err)?;
        let mode = mode.map_or(Ok(Mode::Strict), mode_of)?;
        let own_wait = wait.map(|wait| seconds("wait", wait)).transpose()?;
        let wait = own_wait.unwrap_or(preset.policy().wait);
        let edge = seconds("edge", edge)?;
        let (classes, guarantees) = crate::classes::read(classes.unwrap_or_default())?;

        let takes_over = preset == Preset::WholeLimit;

        let mut limits = Limits::default();
        for (id, quotas) in deployments {
            let id: String = id.extract()?;
            let Parsed { quotas, max_parallel_requests, provider, .. } =
                limits::parse(&id, &quotas)?.with_providers_windows(&id, edge)?;
            let classes = classes.clone();
            let guarantees = guarantees.clone();
            limits.deployments.insert(
                id,
                Deployment {
                    quotas,
                    max_parallel_requests,
                    mode,
                    wait,
                    edge,
                    classes,
                    guarantees,
                    provider,
                    takes_over,
                },
            );
        }

        // Build a throwaway limiter so that invalid arguments raise here.
        build(&limits)?;
        Ok(Self {
            wait: own_wait,
            queues: wait > super::QUEUES_ABOVE,
            preset,
            has_own_preset,
            state: Mutex::new(State {
                limits,
                local: None,
                has_reserved: false,
                wrapped: Arc::default(),
                joined: None,
            }),
        })
    }

    /// Reserves from this pod's local quota. Never waits. If peers have enough, a rejection fetches quota for later calls.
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
        let request = self.request(deployment, priority, true)?;
        let cost = cost([tokens, input_tokens, output_tokens], requests, None)?;
        request.acquire(py, cost, false)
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
        let request = self.request(deployment, priority, true)?;
        let cost = cost([tokens, input_tokens, output_tokens], requests, None)?;
        request.acquire(py, cost, true)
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
        let request = self.request(deployment, priority, true)?;
        let cost = cost([tokens, input_tokens, output_tokens], requests, None)?;
        request.acquire_async(py, cost)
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
    #[pyo3(signature = (client, deployment = None, *, priority = None, reserve = None, stream_options = true))]
    #[pyo3(text_signature = "($self, client, deployment=None, *, priority=None, reserve='auto', stream_options=True)")]
    fn wrap<'py>(
        slf: &Bound<'py, Self>,
        client: &Bound<'py, PyAny>,
        deployment: Option<String>,
        priority: Option<String>,
        reserve: Option<&str>,
        stream_options: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let this = slf.get();
        this.check_class(priority.as_deref())?;
        if let Some(id) = &deployment {
            this.check_deployment(id)?;
        }
        let reserve = reserve
            .map_or(Ok(Reserve::default_for(this.preset)), |name| serde_json::from_value(name.into()))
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
        let Parsed { quotas, max_parallel_requests, provider: None, .. } = limits::parse(&each, limits)? else {
            return Err(PyValueError::new_err(
                "provider applies only to a deployment. Remove it from a caller's limits",
            ));
        };
        let template = Template { each, quotas, max_parallel_requests, at_most };

        let state = &mut *lock(&slf.get().state);
        if let Some(joined) = &state.joined {
            joined.membership.settings.check_storage(std::slice::from_ref(&template)).map_err(PyValueError::new_err)?;
        }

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
        let (route, _) = self.route(false)?;
        match route {
            Route::Local(limiter, _) => Ok(py.detach(|| limiter.status().ready)),
            Route::Remote(member) => background::wait(py, member.is_ready()),
        }
    }

    /// Joins the fleet. Omitted arguments fall back to environment variables, then to defaults.
    #[pyo3(signature = (
        *, seeds = None, listen = None, advertise = None, cluster = None, node = None, key_file = None,
        insecure = false, interval = None, patience = None, on_silence = None, first_window = None,
        state_dir = None, lost_pods = None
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
        lost_pods: Option<String>,
    ) -> PyResult<()> {
        let interval = interval.map(|value| seconds("interval", value)).transpose()?;
        let patience = patience.map(|value| seconds("patience", value)).transpose()?;

        let passed = JoinArguments {
            preset: Some(self.preset.name().to_owned()),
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
            lost_pods,
            first_window,
            state_dir,
        };
        if !self.has_own_preset && JoinArguments::default().read_preset().map_err(PyValueError::new_err)? != self.preset
        {
            return Err(PyValueError::new_err(
                "QUOTUM_PRESET was set after this limiter was created. Set it earlier, or pass Limiter(..., preset=...)",
            ));
        }
        let settings = Settings::read(&passed).map_err(PyValueError::new_err)?;
        settings.check_storage(&lock(&self.state).limits.templates).map_err(PyValueError::new_err)?;

        let Some(joined) = self.start(py, settings)? else {
            return Ok(());
        };
        if let Some(member) = joined.member.get() {
            background::wait(py, member.joined())??;
        }

        let is_repeated = joined.membership.is_repeated;
        if is_repeated {
            tracing::info!(target: "quotum::join", "this limiter counts separately from this process's earlier ones");
        } else {
            tracing::info!(target: "quotum::join", "this limiter shares its limits with {}", joined.membership.shared_with);
        }

        if joined.membership.settings.has_successor() {
            py.import("quotum._shutdown")?.call_method0("install")?;
        }
        if self.queues {
            py.import("quotum._shutdown")?.call_method0("end_waiting_at_sigterm")?;
        }

        let mut state = lock(&self.state);
        state.local = None;
        state.joined = Some(joined);
        drop(state);
        if is_repeated { warn_of_repeat(py) } else { Ok(()) }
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
