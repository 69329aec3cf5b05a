//! The message that two replicas exchange about a per-caller limit.

use super::report::{Kind, Usage};
use crate::quota::{CallerId, Key, WindowId};

/// An update on one caller's limit: the total quota that two replicas have transferred to each other in the window,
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
    /// The total of the caller's quota that the sender has transferred to the receiver in this window.
    pub given: u64,
    /// The total of the caller's quota that the sender has received from the receiver in this window.
    pub had: u64,
    /// The sender's debt: what the caller used there beyond the quota that the sender owned, and that no transfer has
    /// covered yet. In a reply, it includes other replicas' debt too.
    pub owed: u64,
    /// What the sender requests or replies, such as asking for quota or returning it.
    pub say: CallerOp,
}

impl CallerUpdate {
    /// Returns an update that only reports the caller's usage.
    pub(crate) const fn report(key: Key, window: WindowId, caller: CallerId, kind: Kind, usage: Usage) -> Self {
        Self { key, window, caller, given: 0, had: 0, owed: 0, say: CallerOp::Report { kind, usage } }
    }
}

/// The request or reply in a [`CallerUpdate`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallerOp {
    /// A request for some of the caller's quota, because its requests are queued at the sender.
    Ask {
        /// The smallest amount of quota that would let the sender admit one of the caller's queued requests.
        need: u64,
        /// The total quota needed by all of this caller's requests that are queued at the sender.
        want: u64,
    },
    /// A request to return the caller's unused quota, because other replicas need it.
    Recall,
    /// The reply to a request for a caller's quota ([`Self::Ask`]). The amount granted, if any, is not in this variant:
    /// it is added to the running total `CallerUpdate::given`.
    Give {
        /// How much of the caller's quota the sender has left.
        left: u64,
        /// The receiver should reject the caller's queued requests that need at least this amount. 0 means reject none.
        denied: u64,
        /// Whether the receiver is the only replica requesting quota for this caller. If so, it may keep the quota that
        /// its requests refund instead of returning it.
        alone: bool,
    },
    /// The reply to [`Self::Ask`] when the sender has no capacity to track another caller.
    Full,
    /// A refund of the caller's quota that the sender cannot apply, because the original usage was not charged on the
    /// sender. It passes the refund to the receiver, where the usage may have been charged.
    Unplaced {
        /// The running total of the caller's refunds that the sender has passed on in this window, because the usage to
        /// be refunded was not charged at the sender.
        total: u64,
        /// Bit set of the replicas that have already been offered this refund, in the search for the one where the
        /// usage was charged. The caller's primary assigns the bit positions, and tries each replica only once for the
        /// latest refund. The highest bit is set when a replica sends the refund back.
        asked: u64,
    },
    /// The sender is shutting down. The caller's remaining quota goes to the receiver, and the sender takes no further
    /// share of this limit.
    HandOver,
    /// Tells the receiver that the leaving sender has finished handing over its per-caller quota, for this window and
    /// one shard (subset) of the limit's callers. For any caller of that shard that was not handed over, the receiver
    /// may now take the share that the sender would have taken.
    HandedOver {
        /// The number of callers whose remaining quota the leaving replica has handed to the receiver.
        callers: u64,
        /// Bit set of the [share assignments](crate::ledger::Seat) that the leaving sender has handed off: bit n stands
        /// for the one whose `number` is n. Each lets the receiver compute and take one departed replica's shares of
        /// per-caller limits.
        seats: u64,
    },
    /// Acknowledges a leaving replica's handoff of per-caller quota, in reply to [`Self::HandedOver`].
    Received {
        /// The number of callers whose remaining quota has arrived from the leaving replica.
        callers: u64,
    },
    /// Gives back the caller's unused quota, whether or not the receiver asked for it.
    Return {
        /// Quota that the sender still has and would return on request.
        left: u64,
    },
    /// Reports the caller's usage. It transfers nothing, so the update's `given`, `had` and `owed` are 0.
    Report {
        /// Why the report is sent.
        kind: Kind,
        /// The reported usage.
        usage: Usage,
    },
}
