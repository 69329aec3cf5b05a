//! The steps of a pod's graceful shutdown that concern its peers.

use std::time::Duration;

use crate::Limiter;
use crate::cluster::Cluster;

/// Time limit for leaving the cluster after the last request has finished. Reachable peers need only a few gossip
/// rounds, and unreachable ones must not delay a rollout.
pub const LEAVE_WITHIN: Duration = Duration::from_secs(10);

/// Runs the steps from the signal until only the requests in flight are left.
pub async fn begin(limiter: &Limiter, cluster: Option<&Cluster>, linger: Duration, stop_accepting: impl FnOnce()) {
    // Tell peers first: a forced deletion kills this process 2 s after SIGTERM, long before shutdown completes.
    if let Some(cluster) = cluster {
        cluster.retire().await;
    }

    // Keep serving for a while, because load balancers take time to notice that this pod is shutting down.
    tokio::time::sleep(linger).await;
    stop_accepting();

    // Start transferring rights before draining, because the longest stream may take minutes.
    // Both reject the queued requests, whose clients can try another pod.
    match cluster {
        Some(cluster) => cluster.hand_over().await,
        None => limiter.with_ledger(|ledger, now| ledger.detach(now)),
    }
}

/// Leaves the fleet after the last request, or logs that the peers did not reply in time.
pub async fn leave(cluster: &Cluster) {
    if tokio::time::timeout(LEAVE_WITHIN, cluster.leave()).await.is_err() {
        tracing::warn!(
            event = "not_handed_over",
            "timed out transferring this pod's quota to its peers; the rest is unavailable until the affected \
             windows end"
        );
    }
}
