//! The background responses that this pod created and polls, until one of its polls or a client's shows their cost.
//!
//! Invariant: each is reported once, when it is dropped.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use super::unsettled;
use crate::layer::Report;
use crate::layer::parts::{Background, Settlement};
use crate::poison::IgnorePoison;
use crate::server::upstream::poll::Poller;

/// How long a response is followed after it was last seen running.
pub(in crate::server) const MAX_WAIT: Duration = Duration::from_secs(3_600);

/// How long a response is followed in all. OpenAI's longest `completion_window` is eight hours.
const MAX_AGE: Duration = Duration::from_secs(24 * 3_600);

/// The most responses that wait. Others are settled at once, at the upper bound of their cost.
const MAX_PENDING: usize = 10_000;

/// The range of the time between two polls, which is half of a response's age. The longest is also a poll's timeout.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_secs(60);

/// How long a stopping pod waits for its last polls.
const LAST_POLL: Duration = Duration::from_secs(2);

const MAX_CONCURRENT_POLLS: usize = 64;

pub(in crate::server) struct Pending {
    /// The responses by their ids. `None` after shutdown.
    entries: Mutex<Option<BTreeMap<String, Entry>>>,
    polls: Semaphore,
}

pub(in crate::server) struct Entry {
    pub(in crate::server) background: Background,
    pub(in crate::server) poller: Option<Arc<Poller>>,
    /// Whether the state directory has it for the next process.
    pub(in crate::server) is_stored: bool,
    report: Option<Box<dyn FnOnce(Settlement) + Send>>,
    timer: Option<AbortHandle>,
    last_seen: Instant,
}

impl Pending {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self { entries: Mutex::new(Some(BTreeMap::new())), polls: Semaphore::new(MAX_CONCURRENT_POLLS) })
    }

    fn lock(&self) -> MutexGuard<'_, Option<BTreeMap<String, Entry>>> {
        self.entries.lock().ignore_poison()
    }

    fn take(&self, id: &str) -> Option<Entry> {
        self.lock().as_mut()?.remove(id)
    }

    /// Follows a response until its cost is known or it expires, and then calls `report` with its settlement.
    pub(in crate::server) fn insert(
        self: &Arc<Self>,
        background: Background,
        poller: Option<Arc<Poller>>,
        report: impl FnOnce(Settlement) + Send + 'static,
    ) {
        let id = background.id().to_owned();
        let pending = Arc::downgrade(self);
        let left = MAX_AGE.saturating_sub(background.age());
        let polling = poller.clone();
        let expiry = async move {
            tokio::select! {
                biased;
                () = until_lost(&pending, &id) => {}
                _ = timeout(left, keep_polling(&pending, &id, polling)) => {}
            }
            drop(pending.upgrade().and_then(|pending| pending.take(&id)));
        };
        let timer = Handle::try_current().ok().map(|runtime| runtime.spawn(expiry).abort_handle());

        let entry = Entry {
            background,
            poller,
            is_stored: false,
            report: Some(Box::new(report)),
            timer,
            last_seen: Instant::now(),
        };

        // After shutdown, or without room, the entry is dropped, which reports it at once.
        if let Some(entries) = self.lock().as_mut()
            && entries.len() < MAX_PENDING
        {
            entries.insert(entry.background.id().to_owned(), entry);
        }
    }

    pub(in crate::server) fn contains(&self, id: &str) -> bool {
        self.lock().as_ref().is_some_and(|entries| entries.contains_key(id))
    }

    /// Settles a response if this poll's JSON shows its final cost.
    pub(in crate::server) fn polled(&self, id: &str, json: &[u8], report: Report) {
        if let Some(outcome) = Background::outcome(json, report)
            && let Some(mut entry) = self.take(id)
        {
            entry.background.correct(outcome, json, report);
        } else if Background::is_running(json)
            && let Some(entry) = self.lock().as_mut().and_then(|entries| entries.get_mut(id))
        {
            entry.last_seen = Instant::now();
        }
    }

    /// Polls every response once more, and returns those that are still running. Any later one keeps its bound at once.
    pub(in crate::server) async fn close(&self) -> Vec<Entry> {
        let with_poller = |(id, entry): (&String, &Entry)| Some((id.clone(), entry.poller.clone()?));
        let all: Vec<_> = self.lock().iter().flatten().filter_map(with_poller).collect();

        let polls = stream::iter(all).for_each_concurrent(MAX_CONCURRENT_POLLS, |(id, poller)| async move {
            poller.poll(&id, |json, report| self.polled(&id, json, report)).await;
        });
        let _ = timeout(LAST_POLL, polls).await;

        self.lock().take().unwrap_or_default().into_values().collect()
    }
}

/// Waits until no poll has shown a response for [`MAX_WAIT`].
async fn until_lost(pending: &Weak<Pending>, id: &str) {
    let unseen = || Some(pending.upgrade()?.lock().as_ref()?.get(id)?.last_seen.elapsed());

    let mut left = MAX_WAIT;
    while !left.is_zero() {
        sleep(left).await;
        left = MAX_WAIT.saturating_sub(unseen().unwrap_or(MAX_WAIT));
    }
}

/// Polls a response until its entry is dropped, which aborts the task.
async fn keep_polling(pending: &Weak<Pending>, id: &str, poller: Option<Arc<Poller>>) {
    let Some(poller) = poller else { return std::future::pending().await };

    let began = Instant::now();
    loop {
        sleep((began.elapsed() / 2).clamp(MIN_INTERVAL, MAX_INTERVAL)).await;
        let Some(pending) = pending.upgrade() else { return };

        let _turn = pending.polls.acquire().await;
        let _ = timeout(MAX_INTERVAL, poller.poll(id, |json, report| pending.polled(id, json, report))).await;
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        if let Some(timer) = &self.timer {
            timer.abort();
        }

        unsettled::log(&self.background, self.is_stored);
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
