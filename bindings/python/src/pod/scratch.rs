//! A temporary state directory for the workers of a pod that has no `QUOTUM_STATE_DIR`.
//!
//! When the worker that runs the limiter is killed or recycled, the next one recovers the unspent quota from here. The
//! directory is in use while a worker holds a shared lock on it, or while the workers' parent server (such as gunicorn)
//! is running, because that may replace all of them at once. Directories that are not in use are removed whenever a
//! worker starts, so a new run never finds an old one's state.
//!
//! Workers also register here, so that their descendants can find the pod.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rustix::process::{Pid, test_kill_process};

use crate::{platform, private_dir};

/// How many times to try to create and lock the directory, which another process may remove in between.
const TRIES: usize = 10;

/// The file in the state directory that records the pid and start time of the workers' parent server.
const SERVER: &str = "server";

/// The process that starts and replaces workers: its id and start time.
#[derive(Clone, Debug)]
pub(super) struct Server(String);

impl Server {
    pub(super) fn running(pid: u32) -> Option<Self> {
        platform::process(pid).map(|process| Self(format!("{} {}", process.pid, process.started)))
    }

    /// Returns whether the server that the directory records is still running. The start time detects a reused pid.
    fn uses(directory: &Path) -> bool {
        let named = fs::read_to_string(directory.join(SERVER)).unwrap_or_default();
        named
            .split_once(' ')
            .and_then(|(pid, _)| Self::running(pid.parse().ok()?))
            .is_some_and(|running| running.0 == named)
    }
}

/// The facts about a worker that its pod's directory records.
#[derive(Clone, Debug, Default)]
pub(super) struct Worker {
    pub(super) server: Option<Server>,
    pub(super) registration: Option<Registration>,
}

/// One limiter of a process. It is stored as a file `limiter-PID-LIMITS-NUMBER`, which has the process's start time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Registration {
    /// A hash of its settings and limits.
    pub(super) limits: u64,
    /// Its position among the process's limiters with that hash.
    pub(super) number: u64,
}

impl Registration {
    fn write(self, directory: &Path) -> Option<PathBuf> {
        let own = platform::process(std::process::id())?;
        let path = directory.join(format!("limiter-{}-{}-{}", own.pid, self.limits, self.number));
        fs::write(&path, own.started).ok().map(|()| path)
    }

    /// Returns the registrations in a directory.
    fn all_in(directory: &Path) -> impl Iterator<Item = RegistrationFile> + use<> {
        fs::read_dir(directory).into_iter().flatten().flatten().filter_map(|entry| {
            let name = entry.file_name();
            let mut parts = name.to_str()?.strip_prefix("limiter-")?.split('-').map_while(|part| part.parse().ok());
            let pid = u32::try_from(parts.next()?).ok()?;
            let registration = Self { limits: parts.next()?, number: parts.next()? };
            Some(RegistrationFile { path: entry.path(), pid, registration })
        })
    }
}

struct RegistrationFile {
    path: PathBuf,
    pid: u32,
    registration: Registration,
}

/// Returns the pods of all limiters with these limits, by process id and start time, and then by the limiter's number.
pub(super) fn registered(limits: u64) -> BTreeMap<(u32, String), BTreeMap<u64, u64>> {
    let mut found = BTreeMap::<_, BTreeMap<_, _>>::new();
    for (identity, directory) in sweep() {
        for RegistrationFile { path, pid, registration } in Registration::all_in(&directory) {
            if registration.limits == limits {
                let started = fs::read_to_string(path).unwrap_or_default();
                found.entry((pid, started)).or_default().insert(registration.number, identity);
            }
        }
    }
    found
}

pub(super) fn is_in_use(identity: u64) -> bool {
    sweep().contains_key(&identity)
}

fn places() -> [PathBuf; 2] {
    [PathBuf::from("/dev/shm"), std::env::temp_dir()]
}

fn prefix() -> String {
    format!("quotum-workers-{}-", rustix::process::geteuid().as_raw())
}

/// Removes this user's unused directories, and returns the others by identity.
fn sweep() -> BTreeMap<u64, PathBuf> {
    let entries = places().into_iter().flat_map(fs::read_dir).flatten().flatten();
    let prefix = prefix();
    let used = entries.filter_map(|entry| {
        let identity = u64::from_str_radix(entry.file_name().to_str()?.strip_prefix(&prefix)?, 16).ok()?;
        remove_if_unused(&entry.path());
        private_dir::open(&entry.path()).ok().map(|_| (identity, entry.path()))
    });
    used.collect()
}

#[derive(Debug)]
pub(super) struct Scratch {
    path: PathBuf,
    lock: File,
    registration: Option<PathBuf>,
}

impl Scratch {
    /// Opens the temporary state directory of the pod with this identity, in `/dev/shm` if possible. Returns `None` if
    /// no location is writable.
    pub(super) fn open(identity: u64, worker: &Worker) -> Option<Self> {
        sweep();
        let name = format!("{}{identity:016x}", prefix());
        places().iter().find_map(|place| (0..TRIES).find_map(|_| Self::open_at(place.join(&name), worker).ok()))
    }

    fn open_at(path: PathBuf, worker: &Worker) -> io::Result<Self> {
        let lock = private_dir::create(&path)?;
        lock.lock_shared()?;
        // Another process may have removed the directory before it was locked.
        if !private_dir::is_at(&lock, &path) {
            return Err(io::ErrorKind::NotFound.into());
        }

        if let Some(server) = &worker.server {
            fs::write(path.join(SERVER), &server.0)?;
        }

        // A killed worker leaves its registration behind.
        for file in Registration::all_in(&path) {
            let pid = file.pid.try_into().ok().and_then(Pid::from_raw);
            if pid.is_none_or(|pid| test_kill_process(pid).is_err()) {
                let _ = fs::remove_file(file.path);
            }
        }

        let registration = worker.registration.and_then(|registration| registration.write(&path));
        Ok(Self { path, lock, registration })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Some(file) = &self.registration {
            let _ = fs::remove_file(file);
        }

        // A forked child shares the descriptor, so closing it may not release the lock.
        let _ = self.lock.unlock();
        remove_if_unused(&self.path);
    }
}

/// Removes a directory unless a worker or its server uses it. The exclusive lock fails while any worker holds its
/// shared one.
fn remove_if_unused(path: &Path) {
    if let Ok(directory) = private_dir::open(path)
        && directory.try_lock().is_ok()
    {
        if private_dir::is_at(&directory, path) && !Server::uses(path) {
            let _ = fs::remove_dir_all(path);
        }
        let _ = directory.unlock();
    }
}
