//! The operations of [`Deployments`](super::Deployments), such as admitting requests, transferring quota and opening
//! windows. They borrow the fleet to read its members and to send messages.
//!
//! In these files, `key` is the local index of a quota, `ring` holds its wallets, `number` is a window's number and
//! `actor` is a replica's local index. `fleet.attached` is false on a standalone replica, which has no peers.

pub(crate) mod admit;
pub(crate) mod buckets;
pub(crate) mod bursts;
mod closed;
pub(crate) mod excess;
pub(crate) mod fair_share;
mod fetch;
pub(crate) mod forecast;
pub(crate) mod guarantees;
mod history;
mod invariants;
mod known_usage;
mod level;
mod lost_usage;
pub(crate) mod mismatch;
pub(crate) mod persist;
pub(crate) mod provider;
pub(crate) mod receive;
pub(crate) mod relay;
pub(crate) mod rollover;
#[cfg(feature = "pod")]
pub(crate) mod samples;
mod savings;
pub(crate) mod send;
pub(crate) mod standing;
pub(crate) mod sum_mode;
mod takeover;
pub(crate) mod transfer;
mod turns;
pub(crate) mod underuse;
mod unusable;
