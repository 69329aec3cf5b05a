//! The process-wide background runtime, and blocking and asyncio waits for its tasks.
//!
//! Invariants: no thread starts before first use, and a forked child starts its own runtime. A result that has lost its
//! waiter is dropped, which refunds any reservation in it.

use std::pin::Pin;
use std::sync::{Arc, Mutex, Once};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use pyo3::BoundObject;
use pyo3::exceptions::PyRuntimeError;
use pyo3::gc::{PyTraverseError, PyVisit};
use pyo3::prelude::*;
use quotum::telemetry::LogOutput;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::debug_fn;
use tracing_subscriber::prelude::*;

use crate::poison::IgnorePoison;

/// How often a blocked thread checks for Ctrl-C.
const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How long background tasks get to stop at process exit.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(200);

/// The runtime and the id of the process that started it. Its threads do not survive a fork.
static RUNTIME: Mutex<Option<(u32, Runtime)>> = Mutex::new(None);

/// Returns this process's runtime, starting it if needed.
pub(crate) fn runtime() -> PyResult<Handle> {
    let mut runtime = RUNTIME.lock().ignore_poison();
    let pid = std::process::id();
    if let Some((owner_pid, runtime)) = runtime.as_ref()
        && *owner_pid == pid
    {
        return Ok(runtime.handle().clone());
    }

    let mut builder = Builder::new_multi_thread();
    let started = builder.worker_threads(1).thread_name("quotum").enable_all().build();
    let started = started
        .map_err(|error| PyRuntimeError::new_err(format!("cannot start quotum's background thread: {error}")))?;
    let handle = started.handle().clone();

    // Leak a runtime inherited from the parent: dropping it would join threads that do not exist here.
    std::mem::forget(runtime.replace((pid, started)));
    Ok(handle)
}

/// Sends the library's log to standard error: warnings and errors, or what `RUST_LOG` selects. Only the first call has
/// an effect.
pub(crate) fn start_log() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| {
        let selected = quotum::pod::environment("RUST_LOG").and_then(|text| {
            text.parse::<Targets>().inspect_err(|error| eprintln!("quotum: RUST_LOG is ignored: {error}")).ok()
        });
        let mut filter = selected.unwrap_or_default();
        if filter.default_level().is_none() {
            // `RUST_LOG` may be unset or name only other libraries. Keep the warnings, and the notices of the start.
            filter = filter
                .with_default(LevelFilter::WARN)
                .with_targets(["quotum::pod::alone", "quotum::join"].map(|target| (target, LevelFilter::INFO)));
        }

        let fields = debug_fn(|out, field, value| quotum::pod::terminal::log_field(out, field.name(), value));
        let lines = tracing_subscriber::fmt::layer().with_writer(LogOutput::default).with_ansi(false);
        let lines = lines.fmt_fields(fields.delimited(" "));
        let _ = tracing_subscriber::registry().with(lines).with(filter).try_init();
    });
}

/// Shuts the runtime down at process exit, so that no task calls into Python afterwards.
#[pyfunction]
pub(crate) fn stop() {
    let runtime = RUNTIME.lock().ignore_poison().take();
    match runtime {
        Some((pid, runtime)) if pid == std::process::id() => runtime.shutdown_timeout(SHUTDOWN_TIMEOUT),
        other => std::mem::forget(other),
    }
    LogOutput::finish();
}

/// A decision that may have to wait.
pub(crate) type Pending<T> = Pin<Box<dyn Future<Output = PyResult<T>> + Send>>;

/// Polls a decision once on the calling thread. Most complete immediately, which avoids a switch to the background
/// thread.
pub(crate) fn poll_once<T: Send>(py: Python<'_>, pending: &mut Pending<T>) -> PyResult<Poll<PyResult<T>>> {
    let runtime = runtime()?;
    Ok(py.detach(|| {
        let _entered = runtime.enter();
        pending.as_mut().poll(&mut Context::from_waker(Waker::noop()))
    }))
}

/// Blocks on a future with the GIL released. Ctrl-C cancels the future.
pub(crate) fn wait<T: Send + 'static>(py: Python<'_>, future: impl Future<Output = T> + Send + 'static) -> PyResult<T> {
    let runtime = runtime()?;
    let task = runtime.spawn(future);
    let abort = task.abort_handle();
    let (done, mut result) = oneshot::channel();
    runtime.spawn(async move { done.send(task.await) });

    // Python runs signal handlers only when asked to, so wait in short steps and check for Ctrl-C between them.
    loop {
        let polled =
            py.detach(|| runtime.block_on(async { tokio::time::timeout(SIGNAL_CHECK_INTERVAL, &mut result).await }));
        match polled {
            Ok(Ok(Ok(value))) => return Ok(value),
            Ok(_) => {
                return Err(PyRuntimeError::new_err(
                    "quotum's background task ended unexpectedly. Nothing is reserved",
                ));
            }
            Err(_) => py.check_signals().inspect_err(|_| abort.abort())?,
        }
    }
}

/// Runs `future` in the background and returns an asyncio future for its result on the running event loop.
///
/// If the asyncio future is cancelled, `future` or its result is dropped.
pub(crate) fn awaitable<'py, T>(
    py: Python<'py>,
    future: impl Future<Output = PyResult<T>> + Send + 'static,
) -> PyResult<Bound<'py, PyAny>>
where
    T: for<'a> IntoPyObject<'a> + Send + 'static,
{
    resolve_later(new_future(py)?, future)
}

fn new_future(py: Python<'_>) -> PyResult<Bound<'_, PyAny>> {
    py.import("asyncio")?.call_method0("get_running_loop")?.call_method0("create_future")
}

/// As [`awaitable`], with an asyncio future that the caller has created.
pub(crate) fn resolve_later<'py, T>(
    waiting: Bound<'py, PyAny>,
    future: impl Future<Output = PyResult<T>> + Send + 'static,
) -> PyResult<Bound<'py, PyAny>>
where
    T: for<'a> IntoPyObject<'a> + Send + 'static,
{
    let event_loop = waiting.call_method0("get_loop")?.unbind();
    let shared = waiting.clone().unbind();

    let task = runtime()?.spawn(async move {
        let result = future.await;
        // Taking the GIL fails if the interpreter is shutting down. The result is then dropped.
        Python::try_attach(|py| {
            let result: Converted = Box::new(move |py| convert(py, result));
            let result = Arc::new(Mutex::new(Some(result)));
            let delivery = Delivery { waiting: shared, result: result.clone() };

            // A closing loop may accept the callback and never run it, so drop the result here if the loop is closed.
            let _ = event_loop.call_method1(py, "call_soon_threadsafe", (delivery,));
            let is_closed = event_loop.call_method0(py, "is_closed").and_then(|is_closed| is_closed.extract(py));
            if is_closed.unwrap_or(true) {
                drop(take_result(&result));
            }
        });
    });

    waiting.call_method1("add_done_callback", (Abort(task.abort_handle()),))?;
    Ok(waiting)
}

/// The done callback of an asyncio future. It takes a cancelled request out of the queue.
#[pyclass(frozen)]
struct Abort(AbortHandle);

#[pymethods]
impl Abort {
    fn __call__(&self, _future: &Bound<'_, PyAny>) {
        self.0.abort();
    }
}

/// Returns an already completed asyncio future.
pub(crate) fn ready<'py, T>(py: Python<'py>, result: PyResult<T>) -> PyResult<Bound<'py, PyAny>>
where
    T: IntoPyObject<'py>,
{
    resolve(new_future(py)?, result)
}

/// Completes an asyncio future, and returns it.
pub(crate) fn resolve<'py, T>(waiting: Bound<'py, PyAny>, result: PyResult<T>) -> PyResult<Bound<'py, PyAny>>
where
    T: IntoPyObject<'py>,
{
    match convert(waiting.py(), result) {
        Ok(value) => waiting.call_method1("set_result", (value,))?,
        Err(error) => waiting.call_method1("set_exception", (error,))?,
    };
    Ok(waiting)
}

fn convert<'py, T: IntoPyObject<'py>>(py: Python<'py>, result: PyResult<T>) -> PyResult<Py<PyAny>> {
    let object = result?.into_pyobject(py).map_err(Into::into)?;
    Ok(object.into_any().unbind())
}

/// Deferred conversion of a result to a Python object. It runs only if the asyncio future was not cancelled.
type Converted = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

/// The event loop callback that completes an asyncio future with a background result.
#[pyclass(frozen)]
struct Delivery {
    waiting: Py<PyAny>,
    result: Arc<Mutex<Option<Converted>>>,
}

fn take_result(result: &Mutex<Option<Converted>>) -> Option<Converted> {
    result.lock().ignore_poison().take()
}

#[pymethods]
impl Delivery {
    /// Lets Python's garbage collector break the cycle loop -> callback -> future -> loop if the loop is never closed.
    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.waiting)
    }

    fn __call__(&self, py: Python<'_>) -> PyResult<()> {
        // If the future was cancelled, returning drops the result, which refunds its reservation.
        let result = take_result(&self.result);
        let is_wanted = !self.waiting.call_method0(py, "done")?.extract::<bool>(py)?;
        if !is_wanted {
            return Ok(());
        }
        let Some(result) = result else { return Ok(()) };

        match result(py) {
            Ok(value) => self.waiting.call_method1(py, "set_result", (value,))?,
            Err(error) => self.waiting.call_method1(py, "set_exception", (error,))?,
        };
        Ok(())
    }
}
