//! The upstream's token count for each window, which is the ground truth for all cases.
//!
//! Invariant: a request's tokens count in the window in which it arrived at the upstream, regardless of what a pod
//! reports.

use std::collections::BTreeMap;

use quotum_bench::Failure;
use serde_json::Value;

/// The tokens that the upstream counted in one window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Count {
    pub(crate) tokens: u64,
    /// Tokens of requests that were sent in an earlier window and took longer to arrive than pods allow for (the `edge`
    /// setting), because they were queued or the machine stalled. After a stall, the pod may have charged them to the
    /// window in which they were sent.
    pub(crate) late: u64,
}

impl Count {
    /// Returns the tokens over the limit. Only a stall excuses late requests, because under overload most have queued.
    pub(crate) fn over(self, limit: u64, has_stalled: bool) -> u64 {
        self.tokens.saturating_sub(limit).saturating_sub(if has_stalled { self.late } else { 0 })
    }
}

/// Sums the records by window. The keys are window starts in Unix ms.
pub(crate) fn count(records: &[Value], window_ms: u64, edge_ms: u64) -> Result<BTreeMap<u64, Count>, Failure> {
    let mut windows = BTreeMap::<u64, Count>::new();
    for record in records {
        let number = |field: &str| record[field].as_u64().ok_or_else(|| format!("no {field} in {record}"));
        let sent: u64 = record["id"].as_str().unwrap_or_default().parse()?;
        let (arrived, tokens) = (number("arrived_unix_ms")?, number("prompt_tokens")? + number("completion_tokens")?);
        let start = arrived / window_ms * window_ms;
        let count = windows.entry(start).or_default();
        count.tokens += tokens;
        if sent < start && arrived > sent + edge_ms {
            count.late += tokens;
        }
    }
    Ok(windows)
}
