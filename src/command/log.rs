//! Logging setup: human-readable lines on a terminal, JSON otherwise.
//!
//! Invariant: a log that fails or blocks never stops the pod.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, IsTerminal, Write};

use quotum::config::{environment, ratelimit};
use quotum::pod::terminal;
use quotum::telemetry::LogOutput;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::fmt::format::debug_fn;

/// The log filter used when `RUST_LOG` is not set.
const DEFAULT_FILTER: &str = "info,chitchat=warn";

/// Writes JSON events to stderr with control characters escaped, because `kubectl logs` prints them to a terminal. Each
/// write is one complete event.
struct JsonLog;

impl Write for JsonLog {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        LogOutput::default().write_all(terminal::json(&String::from_utf8_lossy(event)).as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Starts logging to stderr: human-readable lines on a terminal, JSON otherwise.
///
/// If `is_ratelimit` is set, `LOG_LEVEL` and `LOG_FORMAT` override the defaults. Invalid values are ignored here and
/// reported when the configuration is loaded.
pub(crate) fn start(filter: Option<&str>, is_ratelimit: bool) {
    let variable = |name| if is_ratelimit { environment(name) } else { None };
    let usual = variable("LOG_LEVEL").and_then(|level| ratelimit::log_filter(&level)).unwrap_or(DEFAULT_FILTER);
    let is_terminal = io::stderr().is_terminal();
    let is_json = variable("LOG_FORMAT").and_then(|format| ratelimit::is_json_log(&format)).unwrap_or(!is_terminal);

    let read = filter.map(EnvFilter::try_new).transpose();
    // An invalid filter must not prevent the pod from starting.
    let (filter, filter_error) = match read {
        Ok(filter) => (filter, None),
        Err(error) => (None, Some(error)),
    };
    let filter = filter.unwrap_or_else(|| EnvFilter::new(usual));

    let logs = tracing_subscriber::fmt().with_env_filter(filter);
    // By default a failed log write is itself reported on stderr, which then panics. A full disk must not stop a pod.
    let logs = logs.log_internal_errors(false);
    let _ = if is_json {
        logs.json().flatten_event(true).with_writer(|| JsonLog).try_init()
    } else {
        let logs = if is_terminal { logs } else { logs.with_ansi(false) };
        let fields = debug_fn(|out, field, value| terminal::log_field(out, field.name(), value));
        logs.fmt_fields(fields.delimited(" ")).with_writer(LogOutput::default).try_init()
    };

    std::panic::set_hook(Box::new(log_panic));
    if let Some(error) = filter_error {
        tracing::warn!(event = "log_filter_refused", %error, "RUST_LOG is invalid; using the default filter {usual}");
    }
}

/// Prints the error that ends a pod, after its log.
pub(crate) fn fatal(what: std::fmt::Arguments<'_>) {
    LogOutput::fatal(&format!("{}\n", terminal::lines(&what.to_string())));
}

/// Replaces the default panic hook, which would block its thread on a stalled reader.
fn log_panic(panic: &std::panic::PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let backtrace = Backtrace::capture();

    let mut text = format!("thread '{}' {panic}\n", thread.name().unwrap_or("<unnamed>"));
    if backtrace.status() == BacktraceStatus::Captured {
        text += &backtrace.to_string();
    }

    // A panic of the main thread ends the process, so its text must be written before that.
    if thread.name() == Some("main") {
        LogOutput::fatal(&text);
    } else {
        let _ = LogOutput::default().write_all(text.as_bytes());
    }
}
