//! The files that are read again while a pod runs: keys, credentials and certificates.
//!
//! Knows when to look and whether something changed. Must not know what stands in them. The invariant it keeps: a file that
//! cannot be used changes nothing, is logged once, and shows in the status and the metrics until it is valid again.

use std::fmt;
use std::hash::{BuildHasher, Hash, RandomState};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use super::file::{self, FileError};
use crate::cluster::Cluster;
use crate::telemetry::{ReloadState, Telemetry};

/// How often to look. Kubernetes itself takes up to a minute to bring a changed secret.
const EVERY: Duration = Duration::from_secs(5);

/// Reads the files and applies them. Returns `None` if they have not changed.
type Poll = dyn FnMut(&RandomState) -> Option<Result<(), FileError>> + Send;

/// Tells an operator that a file has changed, and whether it is in force now. The first argument is what the file holds.
pub type Report = fn(&'static str, Result<(), FileError>);

/// One thing that is read from files.
pub struct Reread {
    what: &'static str,
    poll: Box<Poll>,
    is_first: bool,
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
        Self::of(what, read, move |found| apply(&found))
    }

    /// As [`Reread::new`], for contents of any type.
    pub(crate) fn of<T: Hash>(
        what: &'static str,
        read: impl Fn() -> Result<T, FileError> + Send + 'static,
        apply: impl Fn(T) -> Result<(), FileError> + Send + 'static,
    ) -> Self {
        // Only a hash is kept, because the contents may be secret.
        let mut last = None;
        let poll = move |hasher: &RandomState| {
            let found = read();
            let hash = Some(found.as_ref().map(|found| hasher.hash_one(found)).map_err(Clone::clone));
            let has_changed = hash != last;
            last = hash;
            has_changed.then(|| found.and_then(&apply))
        };
        Self { what, poll: Box::new(poll), is_first: true, state: ReloadState::default() }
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
            let Some(applied) = (one.poll)(&self.hasher) else { continue };
            let is_first = std::mem::take(&mut one.is_first);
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
