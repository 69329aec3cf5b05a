//! Conversion of a rejection to `quotum.Denied`. `retry_after` is `None` exactly if the request can never be admitted.

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use pyo3::types::PyDict;

use crate::pod::message::Refusal;

/// Returns the exception for a rejection. It can be called from any thread.
pub(crate) fn denied(refusal: Refusal) -> PyErr {
    let build = |py: Python<'_>| -> PyResult<PyErr> {
        let attributes = PyDict::new(py);
        attributes.set_item("deployment", refusal.deployment)?;
        attributes.set_item("reason", refusal.reason)?;
        attributes.set_item("retry_after", refusal.retry_after)?;
        attributes.set_item("limit", refusal.limit)?;
        attributes.set_item("unit", refusal.unit)?;
        attributes.set_item("remaining", refusal.remaining)?;

        py.import("quotum._denied")?
            .getattr("Denied")?
            .call((refusal.message,), Some(&attributes))
            .map(PyErr::from_value)
    };

    let error = Python::try_attach(|py| build(py).unwrap_or_else(|error| error));
    error.unwrap_or_else(|| PyRuntimeError::new_err("the Python interpreter has shut down"))
}
