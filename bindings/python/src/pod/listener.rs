//! The server side of the pod's Unix socket, run by the owner (the worker that runs the pod's limiter).
//!
//! Invariants: only processes of the same user and version are accepted. When a worker disconnects, its open
//! reservations stay charged and its slots are released.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use super::book::Book;
use super::greeting::{self, Peer};
use super::message::Call;
use super::message::RETRY_DELAY;
use super::message::{NO_REPLY, Numbered, Reply, WorkerRequest};
use super::shared::Shared;
use crate::poison::IgnorePoison;

/// Maximum number of unwritten replies per worker. A full queue applies backpressure to its requests.
const MAX_QUEUED_REPLIES: usize = 1_024;

/// Returns whether a process of the same user is at the other end.
pub(super) fn is_same_user(stream: &UnixStream) -> bool {
    stream.peer_cred().is_ok_and(|peer| peer.uid() == rustix::process::getuid().as_raw())
}

/// Serves the pod's other workers. Dropping the future closes all connections.
pub(super) async fn serve(listener: &UnixListener, shared: Arc<Shared>, book: Arc<Book>) {
    let mut connections = JoinSet::new();
    // Number the connecting workers from 1, because 0 stands for this process.
    for worker in 1.. {
        let stream = loop {
            match listener.accept().await {
                Ok((stream, _)) => break stream,
                // Probably out of file descriptors, which is temporary.
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        };

        // A `JoinSet` keeps finished tasks until they are joined.
        while connections.try_join_next().is_some() {}
        if is_same_user(&stream) {
            connections.spawn(serve_worker(stream, shared.clone(), book.clone(), worker));
        }
    }
}

/// Serves one worker, unless it has another version.
async fn serve_worker(mut stream: UnixStream, shared: Arc<Shared>, book: Arc<Book>, worker: u64) {
    match greeting::greet_worker(&mut stream).await {
        Ok(Peer::SameVersion) => {}
        Ok(Peer::OtherVersion(mismatch)) => {
            // A rejected worker may try again every second.
            let is_new = shared.rejected_versions.lock().ignore_poison().insert(mismatch.version);
            if is_new {
                eprintln!("quotum: {}", mismatch.message);
            }
            return;
        }
        Err(_) => return,
    }

    let (reader, writer) = stream.into_split();
    let (replies, unwritten) = mpsc::channel(MAX_QUEUED_REPLIES);
    // A `JoinSet` stops its task when it is dropped.
    let mut writing = JoinSet::new();
    writing.spawn(write(writer, unwritten));

    read_requests(reader, shared, book, worker, replies).await;
    writing.join_next().await;
}

/// Handles one worker's requests until it disconnects. Its reservations then stay charged, and its slots are released.
async fn read_requests(
    reader: OwnedReadHalf,
    shared: Arc<Shared>,
    book: Arc<Book>,
    worker: u64,
    replies: mpsc::Sender<Numbered<Reply>>,
) {
    shared.workers.fetch_add(1, Ordering::Relaxed);
    book.add_worker(worker);

    let mut lines = BufReader::new(reader).lines();
    let mut waiting = JoinSet::new();
    // Dropping a waiting request's entry cancels it.
    let mut cancels = BTreeMap::new();
    while let Ok(Some(line)) = lines.next_line().await {
        while let Some(Ok(number)) = waiting.try_join_next() {
            cancels.remove(&number);
        }

        // Disconnect at an unparsable message, so that the worker does not assume it was handled.
        let Ok(Numbered { number, body }) = serde_json::from_str::<Numbered<WorkerRequest>>(&line) else { break };
        if matches!(body, WorkerRequest::Cancel) {
            cancels.remove(&number);
            continue;
        }

        let may_wait = matches!(
            body,
            WorkerRequest::Reserve(_)
                | WorkerRequest::Pay { .. }
                | WorkerRequest::Room(_)
                | WorkerRequest::AcquireSlot { .. }
                | WorkerRequest::Direct(Call::Reserve { waits: true, .. } | Call::Meter(_))
        );

        let shared = shared.clone();
        let book = book.clone();
        let replies = replies.clone();
        let (cancel, cancelled) = oneshot::channel::<()>();
        let respond = async move {
            let body = tokio::select! {
                biased;
                body = shared.handle_request(&book, body, worker) => body,
                _ = cancelled => Reply::Done,
            };
            // Sending fails only if the worker has disconnected.
            if number != NO_REPLY {
                let _ = replies.send(Numbered { number, body }).await;
            }
            number
        };

        if may_wait {
            cancels.insert(number, cancel);
            waiting.spawn(respond);
        } else {
            // Handle requests that never wait in order, so that new limits take effect before the reservations sent
            // after them.
            respond.await;
        }
    }

    book.abandon(worker);
    shared.workers.fetch_sub(1, Ordering::Relaxed);
    // Stop the waiting requests first, so that none of them gets a slot after the worker's slots are released.
    waiting.shutdown().await;
    book.slot_table().abandon(worker);
}

async fn write(mut writer: OwnedWriteHalf, mut replies: mpsc::Receiver<Numbered<Reply>>) {
    while let Some(reply) = replies.recv().await {
        if writer.write_all(reply.line().as_bytes()).await.is_err() {
            break;
        }
    }
}
