//! The arithmetic of a recount.

use crate::message::recount::Tally;

/// Returns the amount that every member has configured, if they agree.
pub(crate) fn agreed_amount(own: &Tally, peers: &[Tally]) -> Option<u64> {
    (own.configured > 0 && peers.iter().all(|peer| peer.configured == own.configured)).then_some(own.configured)
}

/// Returns the rights that the poller adds to its own, or if negative takes as debt.
///
/// `released` gives the part of an amount that has been released. `departed` is the usage of replicas that are no
/// members, and `replaced` that of an earlier quota with other windows, which is never issued again.
pub(crate) fn gap(own: &Tally, peers: &[Tally], released: impl Fn(u64) -> u64, departed: u64, replaced: u64) -> i64 {
    let all = || peers.iter().chain([own]);
    let stakes: i128 = all().map(|tally| i128::from(tally.stake)).sum();
    let missing = |amount| i128::from(released(amount)) - i128::from(departed) - stakes;

    // While the members disagree about the amount, issue only up to the smallest, and withdraw only above the largest.
    let amounts = || all().map(|tally| tally.amount);
    let agreed = agreed_amount(own, peers);
    let smallest = agreed.unwrap_or_else(|| amounts().fold(own.amount, u64::min));
    let largest = agreed.unwrap_or_else(|| amounts().fold(own.amount, u64::max));

    // A peer's debt lowers its stake, but the rights that will repay it can be spent first.
    let debts: i128 = peers.iter().map(|peer| i128::from(peer.debt)).sum();
    let issued = (missing(smallest) - debts - i128::from(replaced)).max(0);

    // Rights that have been spent cannot be withdrawn.
    let unspent = stakes - all().map(|tally| i128::from(tally.used)).sum::<i128>();
    let withdrawn = (-missing(largest)).min(unspent).max(0);

    let most = i128::from(crate::quota::Quota::MAX_AMOUNT);
    (issued - withdrawn).clamp(-most, most) as i64
}
