//! Reader of the stream that LiteLLM sends to a client. After a stop, LiteLLM's own usage mixes reports with guesses.

use std::sync::Arc;

use pyo3::prelude::*;
use quotum::layer::{Dialect, Report, Tally, Usage};

/// The bytes that are kept before they are parsed. Only a stream that ends early is asked for its figures, so most
/// streams are never parsed.
const MAX_UNREAD: usize = 256 * 1_024;

/// The text and the usage in a stream so far. LiteLLM writes the data of each event on one line.
#[pyclass(name = "StreamTally", module = "quotum")]
pub(crate) struct StreamTally {
    dialect: Arc<dyn Dialect>,
    unread: Vec<u8>,
    tally: Tally,
    text_bytes: u64,
    has_events: bool,
    is_complete: bool,
    has_failed: bool,
}

#[pymethods]
impl StreamTally {
    #[new]
    fn new(api: &str) -> Self {
        Self {
            dialect: super::body::dialect(api),
            unread: Vec::new(),
            tally: Tally::default(),
            text_bytes: 0,
            has_events: false,
            is_complete: false,
            has_failed: false,
        }
    }

    /// Takes a chunk of the body, which may end anywhere.
    fn read(&mut self, chunk: &[u8]) {
        self.unread.extend_from_slice(chunk);
        if self.unread.len() > MAX_UNREAD && chunk.contains(&b'\n') {
            self.parsed();
        }
    }

    #[getter]
    fn text_bytes(&mut self) -> u64 {
        self.parsed().text_bytes
    }

    #[getter]
    fn has_events(&mut self) -> bool {
        self.parsed().has_events
    }

    /// Whether the last event has arrived, and no error before it.
    #[getter]
    fn is_complete(&mut self) -> bool {
        self.parsed().is_complete
    }

    /// The prompt's tokens and the cached ones among them, if the stream has reported them. Zero is no report.
    #[getter]
    fn prompt(&mut self) -> Option<(u64, u64)> {
        self.parsed().tally.prompt().filter(|prompt| *prompt > 0)?;
        // A tally has no usage until it has an output.
        let Report::Told(zero) = Usage { prompt: 0, cached: 0, completion: 0, total: 0 }.into() else { return None };
        zero.then(self.tally).usage().map(|usage| (usage.prompt, usage.cached))
    }
}

impl StreamTally {
    /// Parses every complete line that has arrived.
    fn parsed(&mut self) -> &Self {
        for line in std::mem::take(&mut self.unread).split_inclusive(|byte| *byte == b'\n') {
            if line.ends_with(b"\n") {
                self.read_line(line);
            } else {
                self.unread = line.to_vec();
            }
        }
        self
    }

    fn read_line(&mut self, line: &[u8]) {
        if self.has_failed {
            return;
        }
        let Some(data) = line.strip_prefix(b"data:") else { return };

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
