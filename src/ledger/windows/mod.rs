//! State of one quota in one window: this replica's balance and usage, the counters gossiped by peers, and the shares
//! of classes of callers.

pub(super) mod account;
pub(super) mod allocated;
pub(super) mod carry;
pub(super) mod class_shares;
pub(super) mod peer_rows;
