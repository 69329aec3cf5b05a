//! The operations of the [`Ledger`](super::Ledger), such as admitting requests, transferring quota and opening windows.
//! Only these modules coordinate the ledger's separate parts, such as its limits, queues and member list.

pub(super) mod admit;
pub(super) mod buckets;
pub(super) mod bursts;
pub(super) mod callers;
pub(super) mod fair_share;
pub(super) mod forecast;
pub(super) mod guarantees;
pub(super) mod memory_log;
pub(super) mod mismatch;
pub(super) mod persist;
pub(super) mod provider;
pub(super) mod receive;
pub(super) mod relay;
pub(super) mod rollover;
pub(super) mod send;
pub(super) mod slots;
pub(super) mod standing;
pub(super) mod status;
pub(super) mod sum_mode;
pub(super) mod tick;
pub(super) mod transfer;
pub(super) mod underuse;
pub(super) mod usage;
