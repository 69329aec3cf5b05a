//! The queue of usage records, and the thread that writes them.
//!
//! Invariants: a request never waits for the output. A record is lost only if the queue is full, which is counted, or
//! if the process exits first.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use tokio::time::Instant;

use super::output::Output;
use super::record::Record;
use crate::config::RecordsTarget;
use crate::log_throttle::LogThrottle;
use crate::telemetry::RecordMetrics;

/// Maximum number of records that wait for the writer. At about 1 kB each, they take 10 MB.
const QUEUE: usize = 10_000;

/// Maximum size of a write with more than one line, in bytes. On Linux, a write of this size to a pipe is atomic.
const MAX_WRITE: usize = 4_096;

/// Pause after the queue has been emptied. Records that arrive meanwhile cost their requests no system call for waking
/// the thread.
const BATCH_DELAY: Duration = Duration::from_millis(10);

/// Pause after a failed write.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// How long shutdown waits for an output that accepts nothing.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// A record, or `None` to wake the thread.
type Message = Option<Box<Record>>;

/// The sending side of the queue. The thread ends when this is dropped.
#[derive(Debug)]
pub(in crate::server) struct Writer {
    queue: SyncSender<Message>,
    /// The number of records that were offered to the queue.
    offered: AtomicU64,
    should_reopen: Arc<AtomicBool>,
    metrics: RecordMetrics,
}

/// The state of the writer's thread.
struct Worker {
    output: Output,
    should_reopen: Arc<AtomicBool>,
    metrics: RecordMetrics,
    throttle: LogThrottle,
    /// The number of dropped records that the log has reported.
    logged_drops: u64,
}

impl Writer {
    /// Opens the output and starts the thread.
    ///
    /// # Errors
    /// If the file cannot be opened for appending.
    pub(in crate::server) fn start(target: RecordsTarget, node: String, metrics: RecordMetrics) -> io::Result<Self> {
        let (queue, messages) = sync_channel(QUEUE);
        let writer = Self { queue, offered: AtomicU64::new(0), should_reopen: Arc::default(), metrics };

        let worker = Worker {
            output: Output::new(target)?,
            should_reopen: Arc::clone(&writer.should_reopen),
            metrics: writer.metrics.clone(),
            throttle: LogThrottle::default(),
            logged_drops: 0,
        };
        std::thread::Builder::new().name("quotum-records".into()).spawn(move || worker.run(&messages, &node))?;

        Ok(writer)
    }

    /// Queues a record, or drops it if the queue is full. It does not log, because the log may have the same stalled
    /// reader.
    pub(super) fn send(&self, record: Record) {
        self.offered.fetch_add(1, Ordering::Relaxed);
        if self.queue.try_send(Some(Box::new(record))).is_err() {
            self.metrics.dropped.inc();
        }
    }

    /// Makes the thread open the file again, so that it can be rotated.
    pub(in crate::server) fn reopen(&self) {
        self.should_reopen.store(true, Ordering::Relaxed);
        // If the queue is full, the thread is awake.
        let _ = self.queue.try_send(None);
    }

    /// Waits until `open_requests` returns 0 and every record is written, or until the output stalls.
    pub(in crate::server) async fn flush(&self, open_requests: impl Fn() -> i64) {
        let RecordMetrics { written, dropped, .. } = &self.metrics;
        let mut progress = written.get();
        let mut since = Instant::now();

        loop {
            // Aborted requests are dropped on their own threads, and queue their records before they stop counting.
            let open = open_requests().unsigned_abs();
            let lost = open + self.offered.load(Ordering::Relaxed).saturating_sub(written.get() + dropped.get());
            if lost == 0 {
                return;
            }

            if written.get() != progress {
                progress = written.get();
                since = Instant::now();
            } else if since.elapsed() > STALL_TIMEOUT {
                return tracing::warn!(
                    event = "usage_records_lost",
                    lost,
                    "exiting with {lost} usage records unwritten, because proxy.usage_log accepts no data"
                );
            }

            tokio::time::sleep(BATCH_DELAY).await;
        }
    }
}

impl Worker {
    fn run(mut self, messages: &Receiver<Message>, node: &str) {
        let mut lines = Vec::with_capacity(MAX_WRITE);
        while let Ok(first) = messages.recv() {
            for record in [first].into_iter().chain(messages.try_iter()).flatten() {
                let line = record.line(node);
                if lines.len() + line.len() > MAX_WRITE {
                    self.write(&mut lines);
                }
                lines.extend_from_slice(line.as_bytes());
            }

            self.write(&mut lines);
            std::thread::sleep(BATCH_DELAY);
        }
    }

    /// Writes and removes all lines, retrying until it succeeds. Further records wait in the queue.
    fn write(&mut self, lines: &mut Vec<u8>) {
        if self.should_reopen.swap(false, Ordering::Relaxed) {
            self.output.close();
        }

        let count = |lines: &[u8]| memchr::memchr_iter(b'\n', lines).count() as u64;
        loop {
            let before = count(lines);
            let result = self.output.append(lines);
            self.metrics.written.inc_by(before - count(lines));
            self.report(&result);

            if result.is_ok() {
                return;
            }
            std::thread::sleep(RETRY_DELAY);
        }
    }

    /// Logs the start and the end of a failure, and dropped records at most once a minute.
    fn report(&mut self, result: &io::Result<()>) {
        let target = &self.output.target;
        let was_failing = self.metrics.failing.set(result.is_err().into());
        match (was_failing, result) {
            (0, Err(error)) => tracing::error!(
                event = "usage_records_failing",
                %error,
                "cannot write usage records to {target}. Up to {QUEUE} are kept until writing succeeds"
            ),
            (1, Ok(())) => {
                tracing::info!(event = "usage_records_resumed", "usage records are being written to {target} again");
            }
            _ => {}
        }

        let dropped = self.metrics.dropped.get() - self.logged_drops;
        if dropped > 0 && self.throttle.record("dropped", Instant::now()).is_some() {
            self.logged_drops += dropped;
            tracing::warn!(
                event = "usage_records_dropped",
                dropped,
                "dropped {dropped} usage records, because {target} did not accept them in time (logged at most once a \
                 minute)"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::SystemTime;

    use super::*;

    #[tokio::test]
    async fn full_queue_drops_and_counts_records_and_the_rest_are_written_later() {
        let path = std::env::temp_dir().join(format!("quotum-records-{}", std::process::id()));
        let metrics = RecordMetrics::default();
        let writer = Writer::start(RecordsTarget::File(path.clone()), "pod".into(), metrics.clone()).unwrap();
        fs::remove_file(&path).and_then(|()| fs::create_dir(&path)).unwrap();
        writer.reopen();
        while metrics.failing.get() == 0 {
            std::thread::yield_now();
        }
        for _ in 0..QUEUE + 7 {
            let (request, attempt, settlement, duration) = Default::default();
            writer.send(Record { request, attempt, settlement, time: SystemTime::UNIX_EPOCH, duration });
        }
        assert_eq!(metrics.dropped.get(), 7);
        fs::remove_dir(&path).unwrap();
        writer.flush(|| 0).await;
        assert_eq!(fs::read_to_string(&path).unwrap().lines().count(), QUEUE);
        fs::remove_file(&path).unwrap();
    }
}
