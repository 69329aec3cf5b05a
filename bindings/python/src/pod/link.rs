//! The client side of the pod's Unix socket, which matches the owner's replies to a worker's requests.
//!
//! Invariants: every request gets a reply, or fails because the owner is gone. A reservation in a reply that is never
//! read is refunded.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};

use super::message::{Ask, Numbered, Refusal, Reply};

/// A connection to the owner. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Link {
    asks: mpsc::UnboundedSender<Numbered<Ask>>,
    waiting: Arc<Mutex<Waiting>>,
    next: Arc<AtomicU64>,
}

/// Reply channels of pending requests, by request number. `None` once the owner has disconnected.
type Waiting = Option<BTreeMap<u64, oneshot::Sender<Answer>>>;

/// A reply in transit to its requester. If it is dropped unread, any reservation in it is refunded.
#[derive(Debug)]
struct Answer {
    number: u64,
    reply: Option<Reply>,
    /// Weak, so that it does not keep the connection open.
    asks: mpsc::WeakUnboundedSender<Numbered<Ask>>,
}

impl Drop for Answer {
    fn drop(&mut self) {
        let unread = self.reply.take().and_then(|reply| reply.undone());
        if let (Some(body), Some(asks)) = (unread, self.asks.upgrade()) {
            let _ = asks.send(Numbered { number: self.number, body });
        }
    }
}

/// Maximum number of pending requests. It bounds memory use while the owner process is paused.
const UNANSWERED: usize = 10_000;

/// Returns a link to the owner, and a future that completes when the owner disconnects.
pub(super) fn open(stream: UnixStream) -> (Link, impl Future<Output = ()>) {
    let (asks, mut unwritten) = mpsc::unbounded_channel::<Numbered<Ask>>();
    let link = Link { asks, waiting: Arc::new(Mutex::new(Some(BTreeMap::new()))), next: Arc::default() };
    let (reader, mut writer) = stream.into_split();
    let writing = tokio::spawn(async move {
        while let Some(ask) = unwritten.recv().await {
            if writer.write_all(ask.line().as_bytes()).await.is_err() {
                break;
            }
        }
    });
    let waiting = link.waiting.clone();
    let asks = link.asks.downgrade();
    let reading = tokio::spawn(async move {
        let mut lines = BufReader::new(reader).lines();
        while let Ok(Some(line)) = lines.next_line().await {
            let Ok(Numbered { number, body }) = serde_json::from_str::<Numbered<Reply>>(&line) else { break };
            let mut waiting = waiting.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(waiter) = waiting.as_mut().and_then(|waiting| waiting.remove(&number)) {
                // Sending fails if the requester has stopped waiting.
                let _ = waiter.send(Answer { number, reply: Some(body), asks: asks.clone() });
            }
        }
        writing.abort();
        // Dropping the reply channels fails all pending requests.
        waiting.lock().unwrap_or_else(PoisonError::into_inner).take();
    });
    (link, async move { drop(reading.await) })
}

impl Link {
    /// Sends a request and waits for the reply. Returns `None` if the owner has disconnected.
    pub(super) async fn ask(&self, ask: Ask) -> Option<Reply> {
        let (waiter, reply) = oneshot::channel();
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        {
            let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
            let waiting = waiting.as_mut()?;
            // Cancelled requests also count until their reply arrives.
            if waiting.len() >= UNANSWERED {
                return Some(Reply::Refused(Refusal::unowned("the worker that runs the limiter is not responding")));
            }
            waiting.insert(number, waiter);
        }
        self.asks.send(Numbered { number, body: ask }).ok()?;
        reply.await.ok()?.reply.take()
    }

    /// Sends a request without waiting for the reply.
    pub(super) fn tell(&self, ask: Ask) {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        // Sending fails only if the owner is gone, along with the state that this message would update.
        let _ = self.asks.send(Numbered { number, body: ask });
    }
}
