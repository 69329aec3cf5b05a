//! The oracle for `retry-after`, in a healthy fleet.
//!
//! After each rejection, a single client sends its request twice more: shortly before the time that it was given, and at
//! that time. The early attempt must fail, and the other must succeed.

use quotum::ledger::WindowKind;

use super::{Attempt, Job, Step};
use crate::Micros;
use crate::canary::Canary;
use crate::fleet::world::World;
use crate::traffic::{Clients, RETRY_INVARIANT as INVARIANT, Traffic};

/// The boundary guard and a few gossip rounds.
const SLACK: Micros = 500_000;

/// The longest delay that counts on refunds, given responses of under a second: 2 s, and some slack.
const UNTIL_REFUNDS: Micros = 2_000_000 + SLACK;

impl World {
    /// Parallel requests compete, so a retry may fail, but only if another request has been admitted in its place. And if
    /// the whole batch needs at most half of the limit, nothing but refunds is worth waiting for.
    pub(super) fn check_parallel_retry(&mut self, traffic: &Traffic, replica: usize, job: Job, retry_after: Micros) {
        let (Clients::Parallel { count }, admitted) = (traffic.clients, self.metered.admitted) else { return };
        if matches!(job.attempt, Attempt::After(earlier) if earlier == admitted) && self.metered.in_flight.is_empty() {
            self.oracle.missed(self.at, INVARIANT, || format!("{job:?} was rejected again, with no other admitted"));
        }
        if self.plan.quotas.iter().all(|quota| 2 * count * traffic.counted(job.tokens) <= quota.largest_claim()) {
            self.reach("a batch that fits was rejected");
            // Each pod of a fleet promises only its own part of a slice, so it may name the next one.
            let quota = self.plan.quotas[0];
            let slice = quota.grid().window_at(Default::default()).length().as_micros() as Micros;
            let is_sliced = self.plan.slots > 1 && quota.kind() != WindowKind::Fixed;
            if retry_after > UNTIL_REFUNDS + if is_sliced { slice } else { 0 } {
                self.oracle.missed(self.at, INVARIANT, || format!("{job:?} fits, but must wait {retry_after} us"));
            }
        }

        // An admission that gossip has not yet delivered can also have taken this request's place.
        let interval = self.plan.interval.as_micros() as Micros;
        let unheard = self.metered.started.iter().filter(|(other, at)| **other != replica && **at + interval > self.at);
        let known = admitted - unheard.count() as u64;
        self.schedule_metered(retry_after, Step::Retry(Job { attempt: Attempt::After(known), ..job }));
    }

    pub(super) fn check_admitted_retry(&mut self, job: &Job) {
        match job.attempt {
            Attempt::Early => self.oracle.missed(self.at, INVARIANT, || format!("{job:?} succeeded much earlier")),
            Attempt::InTime | Attempt::After(_) => self.reach("retry succeeded"),
            Attempt::First => {}
        }
    }

    pub(super) fn check_rejected_retry(&mut self, replica: usize, job: Job, retry_after: Micros) {
        match job.attempt {
            Attempt::Early => return self.reach("early retry failed"),
            Attempt::InTime => {
                return self.oracle.missed(self.at, INVARIANT, || format!("{job:?} was rejected again"));
            }
            Attempt::First | Attempt::After(_) => {}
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
