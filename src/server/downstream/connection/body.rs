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
pub(super) struct TimedRequestBody {
    body: Incoming,
    /// Time limit for the whole body.
    total_timeout: Duration,
    /// Time limit between two chunks.
    idle_timeout: Duration,
    /// Whether a poll has returned `Pending` yet. hyper reads the body only after such a poll.
    was_polled: bool,
    /// The timers. `None` until the proxy first has to wait for the body.
    timers: Option<Timers>,
}

impl TimedRequestBody {
    pub(super) fn new(body: Incoming, total_timeout: Duration, idle_timeout: Duration) -> Self {
        Self { body, total_timeout, idle_timeout, was_polled: false, timers: None }
    }
}

struct Timers {
    /// Deadline for the whole body.
    deadline: Instant,
    idle_timer: Pin<Box<Sleep>>,
    /// Whether a chunk has arrived since `idle_timer` was last reset.
    got_chunk: bool,
}

impl http_body::Body for TimedRequestBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = &mut *self;
        if let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) {
            if let Some(timers) = &mut this.timers {
                timers.got_chunk = true;
            }
            return Poll::Ready(frame.map(|frame| frame.map_err(BoxError::from)));
        }

        if !this.was_polled {
            this.was_polled = true;
            // Most bodies arrive together with their headers, so polling once more is cheaper than setting a timer.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        let timers = this.timers.get_or_insert_with(|| {
            let deadline = Instant::now() + this.total_timeout;
            Timers { deadline, idle_timer: Box::pin(tokio::time::sleep_until(deadline)), got_chunk: true }
        });
        if timers.got_chunk {
            timers.idle_timer.as_mut().reset(timers.deadline.min(Instant::now() + this.idle_timeout));
            timers.got_chunk = false;
        }
        ready!(timers.idle_timer.as_mut().poll(cx));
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
pub(super) struct TrackedResponseBody {
    body: Body,
    /// The body's error, delayed until the preceding chunks have been written.
    broken: Option<(Grace, axum::Error)>,
    _in_flight: InFlight,
}

impl TrackedResponseBody {
    pub(super) fn new(body: Body, in_flight: InFlight) -> Self {
        Self { body, broken: None, _in_flight: in_flight }
    }
}

impl http_body::Body for TrackedResponseBody {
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
