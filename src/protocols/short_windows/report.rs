//! Encoding of callers' usage reports as gossip messages (docs/decisions/0061).
//!
//! A report is disguised as a [`CallerOp::Received`], which normally acknowledges how many callers a leaving replica
//! has handed off. Its count is one that no real handoff reaches, so earlier releases ignore it. The report's three
//! numbers reuse the fields `given`, `had` and `owed`.

use crate::message::caller_update::{CallerOp, CallerUpdate};
use crate::quota::{CallerId, Key, WindowId};

/// A report's [`Kind`] is sent in a field that normally counts callers, as this value plus the kind's number. No real
/// count is this large.
const FIRST_KIND: u64 = 1 << 34;

/// A snapshot of a caller's usage in one window. A new snapshot replaces the previous one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    /// Reserved and not refunded.
    pub(crate) used: u64,
    /// Rights that can still be spent.
    pub(crate) left: u64,
    /// The part of `used` that is reserved by requests in flight.
    pub(crate) in_flight: u64,
}

impl Usage {
    pub(super) const fn plus(self, other: Self) -> Self {
        Self {
            used: self.used.saturating_add(other.used),
            left: self.left.saturating_add(other.left),
            in_flight: self.in_flight.saturating_add(other.in_flight),
        }
    }
}

/// The purpose of a report. The numbers are part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The sender's usage, sent just before a message that requests or returns quota.
    Attached = 0,
    /// The sender's usage, sent because it has changed.
    Update = 1,
    /// The sender's usage, and a request for a summary.
    Query = 2,
    /// From the primary: the sum over all replicas except the receiver.
    Summary = 3,
}

pub(super) const fn encode(key: Key, window: WindowId, caller: CallerId, kind: Kind, usage: Usage) -> CallerUpdate {
    let say = CallerOp::Received { callers: FIRST_KIND + kind as u64 };
    CallerUpdate { key, window, caller, given: usage.used, had: usage.left, owed: usage.in_flight, say }
}

/// Returns `None` if the message is not a report.
pub(super) fn decode(totals: &CallerUpdate) -> Option<(Kind, Usage)> {
    let CallerOp::Received { callers } = totals.say else { return None };
    let mut kinds = [Kind::Attached, Kind::Update, Kind::Query, Kind::Summary].into_iter();
    let kind = kinds.find(|kind| FIRST_KIND + *kind as u64 == callers)?;
    Some((kind, Usage { used: totals.given, left: totals.had, in_flight: totals.owed }))
}
