//! The state of discovery and gossip in a pod's status.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The fallback used for peer discovery while the configured method is failing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Fallback {
    /// When the fallback began.
    pub since_unix_ms: u64,
    /// Why the configured method failed.
    pub why: String,
    /// How peers are discovered in the meantime, and the drawbacks.
    pub meanwhile: String,
    /// The command or change that resolves it.
    pub resolve: String,
}

/// Gossip traffic counters since startup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "each field is documented in `cluster::ClusterStats`")]
pub struct Gossip {
    pub healthy: bool,
    pub frames_sent: u64,
    pub frames_unsent: u64,
    pub frames_received: u64,
    pub frames_rejected: BTreeMap<String, u64>,
    pub bytes_sent: u64,
    pub bytes_received: u64,
    pub chitchat_frames_sent: u64,
    pub chitchat_bytes_sent: u64,
    pub chitchat_frames_received: u64,
    pub chitchat_bytes_received: u64,
    pub messages_unsent: u64,
    pub membership_restarts: u64,
}

#[cfg(feature = "cluster")]
impl From<crate::cluster::Fallback> for Fallback {
    fn from(fallback: crate::cluster::Fallback) -> Self {
        let crate::cluster::Fallback { since, why, meanwhile, resolve } = fallback;
        Self { since_unix_ms: since.unix_ms(), why, meanwhile, resolve }
    }
}

#[cfg(feature = "cluster")]
impl From<crate::cluster::ClusterStats> for Gossip {
    fn from(stats: crate::cluster::ClusterStats) -> Self {
        let rejected = stats.frames_rejected.into_iter().map(|(reason, count)| (reason.to_owned(), count));
        Self {
            healthy: stats.healthy,
            frames_sent: stats.frames_sent,
            frames_unsent: stats.frames_unsent,
            frames_received: stats.frames_received,
            frames_rejected: rejected.collect(),
            bytes_sent: stats.bytes_sent,
            bytes_received: stats.bytes_received,
            chitchat_frames_sent: stats.chitchat_frames_sent,
            chitchat_bytes_sent: stats.chitchat_bytes_sent,
            chitchat_frames_received: stats.chitchat_frames_received,
            chitchat_bytes_received: stats.chitchat_bytes_received,
            messages_unsent: stats.messages_unsent,
            membership_restarts: stats.membership_restarts,
        }
    }
}
