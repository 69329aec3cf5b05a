//! The connection between the limiter's rows and the log's writer.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::task::Waker;

use super::health::UsageLogStatus;
use super::writer::{Batch, Rows, lock};
use crate::limiter::shared::{Core, Limiter};
use crate::protocols::long_windows::{LongWindowState, Record};
use crate::quota::Timestamp;

impl Core {
    /// Returns the writer's waker if a request has changed a row, or if this is the first usage to store.
    pub(in crate::limiter) fn journal_waker(&self) -> Option<Waker> {
        let writer = self.usage_log.as_ref()?;
        let usage = self.ledger.usage();
        let is_due = if writer.is_started() {
            usage.has_urgent_records()
        } else {
            usage.accounts() > 0 || !usage.stored_share().is_empty()
        };

        // A barrier is a request that waits until its row is stored. The writer then skips its pause between appends.
        if is_due && usage.has_barriers() {
            writer.is_awaited.store(true, Ordering::Relaxed);
        }
        is_due.then(|| Arc::clone(writer).into())
    }
}

impl Limiter {
    /// Returns the state of the file that stores the usage of budgets and long per-caller windows, or `None` without a
    /// [state directory](crate::Builder::state_dir).
    #[doc(hidden)]
    pub fn usage_log(&self) -> Option<UsageLogStatus> {
        let mut status = self.inner.usage_log.as_ref()?.writer.status();
        status.failing = status.failing.or_else(|| self.inner.lock().ledger.state_failure());
        Some(status)
    }

    /// Waits until all usage so far is written and synced, within a time limit.
    pub(crate) fn flush_usage_log(&self) {
        // A forked child has none of the writer's threads.
        if let Some(log) = &self.inner.usage_log
            && log.process == std::process::id()
        {
            log.writer.flush();
        }
    }
}

/// Runs `act` under the limiter's lock, unless the limiter is gone.
fn with_core<R>(core: &Weak<Mutex<Core>>, act: impl FnOnce(&mut Core) -> R) -> Option<R> {
    Some(act(&mut lock(&*core.upgrade()?)))
}

impl Rows for Weak<Mutex<Core>> {
    fn write_changed(&self, max: usize, write: &mut dyn FnMut(Batch)) -> bool {
        let take = |usage: &mut LongWindowState| {
            let (records, number) = usage.has_records().then(|| usage.take_records(max))?;
            let batch = Batch { records, share: usage.stored_share().to_vec(), time: usage.log_time() };
            Some((batch, number, usage.has_records()))
        };
        let Some((batch, number, has_more)) = with_core(self, |core| take(core.ledger.usage_mut())).flatten() else {
            return false;
        };

        // Write without the limiter's lock. The requests are released even if the write fails, so that none is blocked.
        write(batch);
        let released = with_core(self, |core| {
            core.ledger.usage_mut().handle_logged(number);
            core.take_served()
        });

        for waker in released.unwrap_or_default() {
            waker.wake();
        }
        has_more
    }

    fn write_all(&self, max: usize, write: &mut dyn FnMut(&[Record]) -> io::Result<()>) -> io::Result<()> {
        let mut last = None;
        loop {
            // The lock is released between pieces, so each piece continues after the last row of the previous one.
            let records = with_core(self, |core| core.ledger.usage().records_after(last.as_ref(), max));
            // If the limiter is gone, fail, so that an incomplete copy does not replace the log.
            let records = records.ok_or(io::ErrorKind::Interrupted)?;
            let Some(end) = records.last() else { return Ok(()) };
            last = Some(*end);
            write(&records)?;
        }
    }

    fn count(&self) -> u64 {
        // Once the limiter is gone, the maximum keeps the file from looking obsolete.
        with_core(self, |core| core.ledger.usage().needed_records() as u64).unwrap_or(u64::MAX)
    }

    fn time(&self) -> Timestamp {
        with_core(self, |core| core.ledger.usage().log_time()).unwrap_or(Timestamp::NEVER)
    }
}
