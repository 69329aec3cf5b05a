//! The slots that a response body holds, and the end of a stream that waits for their release.
//!
//! A client may send its next request as soon as it sees a stream's last event, and that request needs the slots. But
//! they cannot be released while the upstream request is open. So the last event is withheld until the upstream has
//! ended its response, which it normally does at once. Otherwise the response is closed after [`GRACE`].

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Sleep;

use crate::Slot;
use crate::layer::dialect::{Dialect, Event};

/// How long an upstream may keep a stream open after its last event. Closing it sooner would waste the connection.
const GRACE: Duration = Duration::from_millis(250);

/// Maximum bytes that an upstream may send after the chunk with its last event.
const MAX_TRAILING: usize = 64 << 10;

/// Returns whether clients stop reading at this event. [`Event::last`] alone only says that no more usage follows.
pub(super) fn ends_stream(dialect: &dyn Dialect, event: &Event, data: &[u8]) -> bool {
    event.failed
        || (event.last
            && (data == b"[DONE]" || matches!(dialect.path(), "/messages" | "/responses" | ":streamRawPredict")))
}

/// The slots of a request whose response is in progress.
#[derive(Debug)]
pub(super) struct HeldSlots {
    of_deployment: Option<Slot>,
    pub(super) of_callers: Vec<Slot>,
    withheld: Vec<u8>,
    /// When the response is closed at the latest: after a time, or at a length of `withheld`.
    deadline: Option<(Pin<Box<Sleep>>, usize)>,
}

impl HeldSlots {
    pub(super) fn new(of_deployment: Option<Slot>, of_callers: Vec<Slot>) -> Self {
        Self { of_deployment, of_callers, withheld: Vec::new(), deadline: None }
    }

    /// Keeps bytes from the caller until the release. Returns `false` if the upstream has sent too many.
    pub(super) fn withhold(&mut self, bytes: &[u8]) -> bool {
        self.withheld.extend_from_slice(bytes);
        // The first chunk has the last event and may be long, so it does not count towards `MAX_TRAILING`.
        let start = || (Box::pin(tokio::time::sleep(GRACE)), bytes.len() + MAX_TRAILING);
        let (_, max_length) = self.deadline.get_or_insert_with(start);
        self.withheld.len() <= *max_length
    }

    /// Resolves when the upstream has had enough time to end its response.
    pub(super) fn poll_grace(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.deadline.as_mut().map_or(Poll::Ready(()), |(timer, _)| timer.as_mut().poll(cx))
    }

    /// Releases the slots. Returns the withheld bytes, followed by `last`.
    pub(super) fn release(self, last: Bytes) -> Bytes {
        let Self { of_deployment, of_callers, mut withheld, .. } = self;
        drop((of_deployment, of_callers));

        if withheld.is_empty() {
            return last;
        }
        withheld.extend_from_slice(&last);
        withheld.into()
    }
}
