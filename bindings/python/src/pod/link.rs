//! The client side of the Unix socket from a worker to the owner (the worker that runs the pod's limiter). It matches
//! replies to requests.
//!
//! Invariants: every request gets a reply, or fails because the owner is gone. A reservation in a reply that is never
//! read is refunded, and a slot in it is released.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};

use super::message::{NO_REPLY, Numbered, Refusal, Reply, WorkerRequest};
use crate::poison::IgnorePoison;

/// A connection to the worker that runs the pod's limiter. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Link {
    requests: mpsc::UnboundedSender<Numbered<WorkerRequest>>,
    waiting: Arc<Mutex<Waiting>>,
    next: Arc<AtomicU64>,
}

/// Reply channels of pending requests, by request number. `None` once the connection has closed.
type Waiting = Option<BTreeMap<u64, oneshot::Sender<ReplyGuard>>>;

/// A reply in transit to its requester. If it is dropped unread, any reservation in it is refunded.
#[derive(Debug)]
struct ReplyGuard {
    number: u64,
    reply: Option<Reply>,
    /// Weak, so that it does not keep the connection open.
    requests: mpsc::WeakUnboundedSender<Numbered<WorkerRequest>>,
}

impl Drop for ReplyGuard {
    fn drop(&mut self) {
        let (Some(unread), Some(requests)) = (self.reply.take(), self.requests.upgrade()) else { return };
        for body in [unread.refund_request(), unread.release_request()].into_iter().flatten() {
            let _ = requests.send(Numbered { number: self.number, body });
        }
    }
}

/// Withdraws a request if its requester stops waiting before the reply arrives.
struct CancelGuard<'a> {
    link: &'a Link,
    number: u64,
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        let waiting = self.link.waiting.lock().ignore_poison();
        if waiting.as_ref().is_some_and(|waiting| waiting.contains_key(&self.number)) {
            let _ = self.link.requests.send(Numbered { number: self.number, body: WorkerRequest::Cancel });
        }
    }
}

/// Maximum number of pending requests. It bounds memory use while the worker that runs the limiter is not responding.
const MAX_PENDING: usize = 10_000;

/// Starts to use a connection to the worker that runs the limiter. Also returns a future that completes when that
/// worker disconnects.
pub(super) fn open(stream: UnixStream) -> (Link, impl Future<Output = ()>) {
    let (requests, mut unwritten) = mpsc::unbounded_channel::<Numbered<WorkerRequest>>();
    let link = Link { requests, waiting: Arc::new(Mutex::new(Some(BTreeMap::new()))), next: Arc::default() };

    let (reader, mut writer) = stream.into_split();
    let writing = tokio::spawn(async move {
        let mut queued = Vec::new();
        while unwritten.recv_many(&mut queued, MAX_PENDING).await > 0 {
            let lines: String = queued.drain(..).map(|ask| ask.line()).collect();
            if writer.write_all(lines.as_bytes()).await.is_err() {
                break;
            }
        }
    });

    let waiting = link.waiting.clone();
    let requests = link.requests.downgrade();
    let reading = tokio::spawn(async move {
        let mut lines = BufReader::new(reader).lines();
        while let Ok(Some(line)) = lines.next_line().await {
            let Ok(Numbered { number, body }) = serde_json::from_str::<Numbered<Reply>>(&line) else { break };
            let mut waiting = waiting.lock().ignore_poison();
            if let Some(waiter) = waiting.as_mut().and_then(|waiting| waiting.remove(&number)) {
                // Sending fails if the requester has stopped waiting.
                let _ = waiter.send(ReplyGuard { number, reply: Some(body), requests: requests.clone() });
            }
        }
        writing.abort();
        // Dropping the reply channels fails all pending requests.
        waiting.lock().ignore_poison().take();
    });

    (link, async move { drop(reading.await) })
}

impl Link {
    /// Sends a request and waits for the reply. Returns `None` if the connection has closed.
    pub(super) async fn request(&self, ask: WorkerRequest) -> Option<Reply> {
        let (waiter, reply) = oneshot::channel();
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        {
            let mut waiting = self.waiting.lock().ignore_poison();
            let waiting = waiting.as_mut()?;
            // Cancelled requests also count until their reply arrives.
            if waiting.len() >= MAX_PENDING {
                return Some(Reply::Refused(Refusal::owner_unreachable(
                    "the worker that runs the limiter is not responding",
                )));
            }
            waiting.insert(number, waiter);
        }

        self.requests.send(Numbered { number, body: ask }).ok()?;
        let _cancel = CancelGuard { link: self, number };
        reply.await.ok()?.reply.take()
    }

    /// Sends a request that gets no reply.
    pub(super) fn send(&self, ask: WorkerRequest) {
        // Sending fails only if the worker that ran the limiter is gone, along with the state that this message would
        // update.
        let _ = self.requests.send(Numbered { number: NO_REPLY, body: ask });
    }
}
