//! What a hit touches, and nothing else.
//!
//! A request that this replica's own rights cover is decided here, by one compare-and-swap for each
//! quota, without a lock and without an allocation. The way of a hit is
//! [`Handle::take`](crate::Handle) in `src/limiter/handle.rs`, and this room; that of a caller's begins in
//! `src/limiter/callers/reserve.rs`.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod caller;
mod counter;
mod heavy_hitters;
mod ring;
mod wallets;
mod word;

pub(crate) use self::caller::Till;
pub(crate) use self::counter::{Counter, Edge, windows};
pub(crate) use self::heavy_hitters::Crowd;
pub(crate) use self::ring::RING;
pub(crate) use self::wallets::Wallets;
