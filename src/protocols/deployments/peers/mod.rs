//! State about other replicas: liveness, their configuration and outgoing messages.

pub(crate) mod change_log;
pub(crate) mod config;
pub(crate) mod index;
pub(crate) mod outbox;
