//! Per-caller limits. A limit is defined once, and each caller's handle is derived from its label values.
//!
//! This module hashes those values into a caller id and reserves across a caller's quotas. [`crate::protocols::short_windows`] obtains
//! the rights for windows of up to a minute from peers, and [`crate::protocols::long_windows`] counts the longer ones.
//!
//! Invariants: a request is charged to all of a caller's quotas or to none. Label values leave this module only as a
//! hash.

mod debts;
mod drive;
mod figures;
#[cfg(feature = "server")]
mod in_use;
mod long;
mod outside;
mod permit;
mod refusal;
mod registry;
mod reserve;
#[cfg(feature = "tower")]
mod single;
#[cfg(feature = "server")]
pub(crate) mod stored;
mod template;
#[cfg(test)]
mod tests;

#[cfg(feature = "tower")]
pub(crate) use self::debts::OwnDebts;
#[cfg(feature = "tower")]
pub(crate) use self::figures::InFlight;
pub use self::permit::CallerPermit;
pub use self::refusal::{CallerDenied, CallersError};
pub use self::registry::DEFAULT_CALLERS;
pub(super) use self::registry::Registry;
pub(super) use self::template::caller_id;
pub use self::template::{Caller, Callers};
