//! The files that are read again while a pod runs: keys, credentials and certificates.
//!
//! Knows when to look and whether something changed. Must not know what stands in them. The invariant it keeps: a file that
//! cannot be used changes nothing, is logged once, and shows in the status and the metrics until it is valid again.

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use super::file::{self, FileError};
use crate::cluster::Cluster;
use crate::telemetry::{ReloadState, Telemetry};

/// How often to look. Kubernetes itself takes up to a minute to bring a changed secret.
const EVERY: Duration = Duration::from_secs(5);

type Read = dyn Fn() -> Result<Vec<Vec<u8>>, FileError> + Send;

type Apply = dyn Fn(&[Vec<u8>]) -> Result<(), FileError> + Send;

/// Tells an operator that a file has changed, and whether it is in force now. The first argument is what the file holds.
pub type Report = fn(&'static str, Result<(), FileError>);

/// One thing that is read from files.
pub struct Reread {
    what: &'static str,
    /// Returns what each file holds.
    read: Box<Read>,
    /// Puts it into force.
    apply: Box<Apply>,
    /// A hash of what was found last, so that nothing secret is kept, or why nothing was. `None` before the first look.
    last: Option<Result<u64, FileError>>,
    state: ReloadState,
}

impl fmt::Debug for Reread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Reread({})", self.what)
    }
}

impl Reread {
    /// Returns what is read by one function and put into force by another.
    pub fn new(
        what: &'static str,
        read: impl Fn() -> Result<Vec<Vec<u8>>, FileError> + Send + 'static,
        apply: impl Fn(&[Vec<u8>]) -> Result<(), FileError> + Send + 'static,
    ) -> Self {
        Self { what, read: Box::new(read), apply: Box::new(apply), last: None, state: ReloadState::default() }
    }

    /// Returns the gossip keys of a replica, for as long as it takes part.
    pub fn key_file(path: PathBuf, cluster: &Arc<Cluster>) -> Self {
        let cluster = Arc::downgrade(cluster);
        let read = path.clone();
        Self::new(
            "key file",
            move || Ok(vec![file::read(&read)?]),
            move |found| {
                let Some(cluster) = cluster.upgrade() else { return Ok(()) };
                let keys = file::keys(&path, found.concat())?;
                cluster.rekey(keys).map_err(|error| FileError::unusable(&path, error.to_string()))
            },
        )
    }
}

/// All that a pod reads again.
#[derive(Debug)]
pub struct Files {
    all: Mutex<Vec<Reread>>,
    hasher: RandomState,
    report: Report,
}

impl Files {
    /// Returns the files, and puts what stands in them now into force.
    pub fn new(all: Vec<Reread>, report: Report) -> Arc<Self> {
        let files = Self { all: Mutex::new(all), hasher: RandomState::new(), report };
        files.look();
        Arc::new(files)
    }

    /// Shows rejected files in the status and the metrics of a pod.
    pub fn report_to(&self, telemetry: &Telemetry) {
        for one in &*self.all.lock().unwrap_or_else(PoisonError::into_inner) {
            telemetry.reload_states().track(&one.state);
        }
    }

    /// Reads all of them and puts what changed into force. Blocks on the disk.
    pub fn look(&self) {
        for one in &mut *self.all.lock().unwrap_or_else(PoisonError::into_inner) {
            let found = (one.read)();
            let hash = found.as_ref().map(|found| self.hasher.hash_one(found)).map_err(Clone::clone);
            let is_first = one.last.is_none();
            if one.last.as_ref() == Some(&hash) {
                continue;
            }
            one.last = Some(hash);
            let applied = found.and_then(|found| (one.apply)(&found));
            match &applied {
                Ok(()) => one.state.accept(),
                Err(error) => error.report_to(&one.state),
            }
            if !is_first || applied.is_err() {
                (self.report)(one.what, applied);
            }
        }
    }

    /// As [`Files::look`], off the threads that serve.
    pub async fn read_again(self: &Arc<Self>) {
        let files = self.clone();
        let _ = tokio::task::spawn_blocking(move || files.look()).await;
    }

    /// Looks from time to time, for as long as they are needed.
    pub async fn watch(self: Arc<Self>, are_needed: impl Fn() -> bool) {
        if self.all.lock().unwrap_or_else(PoisonError::into_inner).is_empty() {
            return;
        }
        while are_needed() {
            tokio::time::sleep(EVERY).await;
            self.read_again().await;
        }
    }
}
