//! The oracle for `retry-after`, in a healthy fleet with a single client.
//!
//! After each rejection, the request is sent twice more: shortly before the time that it was told, and at that time. The
//! early attempt must fail, and the other must succeed.

use quotum::ledger::WindowKind;

use super::{Attempt, Job, Step};
use crate::Micros;
use crate::canary::Canary;
use crate::fleet::world::World;

const INVARIANT: &str = "retry-after is true";

/// The boundary guard and a few gossip rounds.
const SLACK: Micros = 500_000;

impl World {
    pub(super) fn check_admitted_retry(&mut self, job: &Job) {
        match job.attempt {
            Attempt::Early => self.oracle.violated(self.at, INVARIANT, || format!("{job:?} succeeded much earlier")),
            Attempt::InTime => self.reach("retry succeeded"),
            Attempt::First => {}
        }
    }

    pub(super) fn check_rejected_retry(&mut self, replica: usize, job: Job, retry_after: Micros) {
        match job.attempt {
            Attempt::Early => return self.reach("early retry failed"),
            Attempt::InTime => {
                return self.oracle.violated(self.at, INVARIANT, || format!("{job:?} was rejected again"));
            }
            Attempt::First => {}
        }
        let delay = match self.metered.canary {
            Some(Canary::RetryAfterHalved) => retry_after / 2,
            Some(Canary::RetryAfterDoubled) => retry_after * 2,
            _ => retry_after,
        };
        let longest = self.plan.quotas.iter().map(|quota| quota.grid().window_at(Default::default()).length()).max();
        let jitter = longest.unwrap_or_default().as_micros() as Micros / 10;
        // Quota that a replica has just returned to its peers is in none of their reports, which can cost one refill.
        let buckets = self.plan.quotas.iter().filter(|quota| matches!(quota.kind(), WindowKind::Bucket { .. }));
        let refill = buckets.map(|quota| quota.grid().window_at(Default::default()).length()).max();
        let refill = refill.filter(|_| self.plan.slots > 1).unwrap_or_default();
        let margin = (self.plan.wait + refill).as_micros() as Micros + jitter + SLACK;
        // A refund that gossip has not yet delivered can make room earlier than this replica can know.
        let is_informed = self.metered.settled.iter().all(|(other, at)| *other == replica || at + SLACK <= self.at);
        if is_informed && let Some(early) = delay.checked_sub(margin) {
            self.schedule_metered(early, Step::Retry(Job { attempt: Attempt::Early, rng: job.rng.clone(), ..job }));
        }
        self.schedule_metered(delay, Step::Retry(Job { attempt: Attempt::InTime, ..job }));
    }
}
