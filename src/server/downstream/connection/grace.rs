//! Short delay before an event at which hyper ends a connection and discards what it has not written yet.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::Sleep;

/// Enough to write what is ready, and too short to matter to an upstream whose caller has hung up.
const DELAY: Duration = Duration::from_millis(10);

/// A timer for [`DELAY`].
pub(super) struct Grace(Pin<Box<Sleep>>);

impl Grace {
    pub(super) fn start() -> Self {
        Self(Box::pin(tokio::time::sleep(DELAY)))
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.0.as_mut().poll(cx)
    }
}
