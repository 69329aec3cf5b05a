//! A deployment's requests that are in flight at this pod, in sum.
//!
//! Knows what they have reserved and how large they are. Must not know what they use. The invariant it keeps: a request
//! that has ended leaves no trace in the sum, whatever its numbers.

use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::Claim;

/// One request, or the sum of several.
#[derive(Clone, Copy, Debug)]
pub(in crate::layer) struct Load {
    pub(in crate::layer) reserved: Claim,
    /// The upper bound of the prompts, by their bytes.
    pub(in crate::layer) bound: u64,
    pub(in crate::layer) choices: u64,
}

/// See the [file's docs](self).
#[derive(Debug)]
pub(in crate::layer) struct Flight(Mutex<Load>);

impl Default for Flight {
    fn default() -> Self {
        Self(Mutex::new(Load { reserved: Claim::NOTHING, bound: 0, choices: 0 }))
    }
}

impl Flight {
    pub(in crate::layer) fn begin(&self, load: Load) {
        self.change(load, u64::wrapping_add);
    }

    pub(in crate::layer) fn end(&self, load: Load) {
        self.change(load, u64::wrapping_sub);
    }

    pub(in crate::layer) fn sum(&self) -> Load {
        *self.lock()
    }

    fn change(&self, load: Load, by: impl Fn(u64, u64) -> u64) {
        let mut sum = self.lock();
        let reserved = sum.reserved.each(load.reserved, &by);
        *sum = Load { reserved, bound: by(sum.bound, load.bound), choices: by(sum.choices, load.choices) };
    }

    fn lock(&self) -> MutexGuard<'_, Load> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
