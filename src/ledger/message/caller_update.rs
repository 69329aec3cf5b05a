//! The message that two replicas exchange about a per-caller limit.

use crate::quota::{CallerId, Key, WindowId};

/// An update on one caller's limit: the total rights that two replicas have transferred to each other in the window,
/// plus a request or reply.
///
/// The amounts are cumulative, so the next message makes up for a lost one, and a duplicate or late message changes
/// nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallerUpdate {
    /// The per-caller limit and its quota. The quota's amount is this caller's limit.
    pub key: Key,
    /// The window that the amounts belong to.
    pub window: WindowId,
    /// The caller that the limit applies to.
    pub caller: CallerId,
    /// Total rights that the sender has transferred to the receiver.
    pub given: u64,
    /// Total rights that the sender has received from the receiver.
    pub had: u64,
    /// The sender's debt: usage beyond all rights that is still uncovered. A reply includes other replicas' debt too.
    pub owed: u64,
    /// The request or reply.
    pub say: CallerOp,
}

/// The request or reply in a [`CallerUpdate`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallerOp {
    /// A request for rights, on behalf of queued requests.
    Ask {
        /// The smallest amount that would help.
        need: u64,
        /// The total that all queued requests need.
        want: u64,
    },
    /// A request to return all unused rights, because other replicas need them.
    Recall,
    /// The reply to [`Self::Ask`].
    Give {
        /// Rights that the sender has left.
        left: u64,
        /// Requests that need at least this amount are rejected. 0 means that none is.
        denied: u64,
        /// Whether the receiver is the only replica requesting rights for this caller. If so, it may keep its refunds.
        alone: bool,
    },
    /// The reply to [`Self::Ask`] when the sender has no capacity to track another caller.
    Full,
    /// Refunds that the sender could not apply because it holds no matching charge. The receiver may hold one.
    Unplaced {
        /// The total of such refunds in this window.
        total: u64,
        /// Bit set of the replicas that the caller's primary has already tried for the latest refund, in the primary's
        /// numbering. The highest bit is set when one of them sends the refund back.
        asked: u64,
    },
    /// The sender is leaving. Its remaining rights go to the receiver, and it allocates no more of this limit.
    HandOver,
    /// Ends the handoff of one shard of a per-caller limit for this window. For callers that were not handed off, the
    /// receiver may allocate the share that the sender would have allocated.
    HandedOver {
        /// The number of callers handed off.
        callers: u64,
        /// Bit set of the [share assignments](crate::ledger::Seat) that are handed off with them, by number.
        seats: u64,
    },
    /// The reply to [`Self::HandedOver`].
    Received {
        /// The number of handed-off callers that have arrived.
        callers: u64,
    },
    /// Returns unused rights, whether or not they were recalled.
    Return {
        /// Rights that the sender still has and would return on request.
        left: u64,
    },
}
