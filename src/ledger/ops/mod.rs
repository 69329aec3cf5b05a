//! The operations of the [`Ledger`](super::Ledger). Only these combine its state machines.

pub(super) mod admit;
pub(super) mod bursts;
pub(super) mod callers;
pub(super) mod fair_share;
pub(super) mod forecast;
pub(super) mod guarantees;
pub(super) mod mismatch;
pub(super) mod persist;
pub(super) mod provider;
pub(super) mod receive;
pub(super) mod recount;
pub(super) mod relay;
pub(super) mod rollover;
pub(super) mod send;
pub(super) mod standing;
pub(super) mod status;
pub(super) mod sum_mode;
pub(super) mod tick;
pub(super) mod transfer;
pub(super) mod underuse;
