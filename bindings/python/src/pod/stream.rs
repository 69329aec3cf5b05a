//! Reader of the stream that LiteLLM sends to a client. After a stop, LiteLLM's own usage mixes reports with guesses.

use std::sync::Arc;

use pyo3::prelude::*;
use quotum::layer::{Dialect, Report, Tally, Usage};

/// The text and the usage in a stream so far. LiteLLM writes the data of each event on one line.
#[pyclass(name = "StreamTally", module = "quotum")]
pub(crate) struct StreamTally {
    dialect: Arc<dyn Dialect>,
    line: Vec<u8>,
    tally: Tally,
    #[pyo3(get)]
    text_bytes: u64,
    #[pyo3(get)]
    has_events: bool,
    /// Whether the last event has arrived, and no error before it.
    #[pyo3(get)]
    is_complete: bool,
    has_failed: bool,
}

#[pymethods]
impl StreamTally {
    #[new]
    fn new(api: &str) -> Self {
        Self {
            dialect: super::body::dialect(api),
            line: Vec::new(),
            tally: Tally::default(),
            text_bytes: 0,
            has_events: false,
            is_complete: false,
            has_failed: false,
        }
    }

    /// Reads a chunk of the body, which may end anywhere.
    fn read(&mut self, chunk: &[u8]) {
        for part in chunk.split_inclusive(|byte| *byte == b'\n') {
            self.line.extend_from_slice(part);
            if part.ends_with(b"\n") {
                self.read_line();
                self.line.clear();
            }
        }
    }

    /// The prompt's tokens and the cached ones among them, if the stream has reported them. Zero is no report.
    #[getter]
    fn prompt(&self) -> Option<(u64, u64)> {
        self.tally.prompt().filter(|prompt| *prompt > 0)?;
        // A tally has no usage until it has an output.
        let Report::Told(zero) = Usage { prompt: 0, cached: 0, completion: 0, total: 0 }.into() else { return None };
        zero.then(self.tally).usage().map(|usage| (usage.prompt, usage.cached))
    }
}

impl StreamTally {
    fn read_line(&mut self) {
        if self.has_failed {
            return;
        }
        let Some(data) = self.line.strip_prefix(b"data:") else { return };

        let event = self.dialect.event(data.trim_ascii());
        self.text_bytes = self.text_bytes.saturating_add(event.text_bytes);
        self.has_events = true;
        self.has_failed = event.failed;
        self.is_complete |= event.last && !event.failed;

        // `Lie` is an implausible report. It discards the earlier ones too.
        match event.report {
            Report::None => {}
            Report::Told(tally) => self.tally = self.tally.then(tally),
            Report::Lie => self.tally = Tally::default(),
        }
    }
}
