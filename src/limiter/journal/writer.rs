//! The background writer of the usage log.
//!
//! One thread appends changed rows. Another syncs the file and rewrites it, so that a slow `fsync` delays no append.
//! Nothing is queued here: rows that are not written yet stay in the limiter's memory, where they are anyway.
//!
//! Invariants: no I/O happens under the limiter's lock or under `Writer::control`. The file is replaced only by one
//! that has every row. During a rewrite, changed rows are appended to both files.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, TryLockError};
use std::task::Wake;
use std::time::{Duration, Instant};

use super::file::{self, LogFile, NAME, NEW_NAME};
use super::format::Encoded;
use super::health::{Health, Role, UsageLogStatus};
use super::retention::{self, TrustedTime};
use super::seal::Seal;
use crate::poison::IgnorePoison;
use crate::protocols::long_windows::Record;
use crate::quota::Timestamp;

/// How often rows that peers have changed are appended.
const APPEND_EVERY: Duration = Duration::from_millis(100);

/// The pause after an append, unless a request waits. It bounds the writes that a tight loop of `try_acquire` causes.
const MIN_PAUSE: Duration = Duration::from_millis(1);

const SYNC_EVERY: Duration = Duration::from_secs(1);

/// The longest pause between failed rewrites. Each attempt can fill the disk for a moment.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(16);

/// How long a shutdown waits for the disk.
const FLUSH_WITHIN: Duration = Duration::from_secs(2);

/// The most rows that are copied in one hold of the limiter's lock.
const PIECE: usize = 512;

/// A smaller file is not worth compacting.
const MIN_COMPACTED_BYTES: u64 = 256 << 10;

/// Changed rows, with the pod's state when they were taken.
#[derive(Debug, Default)]
pub(in crate::limiter) struct Batch {
    pub(super) records: Vec<Record>,
    pub(super) share: Vec<u8>,
    pub(super) time: Timestamp,
}

/// The rows to store. Each method locks the limiter only briefly, and not while it runs `write`.
pub(in crate::limiter) trait Rows: Send + Sync {
    /// Passes the changed rows that requests depend on, and up to `max` others, to `write`. Then releases the requests
    /// that wait for them. Returns whether it left some.
    fn write_changed(&self, max: usize, write: &mut dyn FnMut(Batch)) -> bool;

    /// Passes all rows to `write` in pieces of about `max`, until it fails.
    fn write_all(&self, max: usize, write: &mut dyn FnMut(&[Record]) -> io::Result<()>) -> io::Result<()>;

    /// Returns the number of rows that have not expired.
    fn count(&self) -> u64;

    /// Returns the time by which rows have expired.
    fn time(&self) -> Timestamp;
}

pub(in crate::limiter) struct Writer {
    folder: PathBuf,
    rows: Box<dyn Rows>,
    files: Mutex<Files>,
    control: Mutex<Control>,
    /// Wakes the appending thread.
    has_rows: Condvar,
    /// Signals progress of a flush or a shutdown.
    progress: Condvar,
    is_started: AtomicBool,
    /// Set before a wake-up if a request waits for the append.
    pub(super) is_awaited: AtomicBool,
}

struct Files {
    current: LogFile,
    /// The replacement during a rewrite, or the error that ended it.
    next: Option<io::Result<LogFile>>,
    seal: Option<fs::File>,
    /// The share that came with the latest batch.
    share: Vec<u8>,
    time: TrustedTime,
}

#[derive(Default)]
struct Control {
    health: Health,
    is_urgent: bool,
    is_closed: bool,
    /// Whether each thread is running, by [`Role`].
    is_running: [bool; 2],
    /// Flushes are numbered. These are the latest that was requested, that has its rows appended, and that is complete.
    requested: u64,
    appended: u64,
    synced: u64,
}

/// The syncing thread's own state.
struct SyncState {
    synced_at: Instant,
    is_folder_synced: bool,
    /// The file had damaged blocks at startup, and has not been rewritten yet.
    is_damaged: bool,
    /// The number of expired rows that the last rewrite has kept.
    retained: u64,
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().ignore_poison()
}

impl Writer {
    /// Creates a writer without threads. Waking it starts them.
    pub(super) fn new(
        folder: PathBuf,
        file: LogFile,
        health: Health,
        rows: Box<dyn Rows>,
        share: Vec<u8>,
        time: TrustedTime,
    ) -> Self {
        Self {
            folder,
            rows,
            control: Mutex::new(Control { health, ..Control::default() }),
            files: Mutex::new(Files { current: file, next: None, seal: None, share, time }),
            has_rows: Condvar::new(),
            progress: Condvar::new(),
            is_started: AtomicBool::new(false),
            is_awaited: AtomicBool::new(false),
        }
    }

    pub(super) fn is_started(&self) -> bool {
        self.is_started.load(Ordering::Relaxed)
    }

    pub(super) fn is_closed(&self) -> bool {
        lock(&self.control).is_closed
    }

    pub(super) fn status(&self) -> UsageLogStatus {
        lock(&self.control).health.status()
    }

    /// Waits until all changed rows are written and synced, or until [`FLUSH_WITHIN`] has passed.
    pub(super) fn flush(&self) {
        // Flushes are numbered. The appending thread handles this number first, and then the syncing thread.
        let mut control = lock(&self.control);
        control.requested += 1;
        let number = control.requested;
        self.has_rows.notify_one();

        // A flush needs both threads. They start only when there is something to store.
        let is_pending = |control: &mut Control| control.is_running == [true; 2] && control.synced < number;
        let waited = self.progress.wait_timeout_while(control, FLUSH_WITHIN, is_pending);
        let (mut control, waited) = waited.ignore_poison();
        if waited.timed_out() {
            control.health.fail(format_args!("the disk did not respond within {FLUSH_WITHIN:?}"));
            control.health.log_change();
        }
    }

    /// Flushes and stops the threads. One that is stuck on the disk is left behind, and starts no other write.
    pub(super) fn close(&self) {
        // The flush and the wait for the threads share one time limit.
        let deadline = Instant::now() + FLUSH_WITHIN;
        if self.is_closed() {
            return;
        }

        self.flush();

        let mut control = lock(&self.control);
        control.is_closed = true;
        self.has_rows.notify_one();
        self.progress.notify_all();

        let left = deadline.saturating_duration_since(Instant::now());
        drop(self.progress.wait_timeout_while(control, left, |control| control.is_running != [false; 2]));
    }

    /// Starts the threads that are not running. After a failure, `is_started` stays false, so the next wake-up tries
    /// again.
    fn start(self: &Arc<Self>, control: &mut Control) {
        for (role, name) in [(Role::Append, "quotum-log"), (Role::Sync, "quotum-log-sync")] {
            if control.is_running[role as usize] {
                continue;
            }

            let writer = Arc::clone(self);
            match std::thread::Builder::new().name(name.into()).spawn(move || writer.run(role)) {
                Ok(_) => control.is_running[role as usize] = true,
                Err(error) => {
                    control.health.fail(format_args!("no thread could be started ({error})"));
                    control.health.log_change();
                    return;
                }
            }
        }
        self.is_started.store(true, Ordering::Relaxed);
    }

    fn run(&self, role: Role) {
        match role {
            Role::Append => self.keep_appending(),
            Role::Sync => self.keep_syncing(),
        }
        lock(&self.control).is_running[role as usize] = false;
        self.progress.notify_all();
    }

    /// Runs a disk operation, unless the log is closed, and lets the status show if it stalls.
    fn on_disk<T>(&self, role: Role, operation: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let mut control = lock(&self.control);
        if control.is_closed {
            return Err(io::ErrorKind::Interrupted.into());
        }
        control.health.busy_since[role as usize] = Some(Instant::now());
        drop(control);

        let result = operation();
        lock(&self.control).health.busy_since[role as usize] = None;
        result
    }

    fn fail(&self, error: &io::Error) {
        let mut control = lock(&self.control);
        if !control.is_closed {
            control.health.fail(error);
            control.health.log_change();
        }
    }

    /// Runs the appending thread until the log is closed.
    fn keep_appending(&self) {
        loop {
            // There are two waits. A waiting request, a flush or a shutdown ends both. Other urgent rows end only the
            // second, so that they cannot cause writes in a tight loop.
            let can_wait = |control: &mut Control| {
                !self.is_awaited.load(Ordering::Relaxed) && !control.is_closed && control.appended == control.requested
            };
            let paused = self.has_rows.wait_timeout_while(lock(&self.control), MIN_PAUSE, can_wait);
            let (control, _) = paused.ignore_poison();
            let waited = self
                .has_rows
                .wait_timeout_while(control, APPEND_EVERY, |control| can_wait(control) && !control.is_urgent);
            let (mut control, _) = waited.ignore_poison();
            if control.is_closed {
                return;
            }

            // Clear the flags before taking rows, so that a row that changes during the write causes another round.
            control.is_urgent = false;
            self.is_awaited.store(false, Ordering::Relaxed);
            control.health.log_change();
            let requested = control.requested;
            drop(control);

            while self.rows.write_changed(PIECE, &mut |batch| self.append(batch)) {}

            // Every flush that was requested before this round now has its rows appended, and needs only a sync.
            let previous = std::mem::replace(&mut lock(&self.control).appended, requested);
            if previous < requested {
                self.progress.notify_all();
            }
        }
    }

    /// Appends a batch to the log, and during a rewrite to its replacement too.
    fn append(&self, Batch { records, share, time }: Batch) {
        let encoded = Encoded::new(&records);
        let mut files = lock(&self.files);
        match self.on_disk(Role::Append, || files.current.append(&self.folder.join(NAME), &encoded)) {
            Ok(()) => lock(&self.control).health.bytes = files.current.bytes,
            Err(error) => self.fail(&error),
        }

        // `usage.seal` holds the share that a restarted pod may resume. After a failed append, `seal` empties it.
        files.share = share;
        self.seal(Role::Append, &mut files, time);
        self.append_to_next(Role::Append, &mut files, &encoded);
    }

    /// Overwrites `usage.seal` with the log's identity and the pod's share, after a write to the log. A failure costs
    /// only the share at the next start.
    fn seal(&self, role: Role, files: &mut Files, wall: Timestamp) {
        let time = files.time.advance(wall, Instant::now());
        // After a failure the log lacks rows, so its seal is emptied.
        let log = match &files.current.file {
            Some(file) if !lock(&self.control).health.has_failed() => Some(file),
            _ => None,
        };

        let _ = self.on_disk(role, || {
            let found = log.map_or_else(|| Err(io::ErrorKind::NotFound.into()), |log| log.metadata());
            let written =
                found.and_then(|log| Seal::new(&log, time, &files.share).write(&self.folder, &mut files.seal));
            written.inspect_err(|_| Seal::clear(&self.folder, &mut files.seal))
        });
    }

    fn append_to_next(&self, role: Role, files: &mut Files, encoded: &Encoded) {
        if let Some(Ok(next)) = &mut files.next
            && let Err(error) = self.on_disk(role, || next.append(&self.folder.join(NEW_NAME), encoded))
        {
            files.next = Some(Err(error));
        }
    }

    /// Runs the syncing thread until the log is closed. It also rewrites a file that is incomplete or mostly obsolete.
    fn keep_syncing(&self) {
        let is_damaged = self.status().damaged_blocks > 0;
        let mut state = SyncState { synced_at: Instant::now(), is_folder_synced: false, is_damaged, retained: 0 };
        let mut retry_at = Instant::now();
        let mut retry_delay = SYNC_EVERY;

        loop {
            // `appended` and `synced` are numbers of flushes. They differ while a flush waits for this thread.
            let is_idle = |control: &mut Control| !control.is_closed && control.synced == control.appended;
            let waited = self.progress.wait_timeout_while(lock(&self.control), SYNC_EVERY, is_idle);
            let (mut control, _) = waited.ignore_poison();
            if control.is_closed {
                return;
            }

            control.health.log_change();
            let appended = control.appended;
            let is_flushing = appended > control.synced;
            drop(control);

            self.sync(&mut state);

            let has_failed = lock(&self.control).health.has_failed();
            // After a failed write or damage, the file lacks rows, and only a rewrite from memory restores them.
            let needs_repair = has_failed || state.is_damaged;
            // A flush needs every row on disk, so it repairs the file without a backoff. It skips compaction.
            let is_due = if is_flushing {
                needs_repair
            } else {
                Instant::now() >= retry_at && (needs_repair || self.is_mostly_obsolete(&state))
            };

            if is_due {
                match self.rewrite(&mut state) {
                    Ok(()) => {
                        state.is_damaged = false;
                        retry_delay = SYNC_EVERY;
                    }
                    Err(error) => {
                        self.fail(&error);
                        retry_at = Instant::now() + retry_delay;
                        retry_delay = MAX_RETRY_DELAY.min(retry_delay * 2);
                    }
                }
            }

            // The flush ends even after a failure, because a failing disk must not block its caller.
            self.finish_flush(appended);
        }
    }

    fn finish_flush(&self, number: u64) {
        let mut control = lock(&self.control);
        control.synced = control.synced.max(number);
        self.progress.notify_all();
    }

    /// Locks the files for the syncing thread. If an append holds them for long, this thread must log the stall.
    fn files(&self) -> MutexGuard<'_, Files> {
        let mut pause = Duration::from_micros(100);
        loop {
            match self.files.try_lock() {
                Ok(files) => return files,
                Err(TryLockError::Poisoned(files)) => return files.into_inner(),
                Err(TryLockError::WouldBlock) => lock(&self.control).health.log_change(),
            }
            std::thread::sleep(pause);
            pause = APPEND_EVERY.min(pause * 2);
        }
    }

    /// Returns whether more than half of the file's records are older copies of a row, or have expired.
    fn is_mostly_obsolete(&self, state: &SyncState) -> bool {
        let LogFile { bytes, records, .. } = self.files().current;
        bytes > MIN_COMPACTED_BYTES && records > self.rows.count().saturating_add(state.retained).saturating_mul(2)
    }

    /// Syncs the log if it has been appended to since the last sync. A failure is recorded in the status.
    fn sync(&self, state: &mut SyncState) {
        let mut files = self.files();
        let is_unsynced = std::mem::take(&mut files.current.is_unsynced);
        if !is_unsynced {
            return;
        }
        let Some(file) = files.current.file.clone() else { return };
        // Release the lock, so that a slow sync delays no append.
        drop(files);

        let synced = self.on_disk(Role::Sync, || {
            file.sync_data()?;
            // Writes to a deleted file succeed, but no restart could read them.
            if file.metadata()?.nlink() == 0 {
                return Err(io::Error::other("it was deleted"));
            }
            // The first write may have created the file, so its directory is synced once too.
            if state.is_folder_synced { Ok(()) } else { file::sync_folder(&self.folder) }
        });

        match synced {
            Ok(()) => state.is_folder_synced = true,
            // The kernel may have dropped the pages that it could not write, so a later sync would not make up for it.
            Err(error) => self.fail(&error),
        }
        state.synced_at = Instant::now();
    }

    /// Replaces the file by one with a single copy of each row.
    fn rewrite(&self, state: &mut SyncState) -> io::Result<()> {
        let new_path = self.folder.join(NEW_NAME);
        let replaced = self.write_replacement(state).and_then(|()| {
            self.on_disk(Role::Sync, || fs::rename(&new_path, self.folder.join(NAME))) // Both files still get appends.
        });

        let wall = self.rows.time();
        let mut files = self.files();
        // Taking `next` ends the appends to both files. It holds an error if one of them has failed meanwhile.
        let next = files.next.take().unwrap_or_else(|| Err(io::ErrorKind::NotFound.into()));

        match replaced.and(next) {
            Ok(next) => {
                // Under the lock on the files, so that this cannot hide the failure of a later append.
                let mut control = lock(&self.control);
                control.health.bytes = next.bytes;
                control.health.recover();
                control.health.log_change();
                let old = std::mem::replace(&mut files.current, next);
                drop(control);
                self.seal(Role::Sync, &mut files, wall);
                drop(files);
                // Closing the old file frees its blocks, which can be slow.
                drop(old);
                self.on_disk(Role::Sync, || file::sync_folder(&self.folder))
            }
            Err(error) => {
                drop(files);
                // After a shutdown, the name may belong to the next process. That process removes a leftover.
                let _ = self.on_disk(Role::Sync, || fs::remove_file(&new_path));
                Err(error)
            }
        }
    }

    /// Writes all rows to `Files::next`, and syncs it.
    fn write_replacement(&self, state: &mut SyncState) -> io::Result<()> {
        let next = self.on_disk(Role::Sync, || LogFile::create(&self.folder.join(NEW_NAME)))?;
        let file = next.file.clone();
        // From here on, changed rows go to both files. So the replacement misses no row that changes during the copy.
        self.files().next = Some(Ok(next));

        // A failed append by either thread leaves its error in `next`, and that ends the rewrite.
        let check = |files: &mut Files| files.next.take_if(|next| next.is_err()).transpose().map(drop);
        let mut write = |records: &[Record]| {
            self.sync_during_rewrite(state);
            let encoded = Encoded::new(records);
            let mut files = self.files();
            self.append_to_next(Role::Sync, &mut files, &encoded);
            check(&mut files)
        };
        self.rows.write_all(PIECE, &mut write)?;

        // Copy from the old file the rows that only a jump of the clock has expired. They are no longer in memory.
        let wall = self.rows.time();
        let trusted = self.files().time.advance(wall, Instant::now());
        // The old file may be unreadable, and the reason for this rewrite.
        let retained = retention::retained(&self.folder, trusted, wall).unwrap_or_default();
        retained.chunks(PIECE).try_for_each(write)?;
        state.retained = retained.len() as u64;

        self.on_disk(Role::Sync, || file.iter().try_for_each(|file| file.sync_data()))?;
        check(&mut self.files())
    }

    /// Keeps syncing the current file on schedule, and completes flushes with it if it is intact and has every row.
    fn sync_during_rewrite(&self, state: &mut SyncState) {
        let control = lock(&self.control);
        let appended = control.appended;
        let is_flushing = appended > control.synced;
        drop(control);

        if is_flushing || state.synced_at.elapsed() >= SYNC_EVERY {
            self.sync(state);
            let has_failed = lock(&self.control).health.has_failed();
            if !has_failed && !state.is_damaged {
                self.finish_flush(appended);
            }
        }
    }
}

impl Wake for Writer {
    /// Has the changed rows appended now, and starts the threads if needed.
    fn wake(self: Arc<Self>) {
        let mut control = lock(&self.control);
        if control.is_closed {
            return;
        }

        if !self.is_started() {
            self.start(&mut control);
        }

        // An earlier wake-up is enough, unless a request now waits and must end the thread's minimum pause.
        let was_urgent = std::mem::replace(&mut control.is_urgent, true);
        if !was_urgent || self.is_awaited.load(Ordering::Relaxed) {
            drop(control);
            self.has_rows.notify_one();
        }
    }
}
