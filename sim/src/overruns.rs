//! The setting `overruns` of the callers file, and the check that overruns are repaid (docs/decisions/0093).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::rng::Rng;

pub(crate) const INVARIANT: &str = "overruns are repaid";

/// Regression seeds whose bugs need `prevent`, because they were found before the setting existed.
const EARLIER_SEEDS: &[u64] = &[4_502_107, 7_304_487, 9_101_733, 9_201_075, 9_201_777, 9_301_329, 2_120_675_251_129];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Overruns {
    Prevent,
    Repay,
}

impl Overruns {
    pub(crate) fn draw(seed: u64) -> Self {
        let repays = Rng::stream(seed, "overruns").chance(0.5) && !EARLIER_SEEDS.contains(&seed);
        if repays { Self::Repay } else { Self::Prevent }
    }
}

/// The line of the callers file. The default has none.
impl fmt::Display for Overruns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::Repay { "overruns: repay\n" } else { "" })
    }
}

/// One of a caller's requests that reached an upstream. Times are in ms.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Admission {
    pub(crate) pod: usize,
    /// The earliest time at which it can have reserved.
    pub(crate) reserved: u64,
    /// The number of the window or slice in which it was sent.
    pub(crate) window: u64,
    pub(crate) ended: u64,
    /// The reported usage, or zero if it need not be repaid.
    pub(crate) usage: u64,
}

/// Checks the last of a caller's admissions, which are in order.
///
/// A pod admits nothing while the caller is in debt there. So all usage that was reported before each pod's latest
/// admission has been paid, and in any run of consecutive windows it is at most the sum of their limits.
pub(crate) fn check_repaid(admissions: &[Admission], limit: u64) -> Result<(), String> {
    let Some(last) = admissions.last() else { return Ok(()) };

    let mut paid_until = BTreeMap::new();
    for admission in admissions {
        let until = paid_until.entry(admission.pod).or_default();
        *until = admission.reserved.max(*until);
    }

    let is_paid = |admission: &&Admission| admission.ended < paid_until[&admission.pod];
    for first in BTreeSet::from_iter(admissions.iter().map(|admission| admission.window)) {
        let paid = admissions.iter().filter(|admission| admission.window >= first).filter(is_paid);
        let used: u64 = paid.map(|admission| admission.usage).sum();
        let windows = last.window - first + 1;
        if used > windows * limit {
            return Err(format!("a request was admitted after {used} were reported in {windows} windows of {limit}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_may_admit_again_once_the_windows_cover_its_overrun() {
        let overrun = Admission { pod: 0, reserved: 0, window: 0, ended: 5, usage: 250 };
        let allows = |pod, reserved| {
            let next = Admission { pod, reserved, window: reserved / 10, ended: 99, usage: 1 };
            check_repaid(&[overrun, next], 100).is_ok()
        };
        assert_eq!([4, 6, 19, 20].map(|at| allows(0, at)), [true, false, false, true]);
        assert!(allows(1, 6));
    }
}
