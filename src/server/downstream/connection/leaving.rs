//! Notice to a port's connections that the pod is shutting down, so that clients move while it still serves.
//!
//! HTTP/1 can announce a close only in a response. An idle connection therefore stays open until the port closes,
//! because a request may already be on its way.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::SetOnce;

/// The delay of GOAWAY on a connection that opens after the signal. A load balancer may still send a client back to
/// this pod, and the client would otherwise reconnect in a tight loop.
const GOAWAY_DELAY: Duration = Duration::from_secs(1);

/// A flag that is set at the shutdown signal. Its clones share it.
#[derive(Clone, Debug, Default)]
pub(in crate::server) struct Leaving(Arc<SetOnce<()>>);

impl Leaving {
    pub(in crate::server) fn begin(&self) {
        let _ = self.0.set(());
    }

    pub(super) fn has_begun(&self) -> bool {
        self.0.initialized()
    }

    /// Resolves when an HTTP/2 connection that starts now should get GOAWAY.
    pub(super) async fn goaway_due(&self) {
        if self.has_begun() {
            tokio::time::sleep(GOAWAY_DELAY).await;
        }

        self.0.wait().await;
    }
}
