//! Body wrappers: timeouts for request bodies, and in-flight tracking for response bodies.
//!
//! Invariant: a request body that does not arrive in time ends with a [`SlowSender`] error.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::BoxError;
use axum::body::{Body, Bytes};
use http_body::{Frame, SizeHint};
use hyper::body::Incoming;
use tokio::time::{Instant, Sleep};

use super::activity::InFlight;
use super::grace::Grace;

/// Error for a request body that did not arrive in time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SlowSender;

impl fmt::Display for SlowSender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("timed out waiting for the request body")
    }
}

impl std::error::Error for SlowSender {}

/// A request body with a total timeout and an idle timeout.
pub(super) struct Arriving {
    body: Incoming,
    /// Time limit for the whole body.
    whole: Duration,
    /// Time limit between two chunks.
    pause: Duration,
    /// Whether a poll has returned `Pending` yet. hyper reads the body only after such a poll.
    is_asked_for: bool,
    /// The timers. `None` until the proxy first has to wait for the body.
    waiting: Option<Waiting>,
}

impl Arriving {
    pub(super) fn new(body: Incoming, whole: Duration, pause: Duration) -> Self {
        Self { body, whole, pause, is_asked_for: false, waiting: None }
    }
}

struct Waiting {
    /// Deadline for the whole body.
    ends: Instant,
    silence: Pin<Box<Sleep>>,
    /// Whether a chunk has arrived since `idle_timer` was last reset.
    came: bool,
}

impl http_body::Body for Arriving {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = &mut *self;
        if let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) {
            if let Some(waiting) = &mut this.waiting {
                waiting.came = true;
            }
            return Poll::Ready(frame.map(|frame| frame.map_err(BoxError::from)));
        }
        if !std::mem::replace(&mut this.is_asked_for, true) {
            // Most bodies arrive together with their headers, so polling once more is cheaper than setting a timer.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let waiting = this.waiting.get_or_insert_with(|| {
            let ends = Instant::now() + this.whole;
            Waiting { ends, silence: Box::pin(tokio::time::sleep_until(ends)), came: true }
        });
        if waiting.came {
            waiting.silence.as_mut().reset(waiting.ends.min(Instant::now() + this.pause));
            waiting.came = false;
        }
        ready!(waiting.silence.as_mut().poll(cx));
        Poll::Ready(Some(Err(SlowSender.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A response body that keeps its request counted as in flight until it is dropped.
pub(super) struct Answering {
    body: Body,
    /// The body's error, delayed until the preceding chunks have been written.
    broken: Option<(Grace, axum::Error)>,
    _in_flight: InFlight,
}

impl Answering {
    pub(super) fn new(body: Body, in_flight: InFlight) -> Self {
        Self { body, broken: None, _in_flight: in_flight }
    }
}

impl http_body::Body for Answering {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = &mut *self;
        let (after, _) = match &mut this.broken {
            Some(broken) => broken,
            None => match ready!(Pin::new(&mut this.body).poll_frame(cx)) {
                Some(Err(error)) => this.broken.insert((Grace::start(), error)),
                frame => return Poll::Ready(frame),
            },
        };
        ready!(after.poll(cx));
        Poll::Ready(this.broken.take().map(|(_, error)| Err(error)))
    }

    fn is_end_stream(&self) -> bool {
        self.broken.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
