//! Reports of a caller's usage in a short window, for responses (docs/decisions/0061) and for takeovers.

/// A snapshot of a caller's usage in one window. A new snapshot replaces the previous one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Reserved and not refunded.
    pub used: u64,
    /// Rights that can still be spent.
    pub left: u64,
    /// The part of `used` that is reserved by requests in flight.
    pub in_flight: u64,
}

impl Usage {
    pub(crate) const fn plus(self, other: Self) -> Self {
        Self {
            used: self.used.saturating_add(other.used),
            left: self.left.saturating_add(other.left),
            in_flight: self.in_flight.saturating_add(other.in_flight),
        }
    }
}

/// The purpose of a report. The numbers are part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The sender's usage, sent just before a message that requests or returns quota.
    Attached = 0,
    /// The sender's usage, sent because it has changed.
    Update = 1,
    /// The sender's usage, and a request for a summary.
    Query = 2,
    /// From the primary: the sum over all replicas except the receiver.
    Summary = 3,
}

impl Kind {
    pub const ALL: [Self; 4] = [Self::Attached, Self::Update, Self::Query, Self::Summary];
}
