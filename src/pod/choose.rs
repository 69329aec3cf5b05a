//! In which order a request asks the deployments that may take it.
//!
//! Knows levels: all deployments of one are asked before any of the next. Must not know how a deployment is asked. The
//! invariant it keeps: if one of a level may soon have room, the request waits there before it goes on to the next level, and
//! it waits at one deployment a level.

use std::time::Duration;

use crate::Denied;

/// A deployment's `wait`, unless it names one.
pub const WAIT: Duration = Duration::from_secs(5);

/// Its `burst_wait`, unless it names that or `wait`. Load balancers commonly give up after 60 s (docs/decisions/0046).
pub const BURST_WAIT: Duration = Duration::from_secs(50);

/// The longest that a [`Step::Wait`] takes.
pub const STEP_WAIT: Duration = crate::ledger::FETCH;

/// What to do next for a request that no deployment has taken yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step<D> {
    /// Reserve at this deployment if it has room now.
    Ask(D),
    /// Reserve at this one, and wait a few milliseconds for rights of peers if it has no room.
    Wait(D),
}

/// The steps of one request. They can go on after an upstream has failed.
#[derive(Debug)]
pub struct Steps<L, I: Iterator> {
    levels: L,
    level: Option<I>,
    /// The first deployment of this level that had no room and may soon have some.
    short: Option<I::Item>,
}

impl<L, I> Steps<L, I>
where
    L: Iterator<Item: IntoIterator<IntoIter = I>>,
    I: ExactSizeIterator<Item: Copy>,
{
    /// Returns the steps through these levels.
    pub fn new(levels: L) -> Self {
        Self { levels, level: None, short: None }
    }

    /// Notes that the limit of a step's deployment refused. Returns whether that is final: if not, a later step waits there.
    pub fn refused(&mut self, step: Step<I::Item>, denied: &Denied) -> bool {
        match step {
            Step::Ask(deployment) if self.short.is_none() && !matches!(denied, Denied::TooLarge { .. }) => {
                self.short = Some(deployment);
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
                return Some(Step::Ask(deployment));
            }
            if let Some(short) = self.short.take() {
                return Some(Step::Wait(short));
            }
            let mut level = self.levels.next()?.into_iter();
            if level.len() == 1 {
                // There is nobody else to ask before the request waits.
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

    /// A clock in the middle of a minute.
    struct Still;

    impl Clock for Still {
        fn now(&self) -> Timestamp {
            Timestamp::from_unix_ms(1_700_000_010_000)
        }
    }

    /// Returns the steps of a request that every deployment refuses.
    fn steps(levels: &[&[char]], denied: &Denied) -> Vec<Step<char>> {
        let mut steps = Steps::new(levels.iter().map(|level| level.iter().copied()));
        let mut taken = Vec::new();
        while let Some(step) = steps.next() {
            steps.refused(step, denied);
            taken.push(step);
        }
        taken
    }

    #[test]
    fn a_request_waits_once_a_level_and_asks_the_only_one_of_a_level_once() {
        use Step::{Ask, Wait};
        let limiter =
            Limiter::builder().deployment("a", [Quota::tokens(10).per_minute()]).clock(Still).build().unwrap();
        let handle = limiter.handle("a").unwrap();
        let never = handle.try_acquire(Claim::tokens(11)).unwrap_err();
        handle.try_acquire(Claim::tokens(10)).unwrap().settle(10);
        let full = handle.try_acquire(Claim::tokens(1)).unwrap_err();
        let levels: [&[char]; 3] = [&['a', 'b'], &['c'], &['d', 'e']];
        assert_eq!(steps(&levels, &full), [Ask('a'), Ask('b'), Wait('a'), Wait('c'), Ask('d'), Ask('e'), Wait('d')]);
        assert_eq!(
            steps(&levels, &never),
            [Ask('a'), Ask('b'), Wait('c'), Ask('d'), Ask('e')],
            "it would wait in vain"
        );
    }
}
