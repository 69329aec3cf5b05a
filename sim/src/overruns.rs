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
        f.write_str(if *self == Self::Repay { "" } else { "overruns: prevent\n" })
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
    /// Whether `reserved` is in that window too.
    pub(crate) is_prompt: bool,
    pub(crate) ended: u64,
    /// The reported usage, or zero if it need not be repaid.
    pub(crate) usage: u64,
    /// The lowest amount in force while it ran. A window need not repay more of its overrun than that.
    pub(crate) rate: u64,
}

/// Checks the last of a caller's admissions, which are in order. `amount` returns a window's limit by its number.
///
/// In any run of consecutive windows, what the pods must have charged is at most the sum of the windows' limits.
pub(crate) fn check_repaid(admissions: &[Admission], amount: impl Fn(u64) -> u64) -> Result<(), String> {
    let Some(last) = admissions.last() else { return Ok(()) };

    let mut by_pod: BTreeMap<usize, Vec<Admission>> = BTreeMap::new();
    for admission in admissions {
        by_pod.entry(admission.pod).or_default().push(*admission);
    }

    for first in BTreeSet::from_iter(admissions.iter().map(|admission| admission.window)) {
        let charged: u64 = by_pod.values().map(|own| least_charged(own, first, &amount)).sum();
        let allowed: u64 = (first..=last.window).map(&amount).sum();
        if charged > allowed {
            let windows = last.window - first + 1;
            return Err(format!(
                "a request was admitted after {charged} were due in {windows} windows of {allowed} in all"
            ));
        }
    }
    Ok(())
}

/// Returns the least that one pod has charged to the windows from `first` on, by the time of its latest admission.
///
/// A pod admits nothing while the caller is in debt there, so it has charged all usage that was reported by then. The
/// exception is usage from before a raise: the pod admits requests once the running window has repaid the old amount.
fn least_charged(own: &[Admission], first: u64, amount: &impl Fn(u64) -> u64) -> u64 {
    let Some(latest) = own.iter().max_by_key(|admission| admission.reserved) else { return 0 };
    let reported = own.iter().filter(|admission| admission.usage > 0 && admission.ended < latest.reserved);
    let (before_raise, others): (Vec<&Admission>, Vec<_>) = reported.partition(|it| it.rate < amount(latest.window));
    let in_full: u64 = others.iter().filter(|it| it.window >= first).map(|it| it.usage).sum();

    // The windows before the run can have covered part of the usage from before the raise.
    let owed_from = |start: u64| {
        let usage: u64 = before_raise.iter().filter(|it| it.window >= start).map(|it| it.usage).sum();
        usage.saturating_sub((start..first).map(amount).sum())
    };
    let owed = before_raise.iter().map(|it| owed_from(it.window)).max().unwrap_or(0);

    // Each window in which the pod admitted a later request has repaid the old amount, or the rest of the debt.
    let reported_at = before_raise.iter().map(|it| it.ended).max().unwrap_or(0);
    let later = own.iter().filter(|it| it.is_prompt && it.reserved > reported_at && it.window >= first);
    let windows = BTreeSet::from_iter(later.map(|it| it.window)).len() as u64;
    let rate = before_raise.iter().map(|it| it.rate).min().unwrap_or(0);
    in_full + owed.min(windows * rate)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a request that takes 5 ms, with windows of 10 ms.
    fn admission(pod: usize, at: u64, usage: u64, rate: u64) -> Admission {
        Admission { pod, reserved: at, window: at / 10, is_prompt: true, ended: at + 5, usage, rate }
    }

    #[test]
    fn a_pod_may_admit_again_once_the_windows_cover_its_overrun() {
        let allows = |pod, at| check_repaid(&[admission(0, 0, 250, 100), admission(pod, at, 1, 100)], |_| 100).is_ok();
        assert_eq!([4, 6, 19, 20].map(|at| allows(0, at)), [true, false, false, true]);
        assert!(allows(1, 6));
    }

    #[test]
    fn a_caller_in_debt_may_use_only_what_a_raise_adds() {
        let allows = |debt: u64, usage| {
            let admissions = [admission(0, 0, 100 + debt, 100), admission(0, 10, usage, 300), admission(0, 16, 1, 300)];
            check_repaid(&admissions, |window| if window == 0 { 100 } else { 300 }).is_ok()
        };
        assert_eq!([200, 201].map(|usage| allows(900, usage)), [true, false]);
        assert_eq!([270, 271].map(|usage| allows(30, usage)), [true, false]);
    }

    #[test]
    fn a_lowered_amount_repays_more_slowly() {
        let amount = |window| if window == 0 { 100 } else { 50 };
        let allows = |at| check_repaid(&[admission(0, 0, 250, 100), admission(0, at, 1, 50)], amount).is_ok();
        assert_eq!([29, 30].map(allows), [false, true]);
    }
}
