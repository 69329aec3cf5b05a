//! The native side of `Limiter.slot` and `Caller.slot`, which limit requests in flight.
//!
//! Invariant: unlike a permit, a slot is released when it is garbage-collected. No window would ever free it.

use std::sync::Mutex;
use std::task::Poll;
use std::time::Duration;

use pyo3::exceptions::{PyRuntimeError, PyValueError};
use pyo3::prelude::*;

use crate::background::{self, Pending};
use crate::limiter::{Limiter, Metering};
use crate::pod::lease::Lease;
use crate::pod::member::not_reserved;
use crate::pod::message::SlotTarget;
use crate::process::{PerProcess, lock};
use crate::quota::seconds;

/// A slot of a limiter in this process, or of the pod's limiter.
#[derive(Debug)]
#[expect(dead_code, reason = "dropping the values releases the slots")]
pub(crate) enum AnySlot {
    Local(quotum::Slot),
    Pod(Lease),
}

/// An acquired slot.
#[pyclass(name = "HeldSlot", module = "quotum", frozen)]
#[derive(Debug)]
pub(crate) struct HeldSlot(Mutex<Option<PerProcess<AnySlot>>>);

impl From<AnySlot> for HeldSlot {
    fn from(slot: AnySlot) -> Self {
        Self(Mutex::new(Some(PerProcess::new(slot))))
    }
}

#[pymethods]
impl HeldSlot {
    /// Releases the slot. Further calls, and calls in a forked child, do nothing.
    fn release(&self) {
        let slot = lock(&self.0).take();
        drop(slot);
    }
}

/// The limit from which a `quotum.Slot` acquires.
#[pyclass(name = "SlotSource", module = "quotum", frozen)]
#[derive(Debug)]
pub(crate) struct SlotSource {
    limiter: Py<Limiter>,
    target: SlotTarget,
    wait: Option<Duration>,
}

pub(crate) fn no_slots(subject: &str) -> PyErr {
    PyValueError::new_err(format!(
        "{subject} has no limit on requests in flight. Add max_parallel_requests to its limits"
    ))
}

/// Returns a `quotum.Slot` for a limit.
pub(crate) fn context_manager<'py>(
    limiter: &Bound<'py, Limiter>,
    target: SlotTarget,
    wait: Option<f64>,
) -> PyResult<Bound<'py, PyAny>> {
    let wait = wait.map(|wait| seconds("wait", wait)).transpose()?;
    let source = SlotSource { limiter: limiter.clone().unbind(), target, wait };
    limiter.py().import("quotum._slot")?.call_method1("Slot", (source,))
}

#[pymethods]
impl SlotSource {
    fn acquire(&self, py: Python<'_>) -> PyResult<HeldSlot> {
        let mut acquiring = self.acquiring()?;
        match background::poll_once(py, &mut acquiring)? {
            Poll::Ready(slot) => slot,
            Poll::Pending => background::wait(py, acquiring)?,
        }
    }

    fn acquire_async<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let mut acquiring = self.acquiring()?;
        match background::poll_once(py, &mut acquiring)? {
            Poll::Ready(slot) => background::ready(py, slot),
            Poll::Pending => background::awaitable(py, acquiring),
        }
    }
}

impl SlotSource {
    fn acquiring(&self) -> PyResult<Pending<HeldSlot>> {
        let metering = self.limiter.get().metering()?;
        let target = self.target.clone();
        let wait = self.wait;
        if matches!(metering, Metering::Local(..)) && wait.is_some_and(|wait| !wait.is_zero()) {
            return Err(PyRuntimeError::new_err(
                "this limiter cannot queue requests, because it has not joined. Call join() before the first \
                 reservation, or remove wait=",
            ));
        }

        Ok(Box::pin(async move {
            let slot = match metering {
                Metering::Local(limiter, _) => {
                    target.acquire(&limiter, &Mutex::default(), wait).await.map(AnySlot::Local)
                }
                Metering::Pod(member) => member.slot(target, wait).await.map(AnySlot::Pod),
            };
            slot.map(HeldSlot::from).map_err(|reply| not_reserved(*reply))
        }))
    }
}
