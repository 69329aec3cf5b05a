//! The record of a run of proxies with a preset.

use std::collections::BTreeMap;

use crate::judge::{Cut, Request};

#[derive(Debug, Default)]
pub(super) struct Record {
    /// The requests that have ended, by number. None has its usage yet.
    pub(super) requests: BTreeMap<u64, Request>,
    /// The numbers of those that got a 429.
    pub(super) rejected: Vec<u64>,
    pub(super) cuts: Vec<Cut>,
    /// For each cut, the quota that the statuses of the cut-off pods showed when it began.
    pub(super) held: Vec<u64>,
}
