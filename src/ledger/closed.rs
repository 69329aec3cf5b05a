//! Reports of limits that are closed because their windows began before the fleet did.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::{Blocked, Ledger, Note};
use crate::membership::closed::Closed;
use crate::quota::Timestamp;

/// The time between checks. They repeat because limits can be added at any time.
const CHECK_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct ClosedLog {
    next_check: Option<Timestamp>,
    /// The limits that have been logged, with the times at which they open.
    logged: BTreeSet<(Arc<str>, Timestamp)>,
}

impl Ledger {
    /// Returns the limits with a window of over a minute of which no replica has a share, each with a fix.
    pub fn closed(&self, now: Timestamp) -> Vec<Blocked> {
        self.deployments.closed(&self.fleet, self.fleet.time.now.max(now)).iter().map(Closed::describe).collect()
    }

    /// Logs each closed limit once. The first check leaves peers time to report their quota to a new replica.
    pub(super) fn note_closed(&mut self, now: Timestamp) {
        let log = &mut self.closed_log;
        let has_joined = self.fleet.attached && self.fleet.roster.first().is_some();
        if !has_joined || now < *log.next_check.get_or_insert(now.plus(CHECK_EVERY)) {
            return;
        }
        log.next_check = Some(now.plus(CHECK_EVERY));
        log.logged.retain(|(_, until)| now < *until);
        for closed in self.deployments.closed(&self.fleet, now) {
            if log.logged.insert((closed.limit.clone(), closed.until)) {
                self.fleet.notes.add(Note::WindowClosed { problem: closed.describe() });
            }
        }
    }
}
