//! Locking that ignores poisoning.
//!
//! A panic under a lock is a bug for tests to find. It should not also fail every later request.

use std::sync::{LockResult, PoisonError};

pub(crate) trait IgnorePoison<Guard> {
    /// Returns the guard, even if a thread has panicked while it held the lock.
    fn ignore_poison(self) -> Guard;
}

impl<Guard> IgnorePoison<Guard> for LockResult<Guard> {
    #[inline]
    fn ignore_poison(self) -> Guard {
        self.unwrap_or_else(PoisonError::into_inner)
    }
}
