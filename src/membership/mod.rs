//! Membership.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub(crate) mod liveness;
pub(crate) mod note;
pub(crate) mod roster;
pub(crate) mod support;
pub(crate) mod time;
