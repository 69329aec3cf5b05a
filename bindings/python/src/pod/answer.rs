//! A provider's answer to LiteLLM, read by the rules that the proxy applies to a response.

use pyo3::prelude::*;
use pyo3::types::PyDict;
use quotum::layer::parts::{Background, OUTPUT_FIELDS, has_generated_text};
use quotum::layer::{AnthropicMessages, OpenAiChat, OpenAiResponses, ReadUsage, Report, Tally, Usage};

use super::json;
use super::message::Outcome;

/// Prompt, cached, completion and total tokens.
pub(super) type Tokens = (u64, u64, u64, u64);

/// The counts that an answer has reported, without those that are missing.
#[pyclass(name = "Answer", module = "quotum", frozen)]
#[derive(Debug)]
pub(crate) struct Answer {
    tally: Tally,
    /// Zero if the usage is complete, and `u64::MAX` if the provider is still generating it.
    #[pyo3(get)]
    text_bytes: u64,
}

#[pymethods]
impl Answer {
    /// `reports` are the usage objects in the order of their arrival. Only if the response `may_be_running` does its
    /// status count, because LiteLLM leaves the status of a stream that was stopped unchanged.
    #[new]
    #[pyo3(signature = (reports, response, may_be_running = false))]
    fn new(reports: Vec<Bound<'_, PyAny>>, response: &Bound<'_, PyAny>, may_be_running: bool) -> PyResult<Self> {
        if may_be_running && Background::is_running(&selected(response, &["status"])?) {
            return Ok(Self { tally: Tally::default(), text_bytes: u64::MAX });
        }

        // Most answers report their output, and their text is never read.
        let tally = tally_of(&reports)?;
        if tally.without_missing(true, true).usage().is_some() {
            return Ok(Self { tally: tally.without_missing(true, false), text_bytes: 0 });
        }

        let output = selected(response, &OUTPUT_FIELDS)?;
        let has_text = has_generated_text(&output);
        let text_bytes = if has_text { text_bytes(&output) } else { 0 };
        Ok(Self { tally: tally.without_missing(true, has_text), text_bytes })
    }

    /// The usage, unless a count is missing.
    #[getter]
    fn tokens(&self) -> Option<Tokens> {
        self.tally.usage().map(tokens)
    }

    #[getter]
    fn prompt(&self) -> Option<u64> {
        self.tally.prompt()
    }

    #[getter]
    fn cached(&self) -> u64 {
        self.tally.cached()
    }

    #[getter]
    fn output(&self) -> Option<u64> {
        self.tally.output()
    }

    /// Whether it has a count above zero or runs in the background. LiteLLM itself fills in zeros for absent usage.
    #[getter]
    fn is_informative(&self) -> bool {
        let has_count = self.tally.usage().is_some() || self.prompt().max(self.output()) > Some(0);
        has_count || self.text_bytes == u64::MAX
    }
}

impl Answer {
    pub(super) fn outcome(&self) -> Outcome {
        if let Some(Usage { prompt, cached, completion, total }) = self.tally.usage() {
            return Outcome::Used { prompt, cached, completion, total };
        }
        let text_bytes = self.text_bytes;
        Outcome::Incomplete { prompt: self.prompt(), cached: self.cached(), output: self.output(), text_bytes }
    }
}

pub(super) fn tokens(usage: Usage) -> Tokens {
    (usage.prompt, usage.cached, usage.completion, usage.total)
}

/// Merges usage objects in the format of any provider.
pub(super) fn tally_of(reports: &[Bound<'_, PyAny>]) -> PyResult<Tally> {
    let mut tally = Tally::default();
    for usage in reports.iter().filter(|usage| !usage.is_none()) {
        let response = [br#"{"usage":"#, &*json::serialize_objects(usage)?, b"}"].concat();
        match OpenAiChat.report(&response) {
            Report::None => {}
            // LiteLLM adds a usage of zero to some chunks that have none.
            Report::Told(later) if tally != Tally::default() && later.usage().is_some_and(|it| it.total == 0) => {}
            Report::Told(later) => tally = tally.then(later),
            // An implausible report discards the earlier ones too.
            Report::Lie => tally = Tally::default(),
        }
    }
    Ok(tally)
}

/// Returns these fields of a response as a JSON object.
fn selected(response: &Bound<'_, PyAny>, names: &[&str]) -> PyResult<Vec<u8>> {
    let selection = PyDict::new(response.py());
    if let Some(fields) = json::fields(response)? {
        for name in names {
            if let Some(field) = fields.get_item(name)? {
                selection.set_item(name, field)?;
            }
        }
    }
    json::serialize_objects(&selection)
}

/// Returns an upper bound on the generated tokens. A dialect counts all bytes of a response that is not in its format.
fn text_bytes(output: &[u8]) -> u64 {
    let dialects: [&dyn ReadUsage; 3] = [&OpenAiChat, &AnthropicMessages, &OpenAiResponses];
    dialects.iter().map(|dialect| dialect.text_bytes(output)).min().unwrap_or(0)
}
