//! Problems of the usage log, for the pod's status and its log events.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// A disk operation that takes longer than this is reported as a failure.
const STALLED_AFTER: Duration = Duration::from_secs(5);

/// The state of a pod's `usage.log`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "telemetry", derive(serde::Serialize, serde::Deserialize), serde(default))]
#[non_exhaustive]
pub struct UsageLogStatus {
    /// The size of the file, or 0 while there is nothing to store.
    pub bytes: u64,
    /// The number of blocks that were damaged at startup, or missing from the end.
    pub damaged_blocks: u64,
    /// Set while `usage.log` or `quotum.state` cannot be written, with the cause and the action.
    pub failing: Option<String>,
}

/// Logs that the file is not as its last writer left it.
#[cfg(feature = "cluster")]
pub(super) fn log_seal_mismatch(path: &Path) {
    tracing::warn!(
        event = "usage_seal_mismatch",
        "{} does not match usage.seal, after a chmod, a chown, a copy or an interrupted write. Its usage still counts, \
         but this pod cannot resume its share of budgets and long windows while another pod is unreachable. If this \
         happens at every start on Kubernetes, set fsGroupChangePolicy: OnRootMismatch",
        path.display()
    );
}

/// The two threads of the writer.
#[derive(Clone, Copy, Debug)]
pub(super) enum Role {
    Append,
    Sync,
}

#[derive(Debug, Default)]
pub(super) struct Health {
    path: PathBuf,
    pub(super) bytes: u64,
    damaged_blocks: u64,
    /// Why the file lacks some rows. Only a rewrite clears it.
    failure: Option<String>,
    /// When each thread began its current disk operation, by [`Role`].
    pub(super) busy_since: [Option<Instant>; 2],
    is_failure_logged: bool,
}

impl Health {
    pub(super) fn new(path: &Path, bytes: u64, damaged_blocks: u64) -> Self {
        #[cfg(feature = "cluster")]
        if damaged_blocks > 0 {
            tracing::warn!(
                event = "usage_log_damaged",
                damaged_blocks,
                "{} is damaged or truncated. The intact records were restored, and peers supply the rest if they have \
                 it. If budgets stay closed, quotum status says how to open them. Check the disk, unless you restored \
                 a backup without deleting usage.seal",
                path.display()
            );
        }
        Self { path: path.to_owned(), bytes, damaged_blocks, ..Self::default() }
    }

    pub(super) fn fail(&mut self, error: impl Display) {
        self.failure = Some(format!(
            "{} cannot be written: {error}. Limits are still enforced, but recent usage is lost if all pods stop. \
             Check whether the state directory is full. Writing resumes by itself",
            self.path.display()
        ));
    }

    pub(super) fn recover(&mut self) {
        self.failure = None;
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    pub(super) fn status(&self) -> UsageLogStatus {
        let is_stalled = self.busy_since.iter().flatten().any(|since| since.elapsed() > STALLED_AFTER);
        let stall = is_stalled.then(|| {
            format!(
                "a write to {} has not finished in {STALLED_AFTER:?}. Limits are still enforced, but recent usage is \
                 lost if all pods stop. Check the disk",
                self.path.display()
            )
        });

        UsageLogStatus {
            bytes: self.bytes,
            damaged_blocks: self.damaged_blocks,
            failing: self.failure.clone().or(stall),
        }
    }

    /// Logs the start or the end of a failure, once.
    pub(super) fn log_change(&mut self) {
        let failing = self.status().failing;
        let has_changed = self.is_failure_logged != failing.is_some();
        self.is_failure_logged = failing.is_some();

        if has_changed {
            #[cfg(feature = "cluster")]
            match failing {
                Some(message) => tracing::error!(event = "usage_log_failing", "{message}"),
                None => tracing::info!(event = "usage_log_recovered", "{} is up to date again", self.path.display()),
            }
        }
    }
}
