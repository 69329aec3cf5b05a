//! State about other replicas: liveness, their configuration and outgoing messages.

pub(super) mod caller_mailbox;
pub(super) mod change_log;
pub(super) mod config;
pub(super) mod index;
pub(super) mod liveness;
pub(super) mod outbox;
pub(super) mod support;
