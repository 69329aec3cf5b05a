//! Scripted discovery for tests.
//!
//! Invariant: each scripted result is returned exactly once, in order.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::Notify;

use super::{Answer, Discovery, Unanswered};
use crate::ledger::{Directory, Timestamp};
use crate::poison::IgnorePoison;

/// A discovery for tests that returns queued results, each after a delay on tokio's clock. Use one per replica, because
/// each result is returned only once.
pub struct Scripted {
    directory: Directory,
    lines: Mutex<VecDeque<Line>>,
    more: Notify,
}

/// A result, and its delay after the previous one.
type Line = (Duration, Result<Answer, Unanswered>);

impl Scripted {
    /// Creates an empty script. `directory` determines how its address lists are interpreted.
    pub fn new(directory: Directory) -> Self {
        Self { directory, lines: Mutex::default(), more: Notify::new() }
    }

    /// Queues a result to be returned immediately after the previous ones.
    pub fn say(&self, answer: Result<Answer, Unanswered>) {
        self.then(Duration::ZERO, answer);
    }

    /// Queues a result to be returned this long after the previous ones.
    pub fn then(&self, after: Duration, answer: Result<Answer, Unanswered>) {
        self.lines().push_back((after, answer));
        self.more.notify_one();
    }

    /// Returns the number of results still queued.
    pub fn left(&self) -> usize {
        self.lines().len()
    }

    fn lines(&self) -> MutexGuard<'_, VecDeque<Line>> {
        // Every update is a single push or pop, so a poisoned lock is harmless.
        self.lines.lock().ignore_poison()
    }

    fn next_after(&self) -> Option<Duration> {
        self.lines().front().map(|(after, _)| *after)
    }
}

#[async_trait]
impl Discovery for Scripted {
    fn directory(&self) -> Directory {
        self.directory
    }

    /// No delay is needed, because the script has its own.
    fn every(&self, _: bool) -> Option<Duration> {
        Some(Duration::ZERO)
    }

    /// Waits for the next result. If cancelled, the result stays queued.
    async fn ask(&self, _: Timestamp) -> Result<Answer, Unanswered> {
        let after = loop {
            match self.next_after() {
                Some(after) => break after,
                None => self.more.notified().await,
            }
        };

        tokio::time::sleep(after).await;
        let line = self.lines().pop_front();
        line.map_or_else(|| Ok(Answer::default()), |(_, answer)| answer)
    }
}

impl fmt::Debug for Scripted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a script with {} results left", self.left())
    }
}
