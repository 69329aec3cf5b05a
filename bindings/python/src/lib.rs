//! Python bindings for quotum: the `Limiter` class and the native side of the LiteLLM callback.
//!
//! Invariants: the GIL is never held while waiting. No background thread starts before first use, so a process may
//! safely fork until then.

mod background;
mod callers;
mod classes;
mod commands;
mod denied;
mod draining;
mod exchange;
mod limiter;
mod limits;
mod permit;
mod platform;
mod pod;
mod poison;
mod private_dir;
mod process;
mod quota;
mod request;
mod settings;
mod slot;

use pyo3::prelude::*;

/// The native part of the package.
#[pymodule]
fn _quotum(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_class::<callers::Caller>()?;
    module.add_class::<callers::Callers>()?;
    module.add_class::<exchange::Exchange>()?;
    module.add_class::<exchange::Gate>()?;
    module.add_class::<limiter::Limiter>()?;
    module.add_class::<permit::Permit>()?;
    module.add_class::<pod::python::Pod>()?;
    module.add_class::<pod::body::Body>()?;
    module.add_class::<pod::answer::Answer>()?;
    module.add_class::<pod::stream::StreamTally>()?;
    module.add_class::<quota::Quota>()?;
    module.add_class::<quota::Standing>()?;
    module.add_class::<slot::HeldSlot>()?;
    module.add_class::<slot::SlotSource>()?;

    module.add_function(wrap_pyfunction!(background::stop, module)?)?;
    module.add_function(wrap_pyfunction!(commands::status_command, module)?)?;
    module.add_function(wrap_pyfunction!(commands::budget_command, module)?)?;
    module.add_function(wrap_pyfunction!(commands::forget_command, module)?)?;
    module.add_function(wrap_pyfunction!(pod::election::leave_all, module)?)?;
    module.add_function(wrap_pyfunction!(draining::end_waiting, module)?)?;
    Ok(())
}
