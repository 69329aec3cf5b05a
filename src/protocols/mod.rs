//! One protocol for each of the four kinds of limit, and one for debts. They do no I/O and do not import each other.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub(crate) mod debts;
pub(crate) mod deployments;
pub(crate) mod long_windows;
pub(crate) mod short_windows;
pub(crate) mod slots;
