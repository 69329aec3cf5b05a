//! The order in which a request tries its candidate deployments.
//!
//! Deployments are grouped into preference levels, and all deployments of one level are tried before the next level. If
//! one of them may have capacity soon, the request waits there briefly before moving on. It waits at no more than one
//! deployment per level.

use std::time::Duration;

use crate::Denied;

/// Default of a deployment's `wait`.
pub const WAIT: Duration = crate::limiter::policy::WAIT;

/// Default of `burst_wait` if `wait` is not set either. Load balancers commonly time out after 60 s
/// (docs/decisions/0037).
pub const BURST_WAIT: Duration = Duration::from_secs(50);

/// Maximum duration of a [`Step::Wait`].
pub const STEP_WAIT: Duration = crate::ledger::MAX_TRANSFER_WAIT;

/// The next attempt for a request that no deployment has admitted yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step<D> {
    /// Try to reserve at this deployment without waiting.
    Probe(D),
    /// Try to reserve at this deployment, waiting a few milliseconds for quota from peers if needed.
    Wait(D),
}

/// Iterator over the attempts of one request. It can be resumed after an upstream fails.
#[derive(Debug)]
pub struct Steps<L, I: Iterator> {
    levels: L,
    level: Option<I>,
    /// The first deployment of this level that was full but may have capacity soon.
    wait_candidate: Option<I::Item>,
}

impl<L, I> Steps<L, I>
where
    L: Iterator<Item: IntoIterator<IntoIter = I>>,
    I: ExactSizeIterator<Item: Copy>,
{
    /// Creates the iterator for these levels, in order of preference.
    pub fn new(levels: L) -> Self {
        Self { levels, level: None, wait_candidate: None }
    }

    /// Records that the deployment of `step` rejected the request. Returns `true` if the rejection is final, and
    /// `false` if a later step will wait at that deployment.
    pub fn record_rejection(&mut self, step: Step<I::Item>, denied: &Denied) -> bool {
        // A probe does not ask peers, so the level's first full deployment gets a second try that does. No quota
        // from peers helps a request that is too large.
        match step {
            Step::Probe(deployment) if self.wait_candidate.is_none() && !matches!(denied, Denied::TooLarge { .. }) => {
                self.wait_candidate = Some(deployment);
                false
            }
            _ => true,
        }
    }
}

impl<L, I> Iterator for Steps<L, I>
where
    L: Iterator<Item: IntoIterator<IntoIter = I>>,
    I: ExactSizeIterator<Item: Copy>,
{
    type Item = Step<I::Item>;

    fn next(&mut self) -> Option<Step<I::Item>> {
        loop {
            if let Some(deployment) = self.level.as_mut().and_then(Iterator::next) {
                return Some(Step::Probe(deployment));
            }
            if let Some(short) = self.wait_candidate.take() {
                return Some(Step::Wait(short));
            }

            let mut level = self.levels.next()?.into_iter();
            if level.len() == 1 {
                // This level has no other deployment to try first, so skip straight to waiting.
                return level.next().map(Step::Wait);
            }
            self.level = Some(level);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Claim, Clock, Limiter, Quota, Timestamp};

    /// A clock stopped in the middle of a minute.
    struct StoppedClock;

    impl Clock for StoppedClock {
        fn now(&self) -> Timestamp {
            Timestamp::from_unix_ms(1_700_000_010_000)
        }
    }

    /// Returns the steps of a request that every deployment rejects.
    fn steps(levels: &[&[char]], denied: &Denied) -> Vec<Step<char>> {
        let mut steps = Steps::new(levels.iter().map(|level| level.iter().copied()));
        let mut taken = Vec::new();
        while let Some(step) = steps.next() {
            steps.record_rejection(step, denied);
            taken.push(step);
        }
        taken
    }

    #[test]
    fn request_waits_at_most_once_per_level() {
        use Step::{Probe, Wait};
        let limiter =
            Limiter::builder().deployment("a", [Quota::tokens(10).per_minute()]).clock(StoppedClock).build().unwrap();
        let handle = limiter.handle("a").unwrap();
        let never = handle.try_acquire(Claim::tokens(11)).unwrap_err();
        handle.try_acquire(Claim::tokens(10)).unwrap().settle(10);
        let full = handle.try_acquire(Claim::tokens(1)).unwrap_err();
        let levels: [&[char]; 3] = [&['a', 'b'], &['c'], &['d', 'e']];
        assert_eq!(
            steps(&levels, &full),
            [Probe('a'), Probe('b'), Wait('a'), Wait('c'), Probe('d'), Probe('e'), Wait('d')]
        );
        assert_eq!(
            steps(&levels, &never),
            [Probe('a'), Probe('b'), Wait('c'), Probe('d'), Probe('e')],
            "waiting cannot help a request that is larger than the limit"
        );
    }
}
