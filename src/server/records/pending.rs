//! The background responses whose record waits for a poll at this pod.
//!
//! Invariant: each is reported once, when it is dropped.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::AbortHandle;

use crate::layer::Report;
use crate::layer::parts::{Background, Settlement};

/// How long a poll can settle a response.
const MAX_WAIT: Duration = Duration::from_secs(3_600);

/// The most responses that wait. Others keep their bound at once.
const MAX_PENDING: usize = 10_000;

/// The responses by their ids. `None` after shutdown.
pub(in crate::server) struct Pending(Mutex<Option<BTreeMap<String, Entry>>>);

struct Entry {
    background: Background,
    report: Option<Box<dyn FnOnce(Settlement) + Send>>,
    timer: Option<AbortHandle>,
}

impl Pending {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::new(Some(BTreeMap::new()))))
    }

    fn lock(&self) -> MutexGuard<'_, Option<BTreeMap<String, Entry>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take(&self, id: &str) -> Option<Entry> {
        self.lock().as_mut()?.remove(id)
    }

    pub(super) fn insert(self: &Arc<Self>, background: Background, report: impl FnOnce(Settlement) + Send + 'static) {
        let (id, pending) = (background.id().to_owned(), Arc::downgrade(self));
        let expiry = async move {
            tokio::time::sleep(MAX_WAIT).await;
            drop(pending.upgrade().and_then(|pending| pending.take(&id)));
        };
        let timer = Handle::try_current().ok().map(|runtime| runtime.spawn(expiry).abort_handle());
        let entry = Entry { background, report: Some(Box::new(report)), timer };
        if let Some(entries) = self.lock().as_mut().filter(|entries| entries.len() < MAX_PENDING) {
            entries.insert(entry.background.id().to_owned(), entry);
        }
    }

    pub(in crate::server) fn contains(&self, id: &str) -> bool {
        self.lock().as_ref().is_some_and(|entries| entries.contains_key(id))
    }

    /// Settles a response if this poll's JSON shows its final cost.
    pub(in crate::server) fn polled(&self, id: &str, json: &[u8], report: Report) {
        if let Some(mut entry) = Background::is_final(json, report).then(|| self.take(id)).flatten() {
            entry.background.correct(json, report);
        }
    }

    /// Reports all responses at their bounds, and any later ones at once.
    pub(in crate::server) fn close(&self) {
        *self.lock() = None;
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.timer.iter().for_each(AbortHandle::abort);
        if let Some(report) = self.report.take() {
            report(self.background.settlement());
        }
    }
}

impl fmt::Debug for Pending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Pending")
    }
}
