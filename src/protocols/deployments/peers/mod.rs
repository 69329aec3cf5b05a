//! State about other replicas: their indices, their configuration and the changes to send them.

pub(crate) mod balances;
pub(crate) mod change_log;
pub(crate) mod config;
pub(crate) mod cursors;
pub(crate) mod index;
pub(crate) mod savings;
