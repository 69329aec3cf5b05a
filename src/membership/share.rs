//! The division of an amount among replicas (docs/internals/algorithm.md section 2). Each protocol has its own order of
//! ranks.

/// Returns the share of the member at `rank`, counted from 0. The first members get the remainder.
///
/// Counting one more member raises `members` by 1 and `rank` by 0 or 1, and neither raises a share. So the shares sum
/// to at most `amount`, even if replicas count different additional members.
pub(crate) const fn share_by_rank(amount: u64, members: u64, rank: u64) -> u64 {
    amount.saturating_sub(rank).div_ceil(members)
}
