//! Activity tracking for one connection, used to enforce the header, idle and write timeouts.
//!
//! Invariant: recording and querying activity are lock-free.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use tokio::time::Instant;

use super::leaving::Leaving;
use crate::config::Bounds;

/// The first bytes of every HTTP/2 connection, and of no other (RFC 9113, 3.4).
pub(super) const HTTP2: &[u8] = b"PRI";

/// Length of the HTTP/2 connection start: the preface plus the header of the SETTINGS frame that must follow it.
const HTTP2_START_LEN: usize = 24 + 9;

/// A connection's activity. Updated on every read and write, and checked by the task that enforces timeouts.
#[derive(Debug)]
pub(super) struct Activity {
    accepted: Instant,
    in_flight: AtomicU32,
    /// [`FRESH`], [`READING`] or [`QUIET`]. Only meaningful while no request is in flight.
    state: AtomicU8,
    /// When `state` began. This and the next two are milliseconds since `accepted`.
    since_ms: AtomicU64,
    /// Time of the last write in the [`QUIET`] state, usually the tail of a response.
    wrote_ms: AtomicU64,
    /// Time at which writes started to block because the caller is not reading, plus one. 0 if they are not blocked.
    stalled_ms: AtomicU64,
    pub(super) http2: AtomicBool,
    /// Number of bytes of the HTTP/2 connection start received so far.
    http2_start_bytes: AtomicUsize,
    /// Set when the request headers timed out, so that the caller is sent a 408.
    pub(super) header_timed_out: AtomicBool,
    leaving: Leaving,
}

/// No bytes have been received yet.
const FRESH: u8 = 0;
/// Part of a request's headers has been received.
const READING: u8 = 1;
/// Idle: all requests have completed.
const QUIET: u8 = 2;

/// The result of checking a connection's timeouts.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Keep the connection open, and check again after this time.
    Wait(Duration),
    /// Send a 408 and close: the request headers did not arrive in time.
    HeaderTimeout,
    /// Close: the connection has been idle for too long.
    Idle,
    /// Close: the caller is not reading its responses.
    WriteTimeout,
}

impl Activity {
    pub(super) fn new(leaving: Leaving) -> Self {
        Self {
            accepted: Instant::now(),
            in_flight: AtomicU32::new(0),
            state: AtomicU8::new(FRESH),
            since_ms: AtomicU64::new(0),
            wrote_ms: AtomicU64::new(0),
            stalled_ms: AtomicU64::new(0),
            http2: AtomicBool::new(false),
            http2_start_bytes: AtomicUsize::new(0),
            header_timed_out: AtomicBool::new(false),
            leaving,
        }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.accepted.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.load(Ordering::Acquire) == 0
    }

    /// Returns whether the connection has had no request and no write for at least `time`.
    pub(super) fn is_quiet_for(&self, time: Duration) -> bool {
        let last = self.since_ms.load(Ordering::Relaxed).max(self.wrote_ms.load(Ordering::Relaxed));
        let quiet = Duration::from_millis(self.now_ms().saturating_sub(last));
        self.is_idle() && self.stalled_ms.load(Ordering::Relaxed) == 0 && quiet >= time
    }

    pub(super) fn verdict(&self, bounds: &Bounds) -> Verdict {
        let now = self.now_ms();
        let left =
            |since: u64, within: Duration| within.saturating_sub(Duration::from_millis(now.saturating_sub(since)));

        let stalled = self.stalled_ms.load(Ordering::Relaxed);
        if stalled != 0 {
            return match left(stalled - 1, bounds.unread) {
                Duration::ZERO => Verdict::WriteTimeout,
                left => Verdict::Wait(left.min(bounds.header)),
            };
        }

        // Nothing wakes this task when headers start to arrive or a write stalls, so check often enough to notice.
        let soon = bounds.header.min(bounds.unread);
        if !self.is_idle() {
            return Verdict::Wait(soon);
        }

        let since = self.since_ms.load(Ordering::Relaxed);
        let wrote = since.max(self.wrote_ms.load(Ordering::Relaxed));
        let (since, within, verdict) = match (self.state.load(Ordering::Relaxed), self.http2.load(Ordering::Relaxed)) {
            // HTTP/2 cannot send a 408 before the connection preface is complete, so just close.
            (FRESH, _) | (READING, true) => (since, bounds.header, Verdict::Idle),
            (READING, false) => (since, bounds.header, Verdict::HeaderTimeout),
            // On HTTP/2 a write between requests may be a keep-alive ping, so writes do not reset the idle timer.
            (_, true) => (since, bounds.idle, Verdict::Idle),
            (_, false) => (wrote, bounds.idle, Verdict::Idle),
        };
        match left(since, within) {
            Duration::ZERO => verdict,
            left => Verdict::Wait(left.min(soon)),
        }
    }

    /// Records bytes received while no request was in flight.
    pub(super) fn record_read(&self, bytes: &[u8]) {
        match self.state.load(Ordering::Relaxed) {
            FRESH => {
                self.http2.store(bytes.starts_with(HTTP2), Ordering::Relaxed);
                // These bytes were read ahead and will be reported again, so they do not count yet.
                self.state.store(READING, Ordering::Relaxed);
            }
            READING => self.record_http2_start(bytes),
            // HTTP/1 only. On HTTP/2 these bytes may be a keep-alive ping rather than a new request.
            QUIET if !self.http2.load(Ordering::Relaxed) => {
                self.since_ms.store(self.now_ms(), Ordering::Relaxed);
                self.state.store(READING, Ordering::Relaxed);
            }
            _ => {}
        }
    }

    /// Counts the bytes of the HTTP/2 connection start. Once it is complete, the idle timeout applies instead of the
    /// header timeout.
    fn record_http2_start(&self, bytes: &[u8]) {
        let begun = self.http2_start_bytes.fetch_add(bytes.len(), Ordering::Relaxed) + bytes.len();
        if self.http2.load(Ordering::Relaxed) && begun >= HTTP2_START_LEN {
            self.since_ms.store(self.now_ms(), Ordering::Relaxed);
            self.state.store(QUIET, Ordering::Relaxed);
        }
    }

    /// Records the result of a write, to detect a caller that has stopped reading.
    pub(super) fn wrote<T>(&self, written: &Poll<io::Result<T>>) {
        if written.is_pending() {
            // Only the first blocked write sets the time. Adding 1 keeps 0 free to mean "not blocked".
            let now = self.now_ms() + 1;
            let _ = self.stalled_ms.compare_exchange(0, now, Ordering::Relaxed, Ordering::Relaxed);
            return;
        }

        if self.stalled_ms.load(Ordering::Relaxed) != 0 {
            self.stalled_ms.store(0, Ordering::Relaxed);
        }
        if self.state.load(Ordering::Relaxed) == QUIET && self.is_idle() {
            self.wrote_ms.store(self.now_ms(), Ordering::Relaxed);
        }
    }
}

/// Guard that counts a request as in flight from its headers to the end of its response.
pub(super) struct InFlight(Arc<Activity>);

impl InFlight {
    pub(super) fn new(activity: &Arc<Activity>) -> Self {
        activity.in_flight.fetch_add(1, Ordering::AcqRel);
        Self(activity.clone())
    }

    /// Returns whether the response must have `connection: close`.
    pub(super) fn closes_connection(&self) -> bool {
        self.0.leaving.has_begun() && !self.0.http2.load(Ordering::Relaxed)
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let activity = &self.0;
        activity.since_ms.store(activity.now_ms(), Ordering::Relaxed);
        activity.state.store(QUIET, Ordering::Relaxed);
        activity.in_flight.fetch_sub(1, Ordering::AcqRel);
    }
}
