//! The facts about a response that its charge depends on: what it showed, and how it ended.

use serde::{Deserialize, Serialize};

use super::choice_usage::ChoiceUsage;
use crate::layer::dialect::{Report, Tally};

/// How an attempt ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Ending {
    /// No upstream processed the request.
    Unsent,
    /// The upstream rejected the request without running a model.
    Rejected,
    /// The upstream returned an error or no response, or broke its response off.
    Failed,
    /// The response arrived in full.
    Complete,
    /// The response has an encoding that cannot be read.
    Unreadable,
    /// The request was dropped before its response ended, usually by its client.
    Abandoned,
}

/// The kind of response, as its status and headers show it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Head {
    /// The headers have not arrived.
    #[default]
    Pending,
    /// A success that is not a stream. It was generated in full before it started.
    Whole,
    /// A stream of events. The upstream stops generating when it is closed.
    Stream,
    /// The upstream declined the request: a 4xx, 503 or 529.
    Declined,
    /// The upstream failed with another 5xx, and may have processed the prompt.
    ServerError,
    /// A timeout or a lost connection. The upstream may go on generating.
    Lost,
}

impl Head {
    pub(super) fn is_failure(self) -> bool {
        matches!(self, Self::Declined | Self::ServerError | Self::Lost)
    }
}

/// What a response has shown so far.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Observation {
    pub(super) head: Head,
    /// Upper bound on the output tokens received, or `u64::MAX` if the upstream generates in the background.
    pub(super) text_bytes: u64,
    /// The usage that the response has reported.
    pub(super) tally: Tally,
    /// Whether the response has reported implausible usage.
    pub(super) is_implausible: bool,
    /// Whether the usage was reported after the last text. Usage in an event with text is a running count.
    pub(super) is_usage_final: bool,
    /// Whether the counts that are missing have been dropped already, so that each remaining zero is exact.
    is_checked: bool,
    /// Whether there has been generated text. A response that is no stream is searched only if its usage is incomplete.
    pub(super) has_output: bool,
    /// Whether a stream has had an error event, and an event at which clients stop reading.
    pub(super) has_error: bool,
    pub(super) has_last_event: bool,
    #[serde(skip)]
    pub(super) choices: ChoiceUsage,
}

impl Observation {
    /// Returns an unfinished stream that other software has read. `prompt` is set only if the upstream has reported it.
    #[doc(hidden)]
    pub fn of_unfinished_stream(text_bytes: u64, prompt: Option<u64>) -> Self {
        let mut seen = Self { head: Head::Stream, ..Self::default() };
        seen.received(text_bytes, prompt.map_or(Report::None, |prompt| Report::of_counts(prompt, 0)));
        Self { is_usage_final: false, ..seen }
    }

    /// Returns a complete response that other software has read. Its counts have passed [`Tally::without_missing`].
    #[doc(hidden)]
    pub fn of_checked_counts(prompt: Option<u64>, cached: u64, output: Option<u64>, text_bytes: u64) -> Self {
        Self { tally: Tally::of_counts(prompt, cached, output), text_bytes, is_checked: true, ..Self::default() }
    }

    /// Records a usage report whose counts have passed [`Tally::without_missing`].
    #[doc(hidden)]
    pub fn received_checked(&mut self, report: Report) {
        self.received(0, report);
        self.is_checked = true;
    }

    /// Returns the observation without the zeros that stand for missing counts. Some APIs have no output to count.
    pub(super) fn without_missing_counts(self, has_prompt: bool, counts_output: bool) -> Self {
        if self.is_checked {
            return self;
        }
        Self { tally: self.tally.without_missing(has_prompt, counts_output && self.has_output), ..self }
    }

    /// Records the response's status, or `None` if the attempt failed without a response.
    pub fn responded(&mut self, status: Option<u16>) {
        self.head = match status {
            Some(200..=299) => Head::Whole,
            // Gateways in front of a model report their own timeouts with these.
            None | Some(408 | 504 | 524) => Head::Lost,
            // This leaves out 503 and 529, with which an overloaded upstream declines a request.
            Some(500..=502 | 505..=528 | 530..) => Head::ServerError,
            Some(_) => Head::Declined,
        };
    }

    /// Records the generated text and the usage in a response or in one of its events.
    pub fn received(&mut self, text_bytes: u64, report: Report) {
        self.text_bytes = self.text_bytes.saturating_add(text_bytes);
        match report {
            Report::None => {}
            Report::Told(tally) => {
                self.tally = self.tally.then(tally);
                self.is_usage_final = true;
            }
            // One implausible report invalidates the earlier ones too.
            Report::Lie => {
                self.tally = Tally::default();
                self.is_implausible = true;
            }
        }
        // Usage that comes with text, or before more text, is only a running count.
        self.is_usage_final &= text_bytes == 0;
    }

    /// Returns whether the upstream keeps generating in the background, so that its usage will never be reported here.
    pub(super) fn is_in_background(&self) -> bool {
        self.text_bytes == u64::MAX
    }
}
