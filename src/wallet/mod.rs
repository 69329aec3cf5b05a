//! Lock-free counters for the admission fast path.
//!
//! A request that this replica's own quota covers is admitted here, with one compare-and-swap per quota and no lock or
//! allocation. The fast path starts at [`Handle::take`](crate::Handle) in `src/limiter/handle.rs` for deployment
//! limits, and in `src/limiter/callers/reserve.rs` for per-caller limits.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod caller;
mod counter;
mod heavy_hitters;
mod open_permits;
mod ring;
mod wallets;
mod word;

pub(crate) use self::caller::CallerWallet;
pub(crate) use self::counter::{BoundaryGuard, Counter, windows};
pub(crate) use self::heavy_hitters::HeavyHitters;
pub(crate) use self::open_permits::OpenPermits;
pub(crate) use self::ring::RING;
pub(crate) use self::wallets::Wallets;
