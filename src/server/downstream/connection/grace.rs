//! Short delay before reporting an error or EOF to hyper, which would close the connection and discard unwritten data.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::Sleep;

/// Long enough to flush buffered data, and too short to matter to an upstream whose caller has disconnected.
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
