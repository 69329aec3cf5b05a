//! The log's output: a bounded queue, and a thread that writes it to standard error.
//!
//! Invariant: only that thread makes a write that can block. Every line is written, queued, or counted as dropped.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use rustix::io::Errno;

use crate::poison::IgnorePoison;

/// The size of the queue in bytes, which is enough for about 3,000 lines.
const CAPACITY: usize = 1 << 20;

/// How long in each second logging may wait for the thread. A working output thus has each line before its event takes
/// effect, also if the process is then killed. Nothing waits while an earlier line is unwritten.
const WAIT_PER_SECOND: Duration = Duration::from_millis(50);

/// How long an exit waits for queued lines, and how much longer for a fatal error.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
const FATAL_TIMEOUT: Duration = Duration::from_secs(4);

/// How long to wait before writing again to a full pipe that is in non-blocking mode.
const FULL_PIPE_DELAY: Duration = Duration::from_millis(10);

static QUEUE: Mutex<Option<Arc<Queue>>> = Mutex::new(None);

/// A writer to standard error that drops lines if the reader stalls. Each write must be one whole log event.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct LogOutput;

impl LogOutput {
    /// Waits briefly for the queued lines. Call it before the process exits.
    pub fn finish() {
        if let Some(queue) = Queue::current() {
            drop(queue.wait_until_idle(queue.lock(), FLUSH_TIMEOUT));
        }
    }

    /// Writes the error that ends the process, even if the queue is full.
    pub fn fatal(text: &str) {
        match Queue::current_or_new() {
            Some(queue) => queue.push_fatal(text.as_bytes()),
            None => _ = write_line(io::stderr(), text.as_bytes()),
        }
    }

    pub(super) fn dropped() -> u64 {
        Queue::current().map_or(0, |queue| queue.lock().dropped)
    }
}

impl Write for LogOutput {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match Queue::current_or_new() {
            Some(queue) => queue.push(line),
            // A process that cannot start a thread is about to fail, and its log has the reason.
            None => _ = write_line(io::stderr(), line),
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Queue {
    /// The process that has the thread. A forked child needs its own.
    pid: u32,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    lines: VecDeque<Box<[u8]>>,
    /// The size of `lines`, plus that of the line that is being written.
    bytes: usize,
    dropped: u64,
    /// How long logging has waited in the second that began at `second`.
    waited: Duration,
    second: Option<Instant>,
}

impl Queue {
    fn current() -> Option<Arc<Self>> {
        let queue = QUEUE.lock().ignore_poison().clone();
        queue.filter(|queue| queue.pid == std::process::id())
    }

    fn current_or_new() -> Option<Arc<Self>> {
        let pid = std::process::id();
        let mut queue = QUEUE.lock().ignore_poison();
        if queue.as_ref().is_none_or(|queue| queue.pid != pid) {
            *queue = Self::start(io::stderr()).ok();
        }
        queue.clone()
    }

    fn start(output: impl AsFd + Send + 'static) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self { pid: std::process::id(), state: Mutex::default(), changed: Condvar::new() });
        let shared = Arc::clone(&queue);
        std::thread::Builder::new().name("quotum-log".into()).spawn(move || shared.write_to(output))?;
        Ok(queue)
    }

    fn push(&self, line: &[u8]) {
        let mut state = self.lock();
        if state.bytes >= CAPACITY {
            state.dropped += 1;
            return;
        }

        let was_idle = state.bytes == 0;
        state.bytes += line.len();
        state.lines.push_back(line.into());
        // The thread is still busy with an earlier line. It needs no wake-up, and the output may be stalled.
        if !was_idle {
            return;
        }
        self.changed.notify_all();

        // Wait for the line to be written, for as long as this second's allowance lasts.
        let now = Instant::now();
        if state.second.is_none_or(|start| now.duration_since(start) >= Duration::from_secs(1)) {
            state.second = Some(now);
            state.waited = Duration::ZERO;
        }
        let left = WAIT_PER_SECOND.saturating_sub(state.waited);
        let mut state = self.wait_until_idle(state, left);
        state.waited += now.elapsed();
    }

    /// Writes a line last if the reader keeps up, and otherwise next.
    fn push_fatal(&self, line: &[u8]) {
        let mut state = self.wait_until_idle(self.lock(), FLUSH_TIMEOUT);
        state.bytes += line.len();
        state.lines.push_front(line.into());
        self.changed.notify_all();
        drop(self.wait_until_idle(state, FATAL_TIMEOUT));
    }

    fn write_to(&self, output: impl AsFd) {
        let mut reported = 0;
        loop {
            let waiting = self.changed.wait_while(self.lock(), |state| state.lines.is_empty());
            let Some(line) = waiting.ignore_poison().lines.pop_front() else { continue };
            let is_written = write_line(&output, &line).is_ok();

            let mut state = self.lock();
            state.dropped += u64::from(!is_written);
            if is_written && state.lines.is_empty() && state.dropped > reported {
                let lost = state.dropped - reported;
                reported = state.dropped;
                // The warning is itself a log line, and queueing it takes this lock.
                drop(state);
                tracing::warn!(
                    event = "log_lines_dropped",
                    lost,
                    "log lines were dropped, because standard error could not be written. Check the program that reads it"
                );
                state = self.lock();
            }

            // This comes last, so that the warning above finds the queue busy and does not wait for its own thread.
            state.bytes -= line.len();
            self.changed.notify_all();
        }
    }

    fn wait_until_idle<'a>(&self, state: MutexGuard<'a, State>, timeout: Duration) -> MutexGuard<'a, State> {
        self.changed.wait_timeout_while(state, timeout, |state| state.bytes > 0).ignore_poison().0
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().ignore_poison()
    }
}

/// Writes to the descriptor, so that a blocked write does not hold the lock of `io::stderr`.
fn write_line(output: impl AsFd, mut line: &[u8]) -> Result<(), Errno> {
    while !line.is_empty() {
        match rustix::io::write(&output, line) {
            Ok(0) => return Err(Errno::IO),
            Ok(written) => line = &line[written..],
            Err(Errno::INTR) => {}
            Err(Errno::AGAIN) => std::thread::sleep(FULL_PIPE_DELAY),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn stalled_reader_loses_only_counted_lines_and_gets_the_fatal_error() {
        let (reader, writer) = io::pipe().unwrap();
        let queue = Queue::start(writer).unwrap();
        (0..3_000).for_each(|number| queue.push(format!("{number:0999}\n").as_bytes()));
        let dropped = queue.lock().dropped as usize;
        assert!((1..2_000).contains(&dropped), "{dropped}");
        queue.push_fatal(b"fatal\n");
        let mut lines = Vec::from_iter(BufReader::new(reader).lines().take(3_001 - dropped).map(Result::unwrap));
        lines.remove(lines.iter().position(|line| line == "fatal").unwrap());
        assert!(lines.is_sorted() && lines.iter().all(|line| line.len() == 999));
        assert_eq!(queue.wait_until_idle(queue.lock(), Duration::from_secs(30)).bytes, 0);
    }
}
