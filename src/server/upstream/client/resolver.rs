//! Name resolution that falls back to a host's last addresses while DNS fails or hangs.
//!
//! Invariants: a host has one lookup at a time, and any answer replaces the last one, also if it says that the name is gone.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hyper_util::client::legacy::connect::dns::Name;
use tokio::sync::SetOnce;
use tokio::time::{Instant, timeout_at};

use crate::cluster::socket::unexplained_lookup;
use crate::poison::IgnorePoison;
use crate::telemetry::Notices;

/// How long after its answer an address may be used. Later, it may belong to somebody else.
const MAX_AGE: Duration = Duration::from_secs(3_600);

/// How long a connection waits for a lookup if the last addresses can be used instead.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// How `getaddrinfo` describes a server's failure, in glibc, musl and macOS. The standard library keeps only that text.
const TEMPORARY: [&str; 3] = ["temporary failure", "try again", "non-recoverable"];

type Addresses = Vec<SocketAddr>;
type Lookup = Arc<SetOnce<Result<Addresses, String>>>;

/// Cheap to clone. Hosts come only from the configuration, so there are few.
#[derive(Clone)]
pub(in crate::server) struct Resolver {
    hosts: Arc<Mutex<BTreeMap<String, Host>>>,
    /// The hosts whose last addresses are in use, each with the reason.
    failing: Arc<Notices>,
    max_wait: Duration,
}

#[derive(Default)]
struct Host {
    last: Option<(Instant, Addresses)>,
    running: Option<(Instant, Lookup)>,
    /// The number of connections that have used the last answer.
    turns: usize,
}

impl Resolver {
    pub(in crate::server) fn new(failing: Arc<Notices>) -> Self {
        Self { hosts: Arc::default(), failing, max_wait: MAX_WAIT }
    }

    /// Leaves a connection with this timeout enough time to use the last addresses.
    pub(super) fn within(self, timeout: Duration) -> Self {
        Self { max_wait: MAX_WAIT.min(timeout / 2), ..self }
    }

    fn hosts(&self) -> MutexGuard<'_, BTreeMap<String, Host>> {
        self.hosts.lock().ignore_poison()
    }

    /// Returns the addresses in the order in which one connection should try them.
    ///
    /// The first connection after an answer keeps its order, which may be a preference. Those that share it
    /// start at the following addresses, or a burst of connections would all reach one server.
    async fn resolve(&self, host: &str, query: BoxFuture<'static, io::Result<Addresses>>) -> Result<Addresses, String> {
        let mut addresses = self.answer(host, query).await?;

        let mut hosts = self.hosts();
        let host = hosts.entry(host.to_owned()).or_default();
        rotate(&mut addresses, host.turns);
        host.turns = host.turns.wrapping_add(1);

        Ok(addresses)
    }

    /// Runs `query` unless a lookup of this host is running. Falls back to the last addresses if DNS fails or is slow.
    async fn answer(&self, host: &str, query: BoxFuture<'static, io::Result<Addresses>>) -> Result<Addresses, String> {
        let start = || {
            let lookup = Lookup::default();
            let result = Arc::clone(&lookup);
            // A late answer must be recorded even if no connection waits for it.
            tokio::spawn(self.clone().look_up(host.to_owned(), query).map(move |answer| result.set(answer)));
            (Instant::now(), lookup)
        };
        let (began, lookup) =
            self.hosts().entry(host.to_owned()).or_default().running.get_or_insert_with(start).clone();

        let why = match timeout_at(began + self.max_wait, lookup.wait()).await.cloned() {
            Ok(Ok(addresses)) => return Ok(addresses),
            Ok(Err(why)) => why,
            Err(_) => "no answer in time".to_owned(),
        };

        let last = self.hosts().get(host).and_then(|known| known.last.clone()).filter(|(at, _)| at.elapsed() < MAX_AGE);
        // Without addresses to fall back to, wait for the lookup however long it takes.
        let Some((_, addresses)) = last else {
            self.failing.remove(host);
            return lookup.wait().await.clone();
        };

        self.failing.record([host, &why]);
        Ok(addresses)
    }

    /// Runs a query and stores its answer. A temporary failure keeps the last addresses, and any other removes them.
    async fn look_up(
        self,
        name: String,
        query: BoxFuture<'static, io::Result<Addresses>>,
    ) -> Result<Addresses, String> {
        let answer = query.await;

        let mut hosts = self.hosts();
        let host = hosts.entry(name.clone()).or_default();
        host.running = None;
        if !answer.as_ref().is_err_and(is_temporary) {
            host.last = answer.as_ref().ok().map(|addresses| (Instant::now(), addresses.clone()));
            host.turns = 0;
            self.failing.remove(&name);
        }

        answer.map_err(|error| match unexplained_lookup(&error) {
            Some(better) => better.to_string(),
            None => error.to_string(),
        })
    }
}

/// Rotates the addresses of each family. The preferred family stays first, and the other is its fallback.
fn rotate(addresses: &mut [SocketAddr], turns: usize) {
    let prefers_ipv4 = addresses.first().is_some_and(SocketAddr::is_ipv4);
    addresses.sort_by_key(|address| address.is_ipv4() != prefers_ipv4);

    for family in addresses.chunk_by_mut(|a, b| a.is_ipv4() == b.is_ipv4()) {
        family.rotate_left(turns % family.len());
    }
}

fn is_temporary(error: &io::Error) -> bool {
    let text = error.to_string().to_ascii_lowercase();
    error.raw_os_error().is_some() || TEMPORARY.iter().any(|phrase| text.contains(phrase))
}

impl tower::Service<Name> for Resolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = String;
    type Future = BoxFuture<'static, Result<Self::Response, String>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), String>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let query = tokio::net::lookup_host((name.to_string(), 0)).map(|found| found.map(Iterator::collect)).boxed();
        let resolver = self.clone();
        async move { resolver.resolve(name.as_str(), query).await.map(Vec::into_iter) }.boxed()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn connections_that_share_an_answer_start_at_different_addresses() {
        let resolver = Resolver::new(Arc::default());
        let ports = async |answer: Result<[&str; 5], &str>| {
            let found = answer.map(|all| all.map(|it| it.parse().unwrap()).to_vec()).map_err(io::Error::other);
            let query = sleep(Duration::from_millis(20)).map(|()| found).boxed();
            Vec::from_iter(resolver.resolve("llm.test", query).await.unwrap().iter().map(SocketAddr::port))
        };
        let answer = Ok(["[::1]:1", "127.0.0.1:8", "[::1]:2", "[::1]:3", "127.0.0.1:9"]);

        let mut burst = futures_util::future::join_all([ports(answer), ports(answer), ports(answer)]).await;
        burst.sort();
        assert_eq!(burst, [[1, 2, 3, 8, 9], [2, 3, 1, 9, 8], [3, 1, 2, 8, 9]]);

        assert_eq!(ports(answer).await, [1, 2, 3, 8, 9], "a new answer keeps its order");
        assert_eq!(ports(Err("Try again")).await, [2, 3, 1, 9, 8], "the last answer is shared too");
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_addresses_serve_until_an_answer_or_their_age_replaces_them() {
        let resolver = Resolver::new(Arc::default());
        let (fails, is_gone) = (Err("Temporary failure in name resolution"), Err("Name or service not known"));
        // The seconds before the query and until its answer, that answer's port, the port used, and whether it is reported.
        for (pause, takes, answer, used, is_reported) in [
            (0, 0, fails, None, false),
            (0, 5, Ok(1), Some(1), false),
            (0, 0, fails, Some(1), true),
            (0, 0, Ok(2), Some(2), false),
            (0, 10, Ok(3), Some(2), true),
            (0, 0, Ok(9), Some(2), true),
            (10, 0, fails, Some(3), true),
            (3_600, 0, fails, None, false),
            (0, 0, Ok(4), Some(4), false),
            (0, 0, is_gone, None, false),
            (0, 0, fails, None, false),
        ] {
            sleep(Duration::from_secs(pause)).await;
            let found = answer.map(|port| vec![SocketAddr::from(([127, 0, 0, 1], port))]).map_err(io::Error::other);
            let query = sleep(Duration::from_secs(takes)).map(|()| found).boxed();
            let port = resolver.resolve("llm.test", query).await.ok().map(|addresses| addresses[0].port());
            assert_eq!((port, !resolver.failing.list(|_, _| ()).is_empty()), (used, is_reported), "{answer:?}");
        }
    }
}
