//! Connection pool of one thread for one origin.
//!
//! A request never queues behind another request: it takes a free permit, or waits for a connection that is being opened
//! with a permit for it. Connections stop taking requests at [`MAX_AGE`], so that DNS changes take effect.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use axum::BoxError;
use axum::http::Uri;
use axum::http::uri::Scheme;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::connector::Transport;
use super::stream_permit::StreamPermit;
use super::{http1, http2};
use crate::config::Timeouts;
use crate::poison::IgnorePoison;
use crate::server::upstream::error::{self, Failure};

/// How long a connection takes new requests. Requests in flight on it may take longer.
pub(in crate::server) const MAX_AGE: Duration = Duration::from_secs(60);

/// How often expired and closed connections are dropped.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The stream limit assumed for an `https` origin before its first connection: RFC 9113's recommended minimum.
const ASSUMED_STREAMS: usize = 100;

/// A function that opens a transport to an origin. The flag restricts it to HTTP/1.1.
pub(super) type Dial =
    Arc<dyn Fn(Uri, bool) -> Pin<Box<dyn Future<Output = Result<Transport, BoxError>> + Send>> + Send + Sync>;

/// A request that waits for a new connection. The sender is dropped if the connection has no permit left for it.
type Waiter = oneshot::Sender<Result<StreamPermit, Failure>>;

pub(super) struct Pool {
    origin: Uri,
    dial: Dial,
    timeouts: Timeouts,
    /// Set once the server has demanded HTTP/1.1, which all later connections then use.
    needs_http1: Arc<AtomicBool>,
    state: Mutex<State>,
}

struct State {
    idle: http1::Idle,
    /// HTTP/2 connections. The first one with a free stream is used.
    multiplexed: Vec<http2::Connection>,
    /// The queue of the newest connection being opened. It is bounded by `expected_slots`.
    opening: Option<mpsc::Sender<Waiter>>,
    /// How many concurrent requests the latest connection could carry. This lets a burst open all the connections it
    /// needs in parallel.
    expected_slots: usize,
    has_sweeper: bool,
}

impl Pool {
    pub(super) fn new(origin: Uri, dial: Dial, timeouts: Timeouts) -> Arc<Self> {
        let expected_slots = if origin.scheme() == Some(&Scheme::HTTPS) { ASSUMED_STREAMS } else { 1 };
        let state = State {
            idle: http1::Idle::default(),
            multiplexed: Vec::new(),
            opening: None,
            expected_slots,
            has_sweeper: false,
        };
        Arc::new(Self { origin, dial, timeouts, needs_http1: Arc::default(), state: Mutex::new(state) })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().ignore_poison()
    }

    /// Returns a free permit. Every new connection serves or fails at least one waiter, so the loop ends.
    pub(super) async fn checkout(self: Arc<Self>) -> Result<StreamPermit, Failure> {
        loop {
            if let Some(permit) = self.free_slot() {
                return Ok(permit);
            }
            // An error means that the new connection had no permit left for this request.
            if let Ok(result) = self.wait_for_connection().await {
                return result;
            }
        }
    }

    fn free_slot(self: &Arc<Self>) -> Option<StreamPermit> {
        let mut state = self.state();
        let now = Instant::now();

        if let Some(permit) = state.multiplexed.iter().find_map(|connection| connection.permit(now)) {
            return Some(StreamPermit::Http2(permit));
        }

        let connection = state.idle.take(now)?;
        Some(StreamPermit::Http1(http1::StreamPermit::new(connection, self.clone())))
    }

    /// Joins the queue of the connection being opened, or opens another one if that queue is full.
    fn wait_for_connection(self: &Arc<Self>) -> oneshot::Receiver<Result<StreamPermit, Failure>> {
        let (mut waiter, result) = oneshot::channel();
        let mut state = self.state();

        if let Some(queue) = &state.opening {
            match queue.try_send(waiter) {
                Ok(()) => return result,
                Err(rejected) => waiter = rejected.into_inner(),
            }
        }

        let (queue, waiters) = mpsc::channel(state.expected_slots);
        // Cannot fail: the queue is new and empty.
        let _ = queue.try_send(waiter);
        state.opening = Some(queue);

        // In a task of its own, so that a cancelled request does not cancel the connection for the others.
        tokio::spawn(Arc::clone(self).open_for(waiters));
        result
    }

    /// Opens a connection and hands its permits to the waiters. The permit of a cancelled waiter returns to the pool.
    async fn open_for(self: Arc<Self>, mut waiters: mpsc::Receiver<Waiter>) {
        // The connector's timeout covers TCP. The handshakes after it get as much time again.
        let opened = tokio::time::timeout(self.timeouts.connect.saturating_mul(2), self.open(&waiters)).await;
        let opened = opened.unwrap_or_else(|_| Err(io::Error::from(io::ErrorKind::TimedOut).into()));
        let mut permits = opened.map_err(|error| Failure::Unreachable(error::of(&*error)));

        waiters.close();
        while let Ok(waiter) = waiters.try_recv() {
            let result = match &mut permits {
                Ok(permits) => permits.pop().map(Ok),
                Err(failure) => Some(Err(failure.clone())),
            };
            // A waiter that gets no permit is dropped, and tries again.
            if let Some(result) = result {
                let _ = waiter.send(result);
            }
        }
    }

    /// Opens a connection and returns at most one permit for each waiter, and none only to change to HTTP/1.1.
    async fn open(self: &Arc<Self>, waiters: &mpsc::Receiver<Waiter>) -> Result<Vec<StreamPermit>, BoxError> {
        let was_http1 = self.needs_http1.load(Ordering::Relaxed);
        let transport = (self.dial)(self.origin.clone(), was_http1).await?;
        let retires_at = Instant::now() + MAX_AGE;

        if !transport.is_http2 {
            let connection = http1::Connection::open(transport, &self.origin, retires_at).await?;
            self.state().expected_slots = 1;
            return Ok(vec![StreamPermit::Http1(http1::StreamPermit::new(connection, self.clone()))]);
        }

        let connection = match http2::Connection::open(transport.io, retires_at, Arc::clone(&self.needs_http1)).await {
            // The waiters try again.
            Err(_) if !was_http1 && self.needs_http1.load(Ordering::Relaxed) => return Ok(Vec::new()),
            opened => opened?,
        };

        let capacity = connection.capacity().max(1);
        let permits =
            (0..waiters.len().min(capacity)).map(|_| StreamPermit::Http2(connection.slot_unchecked())).collect();

        self.add(|state| {
            state.expected_slots = capacity;
            state.multiplexed.push(connection);
        });
        Ok(permits)
    }

    /// Adds a connection, and starts the sweeper if it is not running.
    fn add(self: &Arc<Self>, insert: impl FnOnce(&mut State)) {
        // A permit may be dropped while its runtime shuts down.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };

        let mut state = self.state();
        insert(&mut state);

        if !state.has_sweeper {
            state.has_sweeper = true;
            runtime.spawn(sweep(Arc::downgrade(self)));
        }
    }
}

impl http1::IdlePool for Pool {
    fn put(self: Arc<Self>, connection: http1::Connection) {
        self.add(|state| state.idle.connections.push(connection));
    }

    fn timeouts(&self) -> &Timeouts {
        &self.timeouts
    }
}

/// Drops expired and closed connections until the pool is empty.
async fn sweep(pool: Weak<Pool>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let Some(pool) = pool.upgrade() else { return };

        let mut state = pool.state();
        let now = Instant::now();
        state.idle.connections.retain(|connection| connection.is_usable(now));
        state.multiplexed.retain(|connection| connection.is_usable(now));

        if state.idle.connections.is_empty() && state.multiplexed.is_empty() {
            state.has_sweeper = false;
            return;
        }
    }
}
