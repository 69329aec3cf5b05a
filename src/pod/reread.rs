//! Hot reloading of gossip keys, credentials and certificates by polling their files.
//!
//! Invariant: an invalid file changes nothing, is logged once, and shows in the status and metrics until it is valid
//! again.

use std::fmt;
use std::hash::{BuildHasher, Hash, RandomState};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::file::{self, FileError};
use crate::cluster::Cluster;
use crate::poison::IgnorePoison;
use crate::telemetry::{ReloadState, Telemetry};

/// Polling interval. Kubernetes itself takes up to a minute to update a mounted Secret.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Reads the files and applies them. Returns `None` if they have not changed.
type Poll = dyn FnMut(&RandomState) -> Option<Result<(), FileError>> + Send;

/// Callback that logs the result of reloading a changed file. The first argument describes the file, such as
/// `key file`.
pub type Report = fn(&'static str, Result<(), FileError>);

/// One reloadable item, read from one or more files.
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
    /// Creates an item that polls with `read`, and calls `apply` when the contents change. `what` names it in the log.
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
            // A read error is compared too, so that a file that stays unreadable is reported once.
            let hash = Some(found.as_ref().map(|found| hasher.hash_one(found)).map_err(Clone::clone));
            let has_changed = hash != last;
            last = hash;
            has_changed.then(|| found.and_then(&apply))
        };

        Self { what, poll: Box::new(poll), is_first: true, state: ReloadState::default() }
    }

    /// Creates the item that reloads a cluster's gossip keys. It has no effect once the cluster is dropped.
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

/// All the files that a pod reloads.
#[derive(Debug)]
pub struct Files {
    all: Mutex<Vec<Reread>>,
    hasher: RandomState,
    report: Report,
}

impl Files {
    /// Creates the set and immediately applies the current contents of its files.
    pub fn new(all: Vec<Reread>, report: Report) -> Arc<Self> {
        let files = Self { all: Mutex::new(all), hasher: RandomState::new(), report };
        files.reload_blocking();
        Arc::new(files)
    }

    /// Shows rejected files in the status and the metrics of a pod.
    pub fn report_to(&self, telemetry: &Telemetry) {
        for one in &*self.all.lock().ignore_poison() {
            telemetry.reload_states().track(&one.state);
        }
    }

    /// Reads all files and applies those that changed. Does blocking I/O.
    pub fn reload_blocking(&self) {
        for one in &mut *self.all.lock().ignore_poison() {
            let Some(applied) = (one.poll)(&self.hasher) else { continue };
            let is_first = std::mem::take(&mut one.is_first);
            match &applied {
                Ok(()) => one.state.accept(),
                Err(error) => error.report_to(&one.state),
            }

            // The first read is not a change, so only its failure is reported.
            if !is_first || applied.is_err() {
                (self.report)(one.what, applied);
            }
        }
    }

    /// Runs [`Files::reload_blocking`] on tokio's blocking thread pool.
    pub async fn reload(self: &Arc<Self>) {
        let files = self.clone();
        let _ = tokio::task::spawn_blocking(move || files.reload_blocking()).await;
    }

    /// Polls the files periodically while `are_needed` returns true.
    pub async fn watch(self: Arc<Self>, are_needed: impl Fn() -> bool) {
        if self.all.lock().ignore_poison().is_empty() {
            return;
        }
        while are_needed() {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.reload().await;
        }
    }
}

/// The [`Report`] that writes to the log.
pub(crate) fn log(what: &'static str, applied: Result<(), FileError>) {
    match applied {
        Ok(()) => tracing::info!(event = "file_changed", what, "the {what} changed and the new version is in use"),
        Err(error) => {
            tracing::error!(
                event = "file_refused",
                what,
                %error,
                "the {what} changed but the new version is unusable; keeping the previous version"
            );
        }
    }
}
