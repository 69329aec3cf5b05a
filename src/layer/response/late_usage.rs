//! Reading the usage of a stream whose client has left between the end of its text and the event that reports it.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use tokio::runtime::Handle;

use super::body::{BoxError, Metered};

/// How long the upstream is read after the client has left.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// A metered body that is read on in a task if it is dropped just before its usage.
#[derive(Debug)]
pub(crate) struct LateUsage<B: Body<Data = Bytes> + Unpin + Send + 'static>(Option<Metered<B>>);

impl<B: Body<Data = Bytes> + Unpin + Send> LateUsage<B> {
    pub(crate) const fn new(body: Metered<B>) -> Self {
        Self(Some(body))
    }

    #[cfg(feature = "server")]
    pub(crate) fn stream_progress(&mut self) -> Option<u64> {
        self.0.as_mut()?.stream_progress()
    }

    #[cfg(feature = "server")]
    pub(crate) fn is_cut(&self) -> bool {
        self.0.as_ref().is_some_and(Metered::is_cut)
    }
}

impl<B: Body<Data = Bytes> + Unpin + Send> Body for LateUsage<B> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        self.0.as_mut().map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(cx))
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.0.as_ref().map(Body::size_hint).unwrap_or_default()
    }
}

impl<B: Body<Data = Bytes> + Unpin + Send> Drop for LateUsage<B> {
    fn drop(&mut self) {
        let Some(mut body) = self.0.take_if(|body| body.awaits_only_usage()) else { return };
        let Ok(runtime) = Handle::try_current() else { return };

        // The client has left, and its next request must not wait for this task. The upstream request is still open,
        // so it keeps the deployment's slot.
        body.release_caller_slots();
        runtime.spawn(async move {
            let rest = async { while let Some(Ok(_)) = body.frame().await {} };
            let _ = tokio::time::timeout(MAX_WAIT, rest).await;
        });
    }
}
