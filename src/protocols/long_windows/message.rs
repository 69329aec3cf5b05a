//! The messages that pods exchange about usage. Any of them may be lost, duplicated or reordered.

use super::key::{AccountKey, Record, Writer};
use super::rule::Row;
use super::share::Share;

/// A message from one pod to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Message {
    Status(Status),
    /// The sender's rows of the accounts in a part of its stream of changes.
    Updates {
        span: Span,
        updates: Vec<Update>,
    },
    /// The reply to `Updates`. It accepts every proposal in them, except for the accounts in `objections`.
    Ack {
        span: Span,
        is_backup: bool,
        objections: Vec<(AccountKey, Row)>,
    },
    /// A request for a loan of up to `want`, and for the receiver's row.
    Ask {
        id: u64,
        key: AccountKey,
        limit: u64,
        want: u64,
    },
    Reply(Reply),
    /// Acknowledges the loan with this number.
    Received {
        number: u64,
    },
    /// A request for the rows in a range, unless their hash equals `hash`.
    Pull {
        id: u64,
        range: Range,
        hash: u64,
    },
    /// The reply to `Pull`.
    Page {
        id: u64,
        next: Next,
        records: Vec<Record>,
    },
    /// A request for the receiver's share and its balances in a range.
    Inherit {
        id: u64,
        range: Range,
    },
    /// The reply to `Inherit`.
    Balances {
        id: u64,
        next: Next,
        share: Option<Share>,
        balances: Vec<Balance>,
    },
}

/// A pod's view of the members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Status {
    /// Grows whenever another field changes, except for `echo` and `wants_reply`.
    pub(super) version: u64,
    /// The latest version of the receiver's status that the sender has seen.
    pub(super) echo: u64,
    pub(super) wants_reply: bool,
    /// A hash of the running members.
    pub(super) digest: u64,
    pub(super) writer: Writer,
    /// The sender has a share.
    pub(super) is_active: bool,
    /// The sender's pending usage fits in its share among these members.
    pub(super) is_settled: bool,
    /// Nothing may be proposed yet, for example because the sender may lack a dead member's last rows.
    pub(super) is_blocking: bool,
    /// The sender counts the receiver as a member.
    pub(super) counts_you: bool,
    pub(super) succession: Succession,
}

/// The part of a status that concerns passing shares on. Pods are named by the hashes of their ids, and zero is nobody.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Succession {
    /// The epoch of the share that the sender has, or has in its log.
    pub(super) epoch: u64,
    /// The pod to which the sender offers its share.
    pub(super) successor: u64,
    /// The latest pod whose share the sender has taken since the accounts were last divided.
    pub(super) predecessor: u64,
    /// Since a restart of all pods that it can reach, the sender may not know of every pod that has a share.
    pub(super) lacks_members: bool,
    /// The sender may still take the receiver's share. Once false, it stays false.
    pub(super) would_inherit: bool,
    pub(super) has_your_share: bool,
}

/// The amounts that a pod's share covers in one account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Balance {
    pub(super) key: AccountKey,
    pub(super) row: Row,
    pub(super) pending: u64,
    /// An upper bound on the fleet's confirmed usage.
    pub(super) max_confirmed: u64,
}

/// The positions in a stream after `from`, up to and including `to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(super) from: u64,
    pub(super) to: u64,
}

impl Span {
    pub(super) const fn contains(self, position: u64) -> bool {
        self.from < position && position <= self.to
    }
}

/// The sender's row of one account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Update {
    pub(super) key: AccountKey,
    pub(super) row: Row,
    /// Set if this is a proposal. It holds the rows of the pods that objected to earlier ones.
    pub(super) proposal: Option<Vec<Row>>,
    /// The amount reserved by the sender's requests in flight.
    pub(super) in_flight: u64,
}

/// The reply to `Ask`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Reply {
    pub(super) ask: u64,
    pub(super) key: AccountKey,
    pub(super) row: Row,
    pub(super) loan: Option<Loan>,
    /// The credit that the sender still has, plus its other loans that may not have arrived.
    pub(super) credit: u64,
    /// The amount reserved by the sender's requests in flight.
    pub(super) in_flight: u64,
    /// The sender is borrowing too, or has no share yet, so it may be able to lend more in a moment.
    pub(super) is_busy: bool,
}

/// Quota that the sender has charged to its row, for the receiver to spend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Loan {
    pub(super) number: u64,
    /// The receiver has acknowledged all loans before this one.
    pub(super) oldest: u64,
    pub(super) amount: u64,
}

/// The accounts whose caller hash starts with the first `depth` hex digits of `prefix`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Range {
    pub(super) prefix: u64,
    pub(super) depth: u8,
    /// If set, only the rows after this one.
    pub(super) after: Option<(AccountKey, Writer)>,
}

impl Range {
    pub(super) const MAX_DEPTH: u8 = 16;

    /// Returns the lowest and the highest caller hash in the range.
    pub(super) fn bounds(&self) -> (u64, u64) {
        // The mask of the bits that the range does not fix. Each level fixes 4, and the last one leaves none.
        let free = u64::MAX.checked_shr(4 * u32::from(self.depth)).unwrap_or(0);
        (self.prefix & !free, self.prefix | free)
    }

    /// Returns the 16 ranges that make up this one, or nothing at the maximum depth.
    pub(super) fn parts(&self) -> impl Iterator<Item = Self> + use<> {
        let (low, _) = self.bounds();
        let depth = self.depth + 1;
        let digits = 0..if depth <= Self::MAX_DEPTH { 16 } else { 0 };
        digits.map(move |digit| Self { prefix: low | digit << (64 - 4 * u32::from(depth)), depth, after: None })
    }
}

/// The next request that the receiver of a `Page` must make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    Nothing = 0,
    /// The rows after the last one in the page.
    More = 1,
    /// Each part of the range.
    Parts = 2,
}
