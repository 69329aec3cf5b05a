//! Gossip traffic statistics.

use std::collections::BTreeMap;
use std::sync::Mutex;

use super::frame::Rejected;
use crate::poison::IgnorePoison;

/// Gossip statistics of one pod. The counters never decrease.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterStats {
    /// Datagrams dropped, by reason. Every reason has an entry.
    pub frames_rejected: BTreeMap<&'static str, u64>,
    /// Datagrams sent.
    pub frames_sent: u64,
    /// Datagrams that were not sent because of a socket error, or because no nonce could be generated.
    pub frames_unsent: u64,
    /// Datagrams received and authenticated.
    pub frames_received: u64,
    /// Bytes of the datagrams sent, without IP and UDP headers.
    pub bytes_sent: u64,
    /// Bytes of the datagrams received and authenticated.
    pub bytes_received: u64,
    /// The part of `frames_sent` that belongs to chitchat, the gossip library that detects failures and repairs lost
    /// updates.
    pub chitchat_frames_sent: u64,
    /// The part of `bytes_sent` that belongs to the chitchat gossip library.
    pub chitchat_bytes_sent: u64,
    /// The part of `frames_received` that belongs to the chitchat gossip library.
    pub chitchat_frames_received: u64,
    /// The part of `bytes_received` that belongs to the chitchat gossip library.
    pub chitchat_bytes_received: u64,
    /// Messages that could not be sent: too large, or for a replica whose address is not known.
    pub messages_unsent: u64,
    /// Number of restarts of the failure detector.
    pub membership_restarts: u64,
    /// Number of other replicas that this one reaches. For display only: it does not affect shares.
    pub peers: usize,
    /// Whether the socket works and the failure detector runs.
    pub healthy: bool,
}

/// Gossip statistics, written by the gossip task and read through the `Cluster` handle.
#[derive(Debug)]
pub(crate) struct Shared {
    stats: Mutex<ClusterStats>,
}

impl Shared {
    pub(crate) fn with<R>(&self, f: impl FnOnce(&mut ClusterStats) -> R) -> R {
        // The counters are valid after every single update, so a poisoned lock is harmless.
        f(&mut self.stats.lock().ignore_poison())
    }
}

impl Default for Shared {
    fn default() -> Self {
        let frames_rejected = Rejected::ALL.iter().map(|rejected| (rejected.reason(), 0)).collect();
        let stats = ClusterStats { frames_rejected, healthy: true, ..ClusterStats::default() };
        Self { stats: Mutex::new(stats) }
    }
}
