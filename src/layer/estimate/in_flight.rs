//! Running totals of a deployment's requests in flight on this pod.
//!
//! Invariant: ending a request exactly undoes its contribution, even if the totals overflowed (they use wrapping
//! arithmetic).

use std::sync::{Mutex, MutexGuard};

use crate::poison::IgnorePoison;
use crate::{Claim, Unit};

/// The reservation and size of one request, or the sum for several.
#[derive(Clone, Copy, Debug)]
pub(in crate::layer) struct Load {
    pub(in crate::layer) reserved: Claim,
    /// Upper bound on the prompt tokens, counting one token per byte.
    pub(in crate::layer) bound: u64,
    pub(in crate::layer) choices: u64,
    /// The tokens of `reserved` that are for prompts which consist mostly of files.
    pub(in crate::layer) for_files: u64,
}

impl Load {
    /// Returns what a provider that counts on arrival keeps, whatever it reports.
    pub(super) fn without_files(self) -> Claim {
        self.reserved.with(Unit::Tokens, self.reserved.amount(Unit::Tokens).saturating_sub(self.for_files))
    }
}

/// The total [`Load`] of a deployment's requests in flight on this pod.
#[derive(Debug)]
pub(in crate::layer) struct InFlightLoad(Mutex<Load>);

impl Default for InFlightLoad {
    fn default() -> Self {
        Self(Mutex::new(Load { reserved: Claim::NOTHING, bound: 0, choices: 0, for_files: 0 }))
    }
}

impl InFlightLoad {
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
        let reserved = sum.reserved.zip_with(load.reserved, &by);
        *sum = Load {
            reserved,
            bound: by(sum.bound, load.bound),
            choices: by(sum.choices, load.choices),
            for_files: by(sum.for_files, load.for_files),
        };
    }

    fn lock(&self) -> MutexGuard<'_, Load> {
        self.0.lock().ignore_poison()
    }
}
