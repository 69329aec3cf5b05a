//! Limits for any caller: a template once, then a handle by values.
//!
//! Knows how a caller's values become a name, and which limits are taken together. Must not know how
//! rights are found: [`crate::callers`] does. The invariant it keeps: of several limits all are charged
//! or none; and no value leaves this room but as a hash.

mod drive;
mod figures;
mod outside;
mod permit;
mod refusal;
mod registry;
mod reserve;
#[cfg(feature = "tower")]
mod single;
mod template;
#[cfg(test)]
mod tests;

#[cfg(feature = "tower")]
pub(crate) use self::figures::InFlight;
pub use self::permit::CallerPermit;
pub use self::refusal::{CallerDenied, CallersError};
pub use self::registry::DEFAULT_CALLERS;
pub(super) use self::registry::Registry;
pub use self::template::{Caller, Callers};
