//! A temporary state directory for the workers of a pod that has no `QUOTUM_STATE_DIR`.
//!
//! When the worker that runs the limiter is killed or recycled, the next one recovers the unspent quota from here. The
//! directory is in use while a worker holds a shared lock on it, or while the workers' parent server (such as gunicorn)
//! is running, because that may replace all of them at once. Directories that are not in use are removed whenever a
//! worker starts, so a new run never finds an old one's state.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

/// How many times to try to create and lock the directory, which another process may remove in between.
const TRIES: usize = 10;

/// The file in the state directory that records the pid and start time of the workers' parent server.
const SERVER: &str = "server";

/// The kernel's flag for a process that was forked and has not called `exec`.
const PF_FORKNOEXEC: u64 = 0x40;

/// The process that starts and replaces workers: its id and start time.
#[derive(Clone, Debug)]
pub(super) struct Server(String);

impl Server {
    /// Returns the parent, if this process is a fork of it (gunicorn) or was spawned by `multiprocessing` (uvicorn).
    pub(super) fn of_this_process(is_spawned: bool) -> Option<Self> {
        let is_forked = stat("self", 9).is_some_and(|flags| flags & PF_FORKNOEXEC != 0);
        (is_forked || is_spawned).then(|| Self::running(&std::os::unix::process::parent_id().to_string())).flatten()
    }

    fn running(pid: &str) -> Option<Self> {
        Some(Self(format!("{pid} {}", stat(pid, 22)?)))
    }

    fn uses(directory: &Path) -> bool {
        let named = fs::read_to_string(directory.join(SERVER)).unwrap_or_default();
        named.split_once(' ').and_then(|(pid, _)| Self::running(pid)).is_some_and(|running| running.0 == named)
    }
}

/// Returns a numeric field of `/proc/PID/stat`, numbered as in proc(5).
fn stat(pid: &str, field: usize) -> Option<u64> {
    let bytes = fs::read(format!("/proc/{pid}/stat")).ok()?;
    // Field 2 is the command's name in parentheses, which may contain anything.
    String::from_utf8_lossy(&bytes).rsplit_once(')')?.1.split_whitespace().nth(field - 3)?.parse().ok()
}

#[derive(Debug)]
pub(super) struct Scratch {
    path: PathBuf,
    lock: File,
}

impl Scratch {
    /// Opens the temporary state directory of the pod with this identity, in `/dev/shm` if possible. Returns `None` if
    /// no location is writable.
    pub(super) fn open(identity: u64, server: Option<&Server>) -> Option<Self> {
        let prefix = format!("quotum-workers-{}-", rustix::process::geteuid().as_raw());
        [PathBuf::from("/dev/shm"), std::env::temp_dir()].iter().find_map(|place| {
            let entries = fs::read_dir(place).ok()?.flatten();
            let earlier = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix));
            earlier.for_each(|entry| remove_if_unused(&entry.path()));
            (0..TRIES).find_map(|_| Self::open_at(place.join(format!("{prefix}{identity:016x}")), server).ok())
        })
    }

    fn open_at(path: PathBuf, server: Option<&Server>) -> io::Result<Self> {
        // Ignore the error if the directory already exists. `open_private` checks its owner and permissions.
        let _ = DirBuilder::new().mode(0o700).create(&path);
        let lock = open_private(&path)?;
        lock.lock_shared()?;
        if !is_at(&lock, &path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        if let Some(server) = server {
            fs::write(path.join(SERVER), &server.0)?;
        }
        Ok(Self { path, lock })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // A forked child shares the descriptor, so closing it may not release the lock.
        let _ = self.lock.unlock();
        remove_if_unused(&self.path);
    }
}

/// Opens a directory that only this user can access.
fn open_private(path: &Path) -> io::Result<File> {
    let found = fs::symlink_metadata(path)?;
    if !found.is_dir() || found.uid() != rustix::process::geteuid().as_raw() || found.mode() & 0o077 != 0 {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    File::open(path)
}

fn remove_if_unused(path: &Path) {
    if let Ok(directory) = open_private(path)
        && directory.try_lock().is_ok()
    {
        if is_at(&directory, path) && !Server::uses(path) {
            let _ = fs::remove_dir_all(path);
        }
        let _ = directory.unlock();
    }
}

fn is_at(directory: &File, path: &Path) -> bool {
    matches!((directory.metadata(), fs::symlink_metadata(path)), (Ok(open), Ok(named)) if open.ino() == named.ino())
}
