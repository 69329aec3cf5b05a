//! Reports of long windows that are closed, or that cannot be used in full.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::{Blocked, Ledger, Note};
use crate::membership::closed::Closed;
use crate::membership::unusable::{Kind, Reason, Unusable};
use crate::quota::{Quota, Timestamp};

/// The time between checks. They repeat because limits can be added at any time.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// The checks in a row that must find the same cause. That leaves time for a transfer or a takeover.
const CHECKS: u32 = 4;

#[derive(Debug)]
struct Finding {
    latest: Unusable,
    /// The checks in a row that have found it, and those of them since its cause changed.
    checks: u32,
    checks_of_cause: u32,
    logged: Option<Reason>,
}

#[derive(Debug, Default)]
pub(super) struct ClosedLog {
    next_check: Option<Timestamp>,
    /// The limits that have been logged, with the times at which they open.
    logged: BTreeSet<(Arc<str>, Timestamp)>,
    findings: BTreeMap<(Arc<str>, Quota, Kind), Finding>,
}

impl Ledger {
    /// Returns the limits with a window of over a minute of which no replica has a share, each with a fix.
    pub fn closed(&self, now: Timestamp) -> Vec<Blocked> {
        self.closed_limits(now).iter().map(Closed::describe).collect()
    }

    pub(crate) fn closed_limits(&self, now: Timestamp) -> Vec<Closed> {
        self.deployments.closed(&self.fleet, self.fleet.time.now.max(now))
    }

    /// Returns the lasting losses and pending amounts of windows of over a minute.
    #[cfg(feature = "pod")]
    pub(crate) fn unusable(&self, now: Timestamp) -> Vec<Unusable> {
        let findings = self.closed_log.findings.values();
        let lasting = findings.filter(|finding| finding.checks >= CHECKS && now < finding.latest.until);
        lasting.map(|finding| finding.latest.clone()).collect()
    }

    /// Logs each problem once. The first check leaves peers time to report their quota to a new replica. The first call
    /// after the join also opens the windows that the previous process has used, so that they are reported too.
    pub(super) fn note_closed(&mut self, now: Timestamp) {
        let log = &mut self.closed_log;
        let has_joined = self.fleet.roster.has_joined();
        // `next_check` is `None` until the first call after the join.
        if has_joined && log.next_check.is_none() {
            self.deployments.open_restored(&mut self.fleet, now);
        }

        if !has_joined {
            return;
        }
        let next_check = *log.next_check.get_or_insert(now.plus(CHECK_EVERY));
        if now < next_check {
            return;
        }
        log.next_check = Some(now.plus(CHECK_EVERY));

        // A closed limit admits nothing until its window ends. It is logged once for each such window.
        log.logged.retain(|(_, until)| now < *until);
        for closed in self.deployments.closed(&self.fleet, now) {
            if log.logged.insert((closed.limit.clone(), closed.until)) {
                self.fleet.notes.add(Note::WindowClosed { problem: closed.describe() });
            }
        }

        // A finding is a part of a window that cannot be used, and `before` has those of the previous check. One that
        // this check does not repeat is dropped. A departing replica keeps none.
        let mut before = std::mem::take(&mut log.findings);
        if self.fleet.roster.end().is_some() {
            return;
        }

        for latest in self.deployments.unusable(&self.fleet, now) {
            let key = (latest.limit.clone(), latest.quota, latest.kind);
            let mut finding = Finding { latest, checks: 1, checks_of_cause: 1, logged: None };
            if let Some(known) = before.remove(&key) {
                finding.checks += known.checks;
                if known.latest.cause == finding.latest.cause {
                    finding.checks_of_cause += known.checks_of_cause;
                }
                finding.logged = known.logged;
            }

            let limit = &finding.latest.limit;
            // A limit that has been logged as closed needs no second line about its unusable part.
            let is_closed = log.logged.range((limit.clone(), now)..=(limit.clone(), Timestamp::NEVER)).next().is_some();
            let is_logged = finding.logged.as_ref() == Some(&finding.latest.cause);
            // A transfer or a takeover may still resolve the problem, so the same cause must last for several checks.
            if finding.checks_of_cause >= CHECKS && !is_closed && !is_logged {
                finding.logged = Some(finding.latest.cause.clone());
                self.fleet.notes.add(Note::QuotaUnusable { problem: finding.latest.describe(now) });
            }
            log.findings.insert(key, finding);
        }
    }
}
