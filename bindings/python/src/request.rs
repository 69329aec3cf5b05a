//! A request to reserve from a deployment's or a caller's limit, in this process or through the worker that runs the
//! pod's limiter.

use std::sync::Arc;

use pyo3::prelude::*;
use pyo3::types::IntoPyDict;

use crate::background;
use crate::denied::denied;
use crate::permit::{Permit, Reservation, Reserved};
use crate::pod::direct::Source;
use crate::pod::member::Member;
use crate::pod::message::Cost;
use crate::pod::message::{Call, Target};
use crate::quota::Standing;

/// Where a limit is enforced: in this process, or in the worker that runs the pod's limiter.
pub(crate) enum Location {
    Local(Source),
    Remote(Arc<Member>, Target),
}

pub(crate) struct Request {
    /// The name that the resulting permit reports as `Permit.deployment`.
    pub(crate) name: String,
    pub(crate) location: Location,
    /// Whether there is anything to wait for: a transfer from other pods, or a turn in the queue.
    pub(crate) may_wait: bool,
}

impl Request {
    /// Reserves `cost`. With `waits`, it blocks for a quota transfer from peers if this pod has too little.
    pub(crate) fn acquire(self, py: Python<'_>, cost: Cost, waits: bool) -> PyResult<Permit> {
        let waits = waits && self.may_wait;
        let reserved = match &self.location {
            Location::Local(source) if !waits => {
                let held = py.detach(|| source.try_acquire(cost)).map_err(|refusal| denied(*refusal))?;
                Reserved { reservation: Reservation::Local(held), name: self.name, cost }
            }
            _ => background::wait(py, self.reserve(cost, waits))??,
        };
        Ok(reserved.into())
    }

    pub(crate) fn acquire_async(self, py: Python<'_>, cost: Cost) -> PyResult<Bound<'_, PyAny>> {
        let waits = self.may_wait;
        let keywords = [("loop", py.import("asyncio")?.call_method0("get_running_loop")?)].into_py_dict(py)?;
        let waiting = py.import("quotum._acquiring")?.call_method("Acquiring", (), Some(&keywords))?;
        match self.location {
            Location::Local(_) if !waits => background::resolve(waiting, self.acquire(py, cost, false)),
            _ => background::resolve_later(waiting, self.reserve(cost, waits)),
        }
    }

    pub(crate) fn standings(self, py: Python<'_>) -> PyResult<Vec<Standing>> {
        match self.location {
            Location::Local(source) => Ok(py.detach(|| source.standings())),
            Location::Remote(member, target) => background::wait(py, member.standings(target))?,
        }
    }

    async fn reserve(self, cost: Cost, waits: bool) -> PyResult<Reserved> {
        let reservation = match self.location {
            Location::Local(source) => {
                Reservation::Local(source.acquire(cost).await.map_err(|refusal| denied(*refusal))?)
            }
            Location::Remote(member, target) => {
                Reservation::Remote(Box::new(member.reserve(Call::Reserve { target, cost, waits }).await?))
            }
        };
        Ok(Reserved { reservation, name: self.name, cost })
    }
}
