//! Peer discovery: finding the other replicas, and evidence that one is dead. docs/internals/algorithm.md section 1
//! calls this the *directory*.
//!
//! Discovery only reports results. The roster, which tracks the fleet's membership, decides what follows from them.
//!
//! Invariant: an address list is always one complete lookup result, never a partial one. With several DNS names it is
//! their union, and the roster also gets each name's own result.

mod dns;
#[cfg(feature = "kube")]
pub mod kube;
mod list;
mod names;
mod scripted;
mod seeds;

use std::fmt;
use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::time::Instant;

pub use self::dns::{Dns, LOOKUP_EVERY, LOOKUP_EVERY_JOINING, LOOKUP_TIMEOUT};
pub use self::list::{List, Nowhere};
pub use self::scripted::Scripted;
pub use self::seeds::{SeedError, Seeds};

use super::socket::{Net, canonical};
#[doc(inline)]
pub use crate::ledger::{Directory, Gone, Proof};
use crate::ledger::{NameAnswer, Timestamp};

/// Maximum number of addresses used from a lookup or a static list. This is the bound on the number of replicas, |U|,
/// in docs/internals/algorithm.md section 1.
pub const MAX_LISTED: usize = 4_096;

/// A source of replica addresses: a DNS name ([`Dns`]), a static list ([`List`]), none ([`Nowhere`]), a test script
/// ([`Scripted`]), or a platform API.
///
/// Results must be accurate. In addition, a replica must be listed before its process does a lookup, or else a result
/// that lacks it must not count. This guarantees that of any two replicas, at least one sees the other.
#[async_trait]
pub trait Discovery: fmt::Debug + Send + Sync + 'static {
    /// Returns how to interpret the address lists. With [`Directory::Static`] they are always complete. With
    /// [`Directory::Name`] a list counts only if it contains this replica's address, and an address that stays missing
    /// is considered dead. The return value must never change.
    fn directory(&self) -> Directory;

    /// Returns the delay between a result and the next lookup, or `None` if no more lookups are needed. `settled` is
    /// true if the last result listed this replica and every listed address has replied.
    fn every(&self, settled: bool) -> Option<Duration>;

    /// Performs one lookup. `now` is the replica's clock. An implementation that watches instead of polling returns
    /// zero from [`Discovery::every`] and waits here until something changes.
    ///
    /// # Errors
    /// Returns why the lookup failed and how to fix it. The operator sees this until a lookup succeeds.
    ///
    /// # Cancel safety
    /// Not required. The future is polled to completion unless the replica shuts down.
    async fn ask(&self, now: Timestamp) -> Result<Answer, Unanswered>;

    /// Returns since when and why a fallback source is in use, if one is. This is only shown to the operator: lookups
    /// still succeed, so nothing is blocked.
    fn fallback(&self) -> Option<Fallback> {
        None
    }

    /// Returns any address in the fleet, or `None` if none is known. A replica that listens on all interfaces uses it
    /// to find which local address its peers can reach.
    ///
    /// # Errors
    /// If the lookup fails.
    async fn towards(&self) -> io::Result<Option<SocketAddr>> {
        Ok(None)
    }

    /// Receives an address of the IP family that this replica gossips in, before the first lookup. A source that has
    /// both an IPv4 and an IPv6 address for each replica must list only one of them.
    #[doc(hidden)]
    fn prefer_family_of(&self, _own: IpAddr) {}

    /// Returns each DNS name's part of the latest result, if there are several names.
    #[doc(hidden)]
    fn names(&self) -> Vec<NameAnswer> {
        Vec::new()
    }
}

/// The result of a discovery lookup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Answer {
    /// The addresses of all replicas, including this one, or `None` if this result has no address list. Addresses
    /// beyond [`MAX_LISTED`] are ignored.
    pub listed: Option<Vec<SocketAddr>>,
    /// Replicas that are confirmed dead. A false entry can let the fleet exceed a limit by up to one share per window.
    pub gone: Vec<Gone>,
}

impl Answer {
    /// Returns a result that lists these addresses and confirms no replica dead.
    pub fn listing(addrs: impl IntoIterator<Item = SocketAddr>) -> Self {
        Self { listed: Some(addrs.into_iter().collect()), gone: Vec::new() }
    }

    /// Returns a result that confirms these replicas dead and has no address list.
    pub fn gone(gone: impl IntoIterator<Item = Gone>) -> Self {
        Self { listed: None, gone: gone.into_iter().collect() }
    }
}

/// Why a discovery lookup failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{why}; {resolve}")]
pub struct Unanswered {
    /// What happened.
    pub why: String,
    /// The command or change that resolves it.
    pub resolve: String,
}

/// Describes the fallback that discovery uses while its primary source is unavailable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fallback {
    /// When the fallback began, by the replica's clock.
    pub since: Timestamp,
    /// The most recent failure of the primary source.
    pub why: String,
    /// The source that is used instead, and its drawbacks.
    pub meanwhile: String,
    /// The command or change that resolves it.
    pub resolve: String,
}

/// Returns the address to advertise when none is configured. This is the bound address, unless that is a wildcard. Then
/// it is the local address of a socket connected to a fleet member. No packet is sent.
///
/// # Errors
/// If no fleet member is known, or there is no route to it.
pub(crate) async fn advertised<N: Net>(
    net: &N,
    discovery: &dyn Discovery,
    bound: SocketAddr,
) -> io::Result<SocketAddr> {
    if !bound.ip().is_unspecified() {
        return Ok(canonical(bound));
    }
    if discovery.directory() == Directory::Alone {
        return Ok(([127, 0, 0, 1], bound.port()).into());
    }

    // Unlike `[::]`, `0.0.0.0` receives only one family.
    if bound.is_ipv4() {
        discovery.prefer_family_of(bound.ip());
    }
    let towards = discovery.towards().await?;
    let towards = towards.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "discovery returned no address"))?;
    if bound.is_ipv4() && canonical(towards).is_ipv6() {
        let problem = format!("discovery returned the IPv6 address {towards}, but {bound} receives only IPv4");
        return Err(io::Error::new(io::ErrorKind::AddrNotAvailable, problem));
    }

    let ip = net.local_ip_towards(towards).await?;
    Ok(SocketAddr::new(ip.to_canonical(), bound.port()))
}

/// Runs discovery lookups periodically.
pub(crate) struct DiscoveryPoller {
    discovery: Arc<dyn Discovery>,
    /// Maximum delay between lookups. A pod stops taking new shares if neither a lookup nor a peer has confirmed its
    /// membership for half of `absent_for`. Several lookups must fit into that time, in case one fails.
    max_delay: Duration,
    /// When the next lookup is due, or `None` if no more are needed.
    due: Option<Instant>,
    pending: Option<PendingLookup>,
}

/// A lookup in progress.
type PendingLookup = Pin<Box<dyn Future<Output = Result<Answer, Unanswered>> + Send>>;

impl DiscoveryPoller {
    /// Creates a poller whose first lookup is due immediately.
    pub(crate) fn new(discovery: Arc<dyn Discovery>, absent_for: Duration) -> Self {
        let due = (discovery.directory() != Directory::Alone).then(Instant::now);
        Self { discovery, max_delay: absent_for / 8, due, pending: None }
    }

    /// Waits for the next lookup result, with its addresses sorted and deduplicated. `clock` is read when the lookup
    /// starts.
    ///
    /// # Errors
    /// If the lookup failed. The next call starts another one.
    ///
    /// # Cancel safety
    /// If cancelled, the next call resumes the lookup in progress.
    pub(crate) async fn next(&mut self, clock: impl Fn() -> Timestamp) -> Result<Answer, Unanswered> {
        let Some(due) = self.due else {
            return std::future::pending().await;
        };
        tokio::time::sleep_until(due).await;

        let discovery = &self.discovery;
        let pending = self.pending.get_or_insert_with(|| {
            let discovery = Arc::clone(discovery);
            let now = clock();
            Box::pin(async move { discovery.ask(now).await })
        });
        let answer = pending.as_mut().await;
        self.pending = None;
        // Assume the shorter interval. The caller corrects that with `settled`, once it has applied the result.
        self.schedule_next(false);

        let mut answer = answer?;
        if let Some(addrs) = &mut answer.listed {
            for addr in addrs.iter_mut() {
                *addr = canonical(*addr);
            }
            addrs.sort_unstable();
            addrs.dedup();
            addrs.truncate(MAX_LISTED);
        }
        Ok(answer)
    }

    /// Returns the source of peer addresses that is polled.
    pub(crate) fn discovery(&self) -> &dyn Discovery {
        &*self.discovery
    }

    /// Switches to the slower lookup interval. Call this when the result listed this replica and every listed address
    /// has replied.
    pub(crate) fn settled(&mut self) {
        self.schedule_next(true);
    }

    fn schedule_next(&mut self, settled: bool) {
        self.due = self.discovery.every(settled).map(|every| Instant::now() + every.min(self.max_delay));
    }
}

impl fmt::Debug for DiscoveryPoller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DiscoveryPoller")
            .field("discovery", &self.discovery)
            .field("due", &self.due)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A discovery that returns immediately and has a lookup interval of five seconds.
    #[derive(Debug)]
    struct Name;

    #[async_trait]
    impl Discovery for Name {
        fn directory(&self) -> Directory {
            Directory::Name
        }

        fn every(&self, _: bool) -> Option<Duration> {
            Some(LOOKUP_EVERY)
        }

        async fn ask(&self, _: Timestamp) -> Result<Answer, Unanswered> {
            Ok(Answer::default())
        }
    }

    /// Returns the number of lookups made within `time`.
    async fn count_lookups(absent_for: Duration, time: Duration) -> usize {
        let mut poller = DiscoveryPoller::new(Arc::new(Name), absent_for);
        let end = Instant::now() + time;
        let mut answers = 0;
        while tokio::time::timeout_at(end, poller.next(|| Timestamp::ZERO)).await.is_ok() {
            poller.settled();
            answers += 1;
        }
        answers
    }

    #[tokio::test(start_paused = true)]
    async fn several_lookups_fit_into_half_of_absent_for() {
        assert_eq!(count_lookups(Duration::from_secs(6), Duration::from_millis(2_999)).await, 4);
        assert_eq!(count_lookups(Duration::from_secs(60), Duration::from_millis(29_999)).await, 6);
    }
}
