//! A body wrapper that shows a polled response of OpenAI's Responses API to a callback, and changes nothing.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};

use super::body::Form;
use super::observation::{Ending, Observation};
use super::settle::Settle;
use crate::layer::dialect::{OpenAiResponses, Report};

/// Passes the JSON of the response, or of each event, to a callback before the client has all of it.
#[derive(Debug)]
pub struct Tap<B, F> {
    inner: B,
    form: Form,
    sink: Sink<F>,
}

#[derive(Debug)]
struct Sink<F> {
    callback: F,
    seen: Observation,
    has_ended: bool,
}

impl<B, F: FnMut(&[u8], Report)> Tap<B, F> {
    /// Wraps a successful response's body. The callback also gets the usage in the JSON.
    pub fn new(inner: B, is_stream: bool, callback: F) -> Self {
        let form = if is_stream { Form::stream(false) } else { Form::whole(false) };
        Self { inner, form, sink: Sink { callback, seen: Observation::default(), has_ended: false } }
    }
}

impl<F: FnMut(&[u8], Report)> Settle for Sink<F> {
    fn observation(&mut self) -> &mut Observation {
        &mut self.seen
    }

    fn read_details(&mut self, json: &[u8], report: Report) {
        (self.callback)(json, report);
    }

    fn finish(&mut self, _: Ending) {
        self.has_ended = true;
    }

    fn is_settled(&self) -> bool {
        self.has_ended
    }
}

impl<B: Body<Data = Bytes> + Unpin, F: FnMut(&[u8], Report) + Unpin> Body for Tap<B, F> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let Self { inner, form, sink } = self.get_mut();
        let frame = ready!(Pin::new(&mut *inner).poll_frame(cx));

        if let Some(bytes) = frame.iter().flatten().find_map(Frame::data_ref) {
            form.read(sink, &OpenAiResponses, bytes.clone());
        }
        // With a known length, the client has everything after the last byte, and the body may not be polled again.
        if frame.is_none() || inner.size_hint().exact() == Some(0) {
            form.ended(sink, &OpenAiResponses);
        }

        Poll::Ready(frame)
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
