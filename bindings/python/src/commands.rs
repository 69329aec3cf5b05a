//! The commands of `python -m quotum`. They print to the process's standard output, as the `quotum` binary does.

use std::fmt::Display;

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use quotum::pod::commands::client::default_address;
use quotum::pod::commands::{budget, forget, status};
use quotum::pod::terminal;

use crate::background;

/// Runs `quotum status`. Raises `RuntimeError` if it fails.
#[pyfunction]
pub(crate) fn status_command(
    py: Python<'_>,
    admin: Option<String>,
    as_json: bool,
    watch: bool,
    check: bool,
) -> PyResult<()> {
    let admin = admin.unwrap_or_else(default_address);
    let command = async move {
        if check { status::check(&admin).await } else { status::show_status(&admin, as_json, watch).await }
    };
    background::wait(py, command)?.map_err(failure)
}

/// Runs `quotum forget` for one replica, or for all that are unreachable. Raises `RuntimeError` if it fails.
#[pyfunction]
pub(crate) fn forget_command(py: Python<'_>, admin: Option<String>, replica: Option<String>) -> PyResult<()> {
    let admin = admin.unwrap_or_else(default_address);
    let command = async move { forget::run(replica.as_deref(), &admin).await };
    background::wait(py, command)?.map_err(failure)
}

/// Runs `quotum budget`. `options` is a JSON object of its arguments. Raises `RuntimeError` if it fails.
#[pyfunction]
pub(crate) fn budget_command(py: Python<'_>, admin: Option<String>, options: &str) -> PyResult<()> {
    let admin = admin.unwrap_or_else(default_address);
    // An error in a `Value` has no line and column, which would mean nothing to the user.
    let options = serde_json::from_str(options).and_then(serde_json::from_value).map_err(failure)?;
    background::wait(py, async move { budget::run(options, &admin).await })?.map_err(failure)
}

fn failure(error: impl Display) -> PyErr {
    PyRuntimeError::new_err(terminal::lines(&format!("{error:#}")))
}
