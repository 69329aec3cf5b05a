//! Limits of deployments.

pub(crate) mod collections;
pub(crate) mod limits;
pub(crate) mod ops;
pub(crate) mod peers;
pub(crate) mod persist;
pub(crate) mod queue;
pub(crate) mod random;
pub(crate) mod tuning;
pub(crate) mod windows;
