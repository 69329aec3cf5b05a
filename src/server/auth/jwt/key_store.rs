//! The latest signing keys of one issuer, and the background task that fetches them.
//!
//! Invariants: only that task fetches, so there is at most one fetch at a time. A request waits only if its key is
//! not known, and only until a fetch that began after it has ended.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::key_set::KeySet;
use super::rejection::Rejection;
use crate::config::model::issuers::KeySource;
use crate::telemetry::IssuerState;

const URL_INTERVAL: Duration = Duration::from_secs(600);
/// The same as for the other files that a pod reloads.
const FILE_INTERVAL: Duration = Duration::from_secs(5);

/// The delay after a failed fetch doubles from the first of these to the second.
const FIRST_RETRY: Duration = Duration::from_secs(1);
const MAX_RETRY: Duration = Duration::from_secs(15);

/// The minimum time between two fetches that requests cause.
const REQUEST_INTERVAL: Duration = Duration::from_secs(10);

/// How long keys stay valid if they cannot be fetched again.
const MAX_AGE: Duration = Duration::from_secs(24 * 3_600);

const MAX_WITHDRAWN: usize = 100;

/// Dropping the store ends its task.
pub(super) struct KeyStore {
    state: watch::Sender<State>,
    status: IssuerState,
    task: Option<AbortHandle>,
}

#[derive(Default)]
struct State {
    /// The keys, and when they were last fetched.
    keys: Option<(Arc<KeySet>, Instant)>,
    /// Whether a fetch is running or about to start.
    is_fetching: bool,
    /// The number of fetches that have ended.
    fetches: u64,
    /// When a request last caused a fetch.
    requested: Option<Instant>,
    has_failed: bool,
    /// The ids of the latest keys that the issuer has stopped publishing.
    withdrawn: Vec<String>,
}

impl State {
    fn valid_keys(&self) -> Option<&Arc<KeySet>> {
        self.keys.as_ref().filter(|(_, fetched)| fetched.elapsed() < MAX_AGE).map(|(keys, _)| keys)
    }
}

/// Returns the time between two fetches from a source.
pub(super) const fn interval(source: &KeySource) -> Duration {
    if matches!(source, KeySource::File(_)) { FILE_INTERVAL } else { URL_INTERVAL }
}

impl KeyStore {
    /// Starts calling `fetch` on the runtime. Without a runtime, the store never has keys.
    pub(super) fn start<F>(
        issuer: &str,
        interval: Duration,
        fetch: impl Fn() -> F + Send + 'static,
        runtime: Option<&Handle>,
    ) -> Self
    where
        F: Future<Output = Result<KeySet, String>> + Send + 'static,
    {
        let state = watch::Sender::new(State { is_fetching: runtime.is_some(), ..State::default() });
        let status = IssuerState::new(issuer);

        let refresh = Refresh { state: state.clone(), status: status.clone() };
        let task = runtime.map(|runtime| runtime.spawn(refresh.run(interval, fetch)).abort_handle());
        Self { state, status, task }
    }

    pub(super) fn status(&self) -> IssuerState {
        self.status.clone()
    }

    /// Returns whether these are still the issuer's keys.
    pub(super) fn is_current(&self, keys: &Arc<KeySet>) -> bool {
        self.state.borrow().valid_keys().is_some_and(|current| Arc::ptr_eq(current, keys))
    }

    /// Returns the keys that decide about a JWT with this key id.
    ///
    /// # Errors
    /// If the issuer may have such a key, but cannot be asked now.
    pub(super) async fn keys(&self, id: Option<&str>) -> Result<Arc<KeySet>, Rejection> {
        let is_withdrawn = |state: &State| id.is_none_or(|id| state.withdrawn.iter().any(|old| old == id));
        // A fetch that is already running may predate the key.
        let stale = self.read(|state| state.fetches + u64::from(state.is_fetching));

        loop {
            self.fetch(id).await;

            let (keys, has_failed) = self.read(|state| (state.valid_keys().cloned(), state.has_failed));
            let keys = keys.ok_or(Rejection::IssuerUnavailable)?;
            // An unknown id is final if its key was withdrawn, or if a fetch begun after this request lacks it.
            if keys.has(id) || self.read(|state| is_withdrawn(state) || (state.fetches > stale && !has_failed)) {
                return Ok(keys);
            }
            if has_failed {
                return Err(Rejection::IssuerUnavailable);
            }

            // Wait until requests may cause another fetch.
            if let Some(requested) = self.read(|state| if state.is_fetching { None } else { state.requested }) {
                tokio::time::sleep_until(requested + REQUEST_INTERVAL).await;
            }
        }
    }

    fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.state.borrow())
    }

    /// If no key has this id, waits for the running fetch, or for a new one if that is allowed.
    async fn fetch(&self, id: Option<&str>) {
        let mut awaited = None;
        self.state.send_if_modified(|state| {
            if state.valid_keys().is_some_and(|keys| keys.has(id)) || self.task.is_none() {
                return false;
            }

            let starts = !state.is_fetching && state.requested.is_none_or(|at| at.elapsed() >= REQUEST_INTERVAL);
            if starts {
                state.is_fetching = true;
                state.requested = Some(Instant::now());
            }
            awaited = state.is_fetching.then_some(state.fetches);
            starts
        });

        if let Some(fetches) = awaited {
            // This cannot fail, because `self` has a sender.
            let _ = self.state.subscribe().wait_for(|state| state.fetches > fetches).await;
        }
    }
}

impl Drop for KeyStore {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

/// The background task.
struct Refresh {
    state: watch::Sender<State>,
    status: IssuerState,
}

impl Refresh {
    async fn run<F: Future<Output = Result<KeySet, String>>>(self, interval: Duration, fetch: impl Fn() -> F) {
        let mut requests = self.state.subscribe();
        let mut retry = FIRST_RETRY;

        loop {
            let fetching = fetch();
            let succeeded = self.apply(fetching.await);

            let delay = if succeeded { interval } else { retry.min(interval) };
            retry = if succeeded { FIRST_RETRY } else { MAX_RETRY.min(2 * retry) };

            // A request ends the delay early by setting `is_fetching`.
            let _ = tokio::time::timeout(delay, requests.wait_for(|state| state.is_fetching)).await;
            self.state.send_modify(|state| state.is_fetching = true);
        }
    }

    /// Publishes the result of a fetch, and returns whether it has usable keys. Only changes are logged.
    fn apply(&self, fetched: Result<KeySet, String>) -> bool {
        let failing = match &fetched {
            Ok(keys) if keys.usable() > 0 => None,
            // These keys still replace the earlier ones, which the issuer has withdrawn.
            Ok(_) => {
                Some("its key set has no RSA (2,048 to 8,192 bits), P-256, P-384 or Ed25519 signing key".to_owned())
            }
            Err(why) => Some(why.clone()),
        };

        let mut status = self.status.lock();
        let before = status.clone();
        status.failing = failing;

        let mut has_changed = false;
        self.state.send_modify(|state| {
            state.has_failed = fetched.is_err();
            if let Ok(keys) = fetched {
                let gone = state.keys.iter().flat_map(|(known, _)| known.ids()).filter(|id| !keys.has(Some(id)));
                state.withdrawn.splice(..0, gone.map(str::to_owned));
                state.withdrawn.truncate(MAX_WITHDRAWN);

                // Unchanged keys keep their identity, so that cached JWTs stay valid.
                let same = state.keys.take().map(|(known, _)| known).filter(|known| **known == keys);
                has_changed = same.is_none();
                state.keys = Some((same.unwrap_or_else(|| Arc::new(keys)), Instant::now()));
                let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
                status.fetched_unix_ms = u64::try_from(now.as_millis()).ok();
            }

            status.keys = state.valid_keys().map_or(0, |keys| keys.usable());
            state.is_fetching = false;
            state.fetches += 1;
        });

        let after = status.clone();
        drop(status);

        let issuer = &after.issuer;
        let keys = after.keys;
        match after.problem() {
            problem @ Some(_) if problem == before.problem() => {}
            Some(problem) => tracing::warn!(event = "issuer_failing", issuer, "{problem}"),
            None if has_changed || before.failing.is_some() => {
                tracing::info!(event = "issuer_keys", issuer, keys, "loaded the signing keys of issuer {issuer}");
            }
            None => {}
        }

        after.failing.is_none()
    }
}
