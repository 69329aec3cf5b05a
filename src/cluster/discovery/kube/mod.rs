//! Discovery through the Kubernetes API, with an optional fallback to the DNS name of a headless Service.
//!
//! Invariants: the first result comes from a consistent list, and no result is staler than the duration of one watch.
//! If the API server is unavailable and a DNS name is configured, discovery falls back to DNS and reports that.

mod api;
mod pods;
mod spec;

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex as StdMutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tracing::{debug, info, warn};

pub use self::api::KubeConfig;

use self::api::{Api, ApiError, Watch, WatchItem};
use self::pods::Pods;
use super::{Answer, Discovery, Dns, Fallback, LOOKUP_EVERY, LOOKUP_EVERY_JOINING, Unanswered};
use crate::cluster::socket::Net;
use crate::ledger::{Directory, Timestamp};
use crate::poison::IgnorePoison;

/// Delay before the API server is retried after a failure.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// Minimum interval between warnings that the API server is unavailable.
const WARN_EVERY: Duration = Duration::from_secs(600);

/// The consequences of the DNS fallback, for the log and the status.
const MEANWHILE: &str = "discovery uses only DNS (the headless name goes on alone): new pods are found within seconds, \
    but a crashed pod is confirmed dead only after it has been missing from DNS for gossip.absent_for";

/// How long to batch watch events before reporting them, because one pod update arrives as several events.
const DEBOUNCE: Duration = Duration::from_millis(50);

/// Entry point for the fuzz target. Parses `bytes` as a pod list, or else as watch lines up to the first invalid one,
/// and returns the resulting discovery result. `ask` uses the same parsers.
#[doc(hidden)]
pub fn read(bytes: &[u8], port: u16) -> Answer {
    let mut pods = Pods::new(port);
    if let Ok((list, _)) = api::read_list(bytes) {
        pods.list(list);
    }

    for line in bytes.split_inclusive(|byte| *byte == b'\n') {
        match api::read(line) {
            Ok(WatchItem::Event(event, _)) => _ = pods.apply(event),
            Ok(WatchItem::Bookmark(_) | WatchItem::End) => {}
            Err(_) => break,
        }
    }
    pods.answer()
}

/// Discovery that lists and watches the fleet's pods through the Kubernetes API.
pub struct Kube<N> {
    api: Api,
    dns: Option<Dns<N>>,
    port: u16,
    state: Mutex<WatchState>,
    /// Set while DNS is used instead of the API server. It has its own lock, because a lookup in progress holds the
    /// lock on `state` for seconds.
    fallback: StdMutex<Option<Fallback>>,
}

/// The known pods and the progress of the Kubernetes watch, kept between discovery lookups.
struct WatchState {
    pods: Pods,
    /// The latest resource version. `None` means that the pods must be listed first.
    version: Option<String>,
    watch: Option<Watch>,
    opened: Option<Instant>,
    /// After a failure, the time at which the API server is retried.
    retry_at: Option<Instant>,
    warned_at: Option<Instant>,
    /// Set once a result lists this replica and every listed address has replied. Lookups are slower from then on.
    joined: bool,
}

impl<N: Net> Kube<N> {
    /// Creates a discovery that watches pods through the API server, and resolves `host` through `net` while the API
    /// server is unavailable. All replicas gossip on UDP `port`.
    ///
    /// # Errors
    /// Returns the reason if the API server's CA file cannot be used.
    pub fn new(net: Arc<N>, host: &str, port: u16, config: KubeConfig) -> Result<Self, String> {
        Ok(Self { dns: Some(Dns::new(net, host, port)), ..Self::by_labels(port, config)? })
    }

    /// Creates a discovery without a DNS fallback. While the API server is unavailable, new pods are not discovered.
    ///
    /// # Errors
    /// Same as [`Kube::new`].
    pub fn by_labels(port: u16, config: KubeConfig) -> Result<Self, String> {
        let pods = Pods::new(port);
        let state = WatchState {
            pods,
            version: None,
            watch: None,
            opened: None,
            retry_at: None,
            warned_at: None,
            joined: false,
        };
        let state = Mutex::new(state);
        let fallback = StdMutex::default();
        Ok(Self { api: Api::new(config)?, dns: None, port, state, fallback })
    }

    /// Names the container that runs quotum in pods whose specification does not set `QUOTUM_CONTAINER`.
    #[cfg(feature = "pod")]
    pub(crate) fn in_container(mut self, name: Option<String>) -> Self {
        self.state.get_mut().pods.container = name;
        self
    }

    /// Waits for a relevant change, for at most the DNS lookup interval, and returns the current pods.
    async fn wait_for_pods(&self, state: &mut WatchState, now: Timestamp) -> Result<Answer, ApiError> {
        let started = Instant::now();
        state.pods.advance(now);
        self.watch(state).await?;
        state.pods.advance(now.plus(started.elapsed()));
        Ok(state.pods.answer())
    }

    /// Applies watch events until the pods' addresses or exits change, a terminating pod's grace period ends, or the
    /// lookup interval has passed. Lists the pods instead if there is no resource version to watch from.
    async fn watch(&self, state: &mut WatchState) -> Result<(), ApiError> {
        let every = if state.joined { LOOKUP_EVERY } else { LOOKUP_EVERY_JOINING };
        let every = state.pods.until_next_deadline().map_or(every, |deadline| deadline.min(every));

        let Some(version) = state.version.clone() else {
            let (pods, version) = self.api.list().await?;
            state.pods.list(pods);
            state.version = Some(version);
            return Ok(());
        };

        let mut until = Instant::now() + every;
        if state.watch.is_none() {
            state.watch = Some(self.api.watch(&version).await?);
            state.opened = Some(Instant::now());
            // End the fallback only once a watch is open. A service account may be allowed to list but not to watch.
            if let Some(Fallback { since, .. }) = self.lock_fallback().take() {
                state.warned_at = None;
                info!(
                    event = "discovery_restored",
                    since_unix_ms = since.unix_ms(),
                    "the Kubernetes API server is available again; watching pods instead of using DNS only"
                );
            }
        }

        let mut has_changed = false;
        loop {
            let Some(watch) = &mut state.watch else { return Ok(()) };
            let Ok(item) = tokio::time::timeout_at(until, watch.next()).await else {
                return Ok(());
            };
            match item {
                Ok(WatchItem::Event(event, version)) => {
                    state.version = Some(version);
                    if state.pods.apply(event) && !has_changed {
                        has_changed = true;
                        until = until.min(Instant::now() + DEBOUNCE);
                    }
                }
                Ok(WatchItem::Bookmark(version)) => state.version = Some(version),
                // The next lookup opens a new watch. If this one ended immediately, sleep first to avoid a busy loop.
                Ok(WatchItem::End) => {
                    state.watch = None;
                    if state.opened.is_some_and(|opened| opened.elapsed() < LOOKUP_EVERY_JOINING) {
                        tokio::time::sleep(LOOKUP_EVERY_JOINING).await;
                    }
                }
                Err(error) => {
                    state.watch = None;
                    return Err(error);
                }
            }
        }
    }

    /// Handles an API server failure: falls back to a DNS lookup, or returns the error if no DNS name is configured.
    async fn fall_back(&self, state: &mut WatchState, error: &ApiError, now: Timestamp) -> Result<Answer, Unanswered> {
        let resolve = self.api.remedy(error);
        state.watch = None;
        state.version = None;
        state.retry_at = Some(Instant::now() + RETRY_AFTER);

        let Some(dns) = &self.dns else {
            return Err(Unanswered { why: error.to_string(), resolve });
        };

        let since = {
            let mut fallback = self.lock_fallback();
            let since = fallback.as_ref().map_or(now, |fallback| fallback.since);
            *fallback =
                Some(Fallback { since, why: error.to_string(), meanwhile: MEANWHILE.into(), resolve: resolve.clone() });
            since
        };

        if state.warned_at.is_none_or(|warned_at| warned_at.elapsed() >= WARN_EVERY) {
            state.warned_at = Some(Instant::now());
            let since_unix_ms = since.unix_ms();
            warn!(
                event = "discovery_fell_back", %error, since_unix_ms, resolve,
                "cannot watch pods through the Kubernetes API, so {MEANWHILE}. To fix: {resolve}"
            );
        }

        dns.ask(now).await
    }

    fn lock_fallback(&self) -> MutexGuard<'_, Option<Fallback>> {
        // The value is always replaced as a whole, so a poisoned lock is harmless.
        self.fallback.lock().ignore_poison()
    }
}

#[async_trait]
impl<N: Net> Discovery for Kube<N> {
    fn directory(&self) -> Directory {
        Directory::Name
    }

    /// No delay is needed, because `ask` itself waits for a change.
    fn every(&self, settled: bool) -> Option<Duration> {
        if settled && let Ok(mut state) = self.state.try_lock() {
            state.joined = true;
        }
        Some(Duration::ZERO)
    }

    async fn ask(&self, now: Timestamp) -> Result<Answer, Unanswered> {
        let state = &mut *self.state.lock().await;
        // `every` is zero, so this sleep is what spaces out the lookups while the API server is unavailable.
        if state.retry_at.is_some_and(|until| Instant::now() < until) {
            tokio::time::sleep(LOOKUP_EVERY_JOINING).await;
            if let Some(dns) = &self.dns {
                return dns.ask(now).await;
            }
        }

        match self.wait_for_pods(state, now).await {
            Ok(answer) => Ok(answer),
            // Retry once: resume a broken watch, or list the pods again if the resource version has expired.
            Err(error) if state.version.is_some() && !matches!(error, ApiError::Refused { .. }) => {
                debug!(%error, "the pod watch ended; retrying");
                if matches!(error, ApiError::Expired) {
                    state.version = None;
                }
                match self.wait_for_pods(state, now).await {
                    Ok(answer) => Ok(answer),
                    Err(error) => self.fall_back(state, &error, now).await,
                }
            }
            Err(error) => self.fall_back(state, &error, now).await,
        }
    }

    fn fallback(&self) -> Option<Fallback> {
        self.lock_fallback().clone()
    }

    async fn towards(&self) -> io::Result<Option<SocketAddr>> {
        match &self.dns {
            Some(dns) => dns.towards().await,
            None => Ok(self.api.address()),
        }
    }

    fn prefer_family_of(&self, own: IpAddr) {
        if let Some(dns) = &self.dns {
            dns.prefer_family_of(own);
        }
        // Only a lookup holds the lock, and none has started.
        if let Ok(mut state) = self.state.try_lock() {
            state.pods.family = Some(own);
        }
    }
}

impl<N> fmt::Debug for Kube<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Kubernetes pods on port {} (API: {:?}, DNS fallback: {:?})", self.port, self.api, self.dns)
    }
}
