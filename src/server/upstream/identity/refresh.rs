//! Background refresh of one credential, the same for every source.
//!
//! A credential is replaced halfway through its lifetime, or early if an upstream rejects it. While refreshes fail, the
//! last one stays in use until shortly before it expires.

use std::sync::Arc;
use std::time::Duration;

use axum::http::{Request, Response, StatusCode};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until};

use super::credential::{Credential, Fetched};
use crate::telemetry::ReloadState;

/// The shortest time between two scheduled fetches, and the first delay after a failure.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// The delay after a failure doubles up to this.
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// Minimum interval between early fetches triggered by an upstream rejecting the credential.
const REJECTION_INTERVAL: Duration = Duration::from_secs(10);

/// A credential is dropped this long before it expires, or 10% of its lifetime if that is less. A request that has it
/// may still have to wait for a connection.
const EXPIRY_MARGIN: Duration = Duration::from_secs(30);

/// A credential in use.
#[derive(Debug)]
pub(in crate::server) struct Lease {
    credential: Credential,
    usable_until: Option<Instant>,
    rejected: Notify,
}

impl Lease {
    /// Returns whether [`Lease::authorize`] needs the body's digest.
    pub(in crate::server) fn signs(&self) -> bool {
        matches!(self.credential, Credential::Aws(_))
    }

    /// Adds the token or the signature. Returns `None` if the credential is not a valid header value.
    pub(in crate::server) fn authorize<B>(&self, request: &mut Request<B>, body_digest: &[u8]) -> Option<()> {
        self.credential.authorize(request, body_digest)
    }

    /// Requests an early refresh if the upstream rejected this credential.
    pub(in crate::server) fn observe<B>(&self, response: &Response<B>) {
        // AWS reports expired keys and tokens with 403.
        let is_aws =
            || matches!(self.credential, Credential::Aws(_)) || response.headers().contains_key("x-amzn-errortype");
        if response.status() == StatusCode::UNAUTHORIZED || (response.status() == StatusCode::FORBIDDEN && is_aws()) {
            self.rejected.notify_one();
        }
    }

    fn is_usable(&self) -> bool {
        self.usable_until.is_none_or(|until| Instant::now() < until)
    }
}

/// Both fields are `None` until the first fetch has ended.
#[derive(Debug, Default)]
struct Latest {
    lease: Option<Arc<Lease>>,
    error: Option<String>,
}

/// A credential that is refreshed for as long as this value or a clone of it exists.
#[derive(Clone, Debug)]
pub(super) struct Refreshed {
    latest: watch::Receiver<Latest>,
}

/// The settings of one refresh task.
pub(super) struct Refresh {
    /// The name of the source, for `state` and for errors.
    pub(super) name: String,
    /// The longest time between two fetches.
    pub(super) max_interval: Duration,
    /// Receives the result of each fetch.
    pub(super) state: ReloadState,
}

impl Refreshed {
    pub(super) fn spawn<F>(refresh: Refresh, fetch: impl FnMut() -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<Fetched, String>> + Send + 'static,
    {
        let (sender, latest) = watch::channel(Latest::default());
        tokio::spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                () = refresh.run(&sender, fetch) => {}
            }
        });
        Self { latest }
    }

    /// Returns the current credential, or why there is none. Waits only for the first fetch.
    pub(super) async fn lease(&self) -> Result<Arc<Lease>, String> {
        let mut latest = self.latest.clone();
        let latest = latest.wait_for(|latest| latest.lease.is_some() || latest.error.is_some()).await;
        let latest = latest.map_err(|_| "token: the refresh task has ended")?;

        let lease = latest.lease.as_ref().filter(|lease| lease.is_usable()).cloned();
        lease.ok_or_else(|| latest.error.clone().unwrap_or_else(|| "token: expired, and no new one has arrived".into()))
    }
}

impl Refresh {
    async fn run<F>(&self, latest: &watch::Sender<Latest>, mut fetch: impl FnMut() -> F)
    where
        F: Future<Output = Result<Fetched, String>>,
    {
        let mut backoff = MIN_INTERVAL;
        let mut next_early_fetch = Instant::now();

        loop {
            let started = Instant::now();
            let fetched = fetch().await.and_then(|fetched| match fetched.lifetime {
                Some(Duration::ZERO) => {
                    Err(format!("{}: the credential has already expired. Check its source and the clock", self.name))
                }
                _ => Ok(fetched),
            });

            let delay = match fetched {
                Ok(fetched) => {
                    backoff = MIN_INTERVAL;
                    let half = fetched.lifetime.map_or(Duration::MAX, |lifetime| lifetime / 2);
                    self.publish(latest, fetched, started);
                    half.clamp(MIN_INTERVAL, self.max_interval)
                }
                Err(why) => {
                    self.report(latest, format!("token: {why}"));
                    let delay = backoff;
                    backoff = MAX_BACKOFF.min(backoff * 2);
                    delay
                }
            };

            // Only the current lease is watched, so late rejections of an earlier one cause no fetch.
            let lease = latest.borrow().lease.clone();
            let rejection = async {
                lease?.rejected.notified().await;
                sleep_until(next_early_fetch).await;
                Some(())
            };
            tokio::select! {
                () = sleep_until(Instant::now() + delay) => {}
                Some(()) = rejection => next_early_fetch = Instant::now() + REJECTION_INTERVAL,
            }
        }
    }

    fn publish(&self, latest: &watch::Sender<Latest>, fetched: Fetched, started: Instant) {
        let usable_for = fetched.lifetime.map(|lifetime| lifetime - EXPIRY_MARGIN.min(lifetime / 10));
        // The lifetime counts from the start of the fetch, because the credential may have been issued that early.
        let usable_until = usable_for.and_then(|usable_for| started.checked_add(usable_for));
        let lease = Lease { credential: fetched.credential, usable_until, rejected: Notify::new() };

        self.state.accept();
        let was_failing = latest.send_replace(Latest { lease: Some(Arc::new(lease)), error: None }).error.is_some();
        if was_failing {
            tracing::info!(event = "token_recovered", source = self.name, "credential refresh works again");
        }
    }

    /// Publishes a failed fetch, and keeps the last credential. A repeated error is logged only once.
    fn report(&self, latest: &watch::Sender<Latest>, why: String) {
        if latest.borrow().error.as_ref() != Some(&why) {
            tracing::warn!(event = "token_failing", %why, "credential refresh failed: {why}");
        }

        self.state.reject(&self.name, why.clone());
        latest.send_modify(|latest| latest.error = Some(why));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};

    use tokio::time::sleep;

    use super::*;

    /// A source of numbered tokens.
    #[derive(Default)]
    struct Source {
        fetches: AtomicU32,
        is_down: AtomicBool,
    }

    fn token(lifetime: Option<u64>) -> (Refreshed, Arc<Source>) {
        let source = Arc::new(Source::default());
        let shared = Arc::clone(&source);
        let fetch = move || {
            let number = shared.fetches.fetch_add(1, SeqCst) + 1;
            let credential = Credential::bearer(&number.to_string()).unwrap();
            let fetched = Fetched { credential, lifetime: lifetime.map(Duration::from_secs) };
            std::future::ready(if shared.is_down.load(SeqCst) { Err("down".into()) } else { Ok(fetched) })
        };
        let refresh =
            Refresh { name: "n".into(), max_interval: Duration::from_secs(3_000), state: ReloadState::default() };
        (Refreshed::spawn(refresh, fetch), source)
    }

    async fn after(seconds: u64, token: &Refreshed) -> Result<String, String> {
        sleep(Duration::from_secs(seconds)).await;
        let mut request = Request::new(());
        token.lease().await?.authorize(&mut request, b"").unwrap();
        Ok(request.headers()["authorization"].to_str().unwrap().replace("Bearer ", ""))
    }

    fn response(status: u16) -> Response<()> {
        Response::builder().status(status).body(()).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn refreshes_at_half_lifetime_and_survives_failures_until_expiry() {
        let (token, source) = token(Some(3_600));
        assert_eq!(after(1_799, &token).await.unwrap(), "1");
        assert_eq!(after(2, &token).await.unwrap(), "2");
        source.is_down.store(true, SeqCst);
        assert_eq!(after(3_560, &token).await.unwrap(), "2");
        assert_eq!(after(10, &token).await.unwrap_err(), "token: down");
        assert!((170..190).contains(&source.fetches.load(SeqCst)), "one attempt every 10 s");
        source.is_down.store(false, SeqCst);
        assert!(after(11, &token).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_credential_without_a_lifetime_survives_failures() {
        let (token, source) = token(None);
        assert_eq!(after(0, &token).await.unwrap(), "1");
        source.is_down.store(true, SeqCst);
        assert_eq!(after(10_000, &token).await.unwrap(), "1");
    }

    #[tokio::test(start_paused = true)]
    async fn an_expired_credential_is_never_used() {
        assert!(after(0, &token(Some(0)).0).await.unwrap_err().contains("already expired"));
    }

    #[tokio::test(start_paused = true)]
    async fn rejections_cause_at_most_one_fetch_in_ten_seconds() {
        let (token, source) = token(Some(3_600));
        let first = token.lease().await.unwrap();
        [200, 403, 429, 500].into_iter().for_each(|status| first.observe(&response(status)));
        assert_eq!(after(1, &token).await.unwrap(), "1");
        first.observe(&response(401));
        assert_eq!(after(1, &token).await.unwrap(), "2");
        first.observe(&response(401));
        assert_eq!(after(60, &token).await.unwrap(), "2", "the rejected token was already replaced");
        for _ in 0..550 {
            token.lease().await.unwrap().observe(&response(401));
            sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(source.fetches.load(SeqCst), 2 + 6);
    }

    #[tokio::test(start_paused = true)]
    async fn refresh_stops_when_last_handle_is_dropped() {
        let (token, source) = token(Some(60));
        token.lease().await.unwrap();
        drop(token);
        sleep(Duration::from_secs(600)).await;
        assert_eq!(source.fetches.load(SeqCst), 1);
    }
}
