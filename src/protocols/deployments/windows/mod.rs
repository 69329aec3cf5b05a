//! State of one quota in one window: this replica's balance and usage, the counters gossiped by peers, and the shares
//! of classes of callers.

pub(crate) mod account;
pub(crate) mod allocated;
pub(crate) mod carry;
pub(crate) mod class_shares;
pub(crate) mod peer_rows;
