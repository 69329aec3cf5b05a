//! Python's `Limiter`.
//!
//! Before `join()`, its quota belongs to the process that first reserved, and a forked child cannot spend it. After
//! `join()`, the quota belongs to the pod: one worker process (the owner) runs the limiter, and all others, forked or
//! not, reserve through it.

mod methods;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use pyo3::exceptions::{PyKeyError, PyRuntimeError, PyValueError};
use pyo3::prelude::*;
use quotum::Preset;
use quotum::ledger::DEFAULT_CLASS;
use quotum::pod::environment;

use crate::pod::direct::{Source, class_handle};
use crate::pod::identity::{Membership, warn_if_used_again};
use crate::pod::member::Member;
use crate::pod::message::{Limits, Target};
use crate::pod::metered::Deployments;
use crate::process::{PerProcess, lock};
use crate::request::{Location, Request};
use crate::settings::{self, Settings};

/// A `wait` longer than this means that requests should queue for quota, which works only after `join()`.
const QUEUES_ABOVE: Duration = Duration::from_millis(250);

/// One limiter for all deployments of a process.
#[pyclass(name = "Limiter", module = "quotum", frozen)]
#[derive(Debug)]
pub(crate) struct Limiter {
    /// Locked only with the GIL held. Python forks with the GIL held too, so a child never inherits this locked.
    state: Mutex<State>,
    /// The `wait` that the program has set. Without one, wrapped clients wait for refunds in a burst.
    pub(crate) wait: Option<Duration>,
    /// Whether its `wait` lets requests queue for quota.
    queues: bool,
    preset: Preset,
    /// Whether the argument or the variable named the preset when this limiter was created.
    has_own_preset: bool,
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
    /// Returns the limiter that is used before `join()`. A forked child builds its own, if its parent has not reserved.
    fn local(&mut self) -> PyResult<quotum::Limiter> {
        self.check_process()?;
        if let Some(limiter) = self.local.as_ref().and_then(PerProcess::get) {
            return Ok(limiter.clone());
        }

        let limiter = build(&self.limits)?;
        self.local = Some(PerProcess::new(limiter.clone()));
        Ok(limiter)
    }

    /// Fails in a forked child whose parent has already reserved, because both would spend the same quota.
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
        let mut guard = lock(&self.state);
        let state = &mut *guard;
        if let Some(joined) = &mut state.joined {
            let member = joined.member(&state.limits)?;
            let route = member.owned().map_or_else(|| Route::Remote(member), |(limiter, id)| Route::Local(limiter, id));
            return Ok((route, !joined.membership.settings.is_alone()));
        }

        let limiter = state.local()?;
        if reserves && !state.has_reserved {
            state.has_reserved = true;
            self.warn_of_unused_settings();

            let limits = state.limits.clone();
            // A warning runs Python code, which may switch threads.
            drop(guard);
            Python::attach(|py| warn_if_used_again(py, &limits))?;
        }
        // Id 0 stands for the limiter before `join()`. A pod's limiter never has that id.
        Ok((Route::Local(limiter, 0), false))
    }

    /// Warns of each setting that has no effect because the limiter has not joined.
    fn warn_of_unused_settings(&self) {
        let warn = |setting: &str| {
            eprintln!("quotum: {setting} is not used by this limiter. Call join() before the first reservation.");
        };
        if environment("QUOTUM_STATE_DIR").is_some() {
            warn("QUOTUM_STATE_DIR");
        }
        if self.wait.is_some() && self.queues {
            warn("`wait`");
        }
        if self.preset == Preset::NeverExceed {
            eprintln!(
                "quotum: despite the preset never_exceed, this limiter can spend its limits again after a restart. \
                 Call join() with seeds or state_dir before the first reservation."
            );
        }
    }

    /// Returns where slots and wrapped clients' requests are reserved. After `join()` that is always the pod, even in
    /// the owner, because all workers share its table of slots and its usage estimates.
    pub(crate) fn metering(&self) -> PyResult<Metering> {
        let (route, _) = self.route(true)?;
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

    pub(crate) fn provider_of(&self, id: &str) -> Option<String> {
        lock(&self.state).limits.deployments.get(id)?.provider.clone()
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
        // The default class need not be listed, but it exists only if the limiter has classes.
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
        let location = match route {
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

        let may_wait = has_peers || self.queues;
        Ok(Request { name: deployment.to_owned(), location, may_wait })
    }

    /// Starts to join the fleet in the background. Returns `None` if the limiter can stay as it is, for example because
    /// it joined before a fork.
    fn start(&self, py: Python<'_>, settings: Settings) -> PyResult<Option<Joined>> {
        let starter = py.import("multiprocessing")?.call_method0("parent_process")?;
        let starter = starter.getattr_opt("pid")?.map(|pid| pid.extract()).transpose()?;

        let mut state = lock(&self.state);
        state.check_process()?;
        // Settings have a successor if unused quota is passed on at exit, to other pods or through a state directory.
        // A limiter that has joined without one can join again, but only with settings that have one.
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

        for deployment in state.limits.deployments.values_mut() {
            deployment.takes_over = settings.takes_over();
        }

        let has_default_wait = self.wait.is_none() && !self.has_own_preset;
        let membership = Membership::new(settings, &state.limits, has_default_wait, starter);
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
