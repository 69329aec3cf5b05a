//! The usage of a stream whose server reports each choice separately, as llama.cpp does.
//!
//! Invariant: reports are added up only while each follows the end of a choice. Any other report shows that the server
//! sends running counts or a total, so from then on each replaces the one before it.

use crate::layer::dialect::{self, Call, Event, Report, Usage};

/// The sums of the reports so far. The default adds nothing up.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ChoiceUsage {
    /// The choices that no report has covered, and how many of those have ended.
    unreported: u32,
    ended: u32,
    /// The request's `n`. That many reports repeat one prompt.
    per_prompt: u32,
    reports: u32,
    /// The tokens of the prompts, the cached ones among them, and those of the outputs.
    sums: [u32; 3],
}

impl ChoiceUsage {
    /// Returns the state for a request's stream. With a single choice, there is nothing to add up.
    pub(super) fn of(call: &Call) -> Self {
        if call.choices <= 1 {
            return Self::default();
        }

        // `n_cmpl` is llama.cpp's other name for `n`.
        let written = ["n_cmpl", "n"].into_iter().find_map(|name| dialect::field(&call.body, name));
        let per_prompt = written.and_then(|n| n.parse::<f64>().ok()).map_or(1, |n| n as u32);
        Self {
            unreported: call.choices.try_into().unwrap_or(u32::MAX),
            per_prompt: per_prompt.max(1),
            ..Self::default()
        }
    }

    /// Replaces the usage in an event by the sum so far. `ended` choices end in this event. Returns whether the reports
    /// of other choices are still to come.
    pub(super) fn add(&mut self, event: &mut Event, ended: u64) -> bool {
        self.ended = self.ended.saturating_add(ended as u32);
        let Report::Told(tally) = event.report else { return false };
        // This is the number of choices that have ended since the previous report.
        let ended = std::mem::take(&mut self.ended);
        let follows_one_choice = self.unreported > 0 && ended == 1;
        let usage = if follows_one_choice { tally.usage() } else { None };
        let Some(usage) = usage else {
            // The server sends running counts or a total, so no later report is added up.
            self.unreported = 0;
            return false;
        };

        self.unreported -= 1;
        self.reports += 1;
        for (sum, tokens) in self.sums.iter_mut().zip([usage.prompt, usage.cached, usage.completion]) {
            *sum = sum.saturating_add(tokens as u32);
        }

        // Each choice's report repeats its prompt, which is charged only once.
        let repeats = u64::from(self.per_prompt.min(self.reports));
        let [prompts, cached, completion] = self.sums.map(u64::from);
        let prompt = prompts.div_ceil(repeats);
        event.report = Usage { prompt, cached: cached / repeats, completion, total: prompt + completion }.into();
        // The event does not end the usage while other choices have not reported theirs.
        event.last &= self.unreported == 0;
        self.unreported > 0
    }
}
