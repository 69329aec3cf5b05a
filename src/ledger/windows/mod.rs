//! State of one quota in one window: the local account, peers' rows and class shares.

pub(super) mod account;
pub(super) mod allocated;
pub(super) mod carry;
pub(super) mod class_shares;
pub(super) mod peer_rows;
