//! Test harness for a fleet of replicas over loopback UDP, with a manual clock and network partitions.
//!
//! Windows last one minute, and tests advance the clock that all replicas share. The harness keeps its own count of the
//! tokens used in each window, including by dead replicas, and asserts that it never exceeds the limit.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quotum::cluster::{Cluster, ClusterConfig, Datagrams, KeyRing, Net, Seeds, UdpDatagrams, UdpNet};
use quotum::ledger::{PeerStatus, ReplicaId, Timestamp};
use quotum::{Claim, Clock, Limiter, Policy, Quota};
use tokio::time::{Interval, MissedTickBehavior};

pub(crate) const LIMIT: u64 = 900;
const WINDOW_MS: u64 = 60_000;

/// Generous timeout that only keeps a failing test from hanging. It is shorter than a window.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The gossip interval.
const INTERVAL: Duration = Duration::from_millis(20);

/// Polling interval for conditions. Each poll also advances the test clock by this much.
const POLL_MS: u64 = 5;

/// A clock that only advances when the test advances it.
#[derive(Clone, Debug)]
struct TestClock(Arc<AtomicU64>);

impl TestClock {
    /// Starts one second into a window.
    fn new() -> Self {
        Self(Arc::new(AtomicU64::new(29_000_000 * WINDOW_MS + 1_000)))
    }

    fn advance(&self, ms: u64) {
        self.0.fetch_add(ms, Ordering::SeqCst);
    }

    fn window(&self) -> u64 {
        self.now().unix_ms() / WINDOW_MS
    }
}

impl Clock for TestClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(self.0.load(Ordering::SeqCst))
    }
}

/// Shared network state: the addresses of the headless Service, and the links that are cut.
#[derive(Debug, Default)]
struct Network {
    listed: Mutex<Vec<IpAddr>>,
    cut: Mutex<BTreeSet<(SocketAddr, SocketAddr)>>,
}

/// Loopback network with a pre-bound socket, so that its port cannot be taken.
#[derive(Debug)]
struct TestNet {
    socket: Mutex<Option<UdpSocket>>,
    network: Arc<Network>,
}

/// A socket that drops datagrams sent over a cut link.
#[derive(Debug)]
struct TestSocket {
    inner: UdpDatagrams,
    own: SocketAddr,
    network: Arc<Network>,
}

impl Net for TestNet {
    type Socket = TestSocket;

    async fn bind(&self, own: SocketAddr) -> io::Result<TestSocket> {
        let socket = self.socket.lock().unwrap().take().ok_or(io::ErrorKind::AddrInUse)?;
        Ok(TestSocket { inner: UdpDatagrams::from_std(socket)?, own, network: Arc::clone(&self.network) })
    }

    async fn lookup(&self, _: &str) -> io::Result<Vec<IpAddr>> {
        Ok(self.network.listed.lock().unwrap().clone())
    }

    async fn local_ip_towards(&self, peer: SocketAddr) -> io::Result<IpAddr> {
        UdpNet.local_ip_towards(peer).await
    }
}

impl Datagrams for TestSocket {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    async fn send_to(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        if self.network.cut.lock().unwrap().contains(&(self.own, to)) {
            return Ok(());
        }
        self.inner.send_to(datagram, to).await
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.inner.recv_from(buffer).await
    }

    fn try_recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.inner.try_recv_from(buffer)
    }
}

/// A running replica.
pub(crate) struct Pod {
    pub(crate) limiter: Limiter,
    pub(crate) cluster: Cluster,
    addr: SocketAddr,
}

impl Pod {
    pub(crate) fn has_share(&self) -> bool {
        self.limiter.status().has_share
    }

    pub(crate) fn peers(&self) -> Vec<PeerStatus> {
        self.limiter.status().peers.into_iter().filter(|peer| peer.gone.is_none()).collect()
    }

    pub(crate) fn reaches(&self, id: ReplicaId) -> bool {
        self.peers().iter().any(|peer| peer.id == id && peer.reachable)
    }
}

/// The running pods, their clock and network, and the tokens used in each window by all replicas, dead or alive.
pub(crate) struct Fleet {
    clock: TestClock,
    network: Arc<Network>,
    seeds: Seeds,
    pub(crate) pods: Vec<Pod>,
    used: BTreeMap<u64, u64>,
    limit: u64,
}

impl Fleet {
    /// Starts a fleet with a static seed list.
    pub(crate) async fn with_static_seeds(size: usize) -> Self {
        let sockets: Vec<_> = (0..size).map(|_| bound((Ipv4Addr::LOCALHOST, 0).into()).unwrap()).collect();
        let seeds = Seeds::Static(sockets.iter().map(|socket| socket.local_addr().unwrap()).collect());
        let mut fleet = Self::new(seeds);
        for socket in sockets {
            fleet.start(socket).await;
        }
        fleet.until_all_have_a_share().await;
        fleet
    }

    /// Starts a fleet behind a headless Service. Also returns `followers` sockets for pods that are started later.
    pub(crate) async fn with_headless_service(size: usize, followers: usize) -> (Self, Vec<UdpSocket>) {
        let mut sockets = loop {
            // All pods need the same port on different loopback addresses. Retry if it is taken on any of them.
            let port = bound(address(0, 0)).unwrap().local_addr().unwrap().port();
            let sockets: Option<Vec<_>> = (0..size + followers).map(|pod| bound(address(pod, port))).collect();
            if let Some(sockets) = sockets {
                break sockets;
            }
        };
        let port = sockets[0].local_addr().unwrap().port();
        let mut fleet = Self::new(Seeds::Name { host: "quotum-headless".into(), port });
        let followers = sockets.split_off(size);
        for socket in &sockets {
            fleet.list(socket);
        }
        for socket in sockets {
            fleet.start(socket).await;
        }
        fleet.until_all_have_a_share().await;
        (fleet, followers)
    }

    pub(crate) fn new(seeds: Seeds) -> Self {
        let (clock, network) = (TestClock::new(), Arc::default());
        Self { clock, network, seeds, pods: Vec::new(), used: BTreeMap::new(), limit: LIMIT }
    }

    /// Adds the socket's address to the headless Service.
    pub(crate) fn list(&self, socket: &UdpSocket) {
        self.network.listed.lock().unwrap().push(socket.local_addr().unwrap().ip());
    }

    async fn start(&mut self, socket: UdpSocket) {
        self.start_with(socket, Quota::tokens(LIMIT).per_minute()).await;
    }

    pub(crate) async fn start_with(&mut self, socket: UdpSocket, quota: Quota) {
        let policy = Policy { wait: Duration::from_millis(100), ..Policy::default() };
        let limiter = Limiter::builder().deployment_with("model", [quota], policy).clock(self.clock.clone());
        let limiter = limiter.build().unwrap();
        // These tests require that no window exceeds its limit, even after a kill.
        limiter.set_lost_pods(quotum::ledger::LostPods::Keep);
        let addr = socket.local_addr().unwrap();
        let config = ClusterConfig {
            listen: addr,
            // Derive the name from the address, so that a restarted pod keeps its name.
            node: format!("pod-{addr}"),
            interval: INTERVAL,
            keys: KeyRing::of([7; 32]),
            ..ClusterConfig::new(self.seeds.clone())
        };
        let net = TestNet { socket: Mutex::new(Some(socket)), network: Arc::clone(&self.network) };
        let cluster = Cluster::join(&limiter, config, net).await.unwrap();
        self.pods.push(Pod { limiter, cluster, addr });
    }

    /// Starts a pod, appends it to `pods` and waits until it is ready.
    pub(crate) async fn start_ready(&mut self, socket: UdpSocket) {
        self.start(socket).await;
        let newcomer = &self.pods[self.pods.len() - 1];
        self.until("the new pod is ready", || newcomer.limiter.status().ready).await;
        self.until_all_reachable().await;
    }

    /// Stops a pod as `kill -9` would, without notifying its peers. Returns a new socket bound to its address.
    pub(crate) async fn kill(&mut self, pod: usize) -> UdpSocket {
        let Pod { cluster, addr, .. } = self.pods.remove(pod);
        drop(cluster);
        self.until_free(addr).await
    }

    /// Shuts a pod down gracefully. Returns a new socket bound to its address.
    pub(crate) async fn leave(&mut self, pod: usize) -> UdpSocket {
        let Pod { cluster, addr, .. } = self.pods.remove(pod);
        self.while_time_passes("the pod has left", cluster.leave()).await;
        drop(cluster);
        self.network.listed.lock().unwrap().retain(|ip| *ip != addr.ip() || matches!(self.seeds, Seeds::Static(_)));
        self.until_free(addr).await
    }

    async fn until_free(&self, addr: SocketAddr) -> UdpSocket {
        let mut free = None;
        self.until("the port is free", || {
            free = bound(addr);
            free.is_some()
        })
        .await;
        free.unwrap()
    }

    /// Partitions the given pods from all others, replacing any earlier partition. An empty slice heals the network.
    pub(crate) fn cut(&self, isolated: &[usize]) {
        let mut cut = self.network.cut.lock().unwrap();
        cut.clear();
        for (i, a) in self.pods.iter().enumerate() {
            for (j, b) in self.pods.iter().enumerate() {
                if isolated.contains(&i) != isolated.contains(&j) {
                    cut.insert((a.addr, b.addr));
                }
            }
        }
    }

    /// Advances the clock into the next window. It pauses one second before the boundary, so that the pods can
    /// determine which of them share that window.
    pub(crate) async fn next_window(&self) {
        let next = (self.clock.window() + 1) * WINDOW_MS;
        self.clock.advance(next - 1_000 - self.clock.now().unix_ms());
        self.until_all_reachable().await;
        self.clock.advance(next + 1_000 - self.clock.now().unix_ms());
        self.until_all_reachable().await;
    }

    /// Waits until all pods that are not partitioned reach each other. Until then they do not know how much quota their
    /// peers have.
    pub(crate) async fn until_all_reachable(&self) {
        let cut = self.network.cut.lock().unwrap().clone();
        self.until("all connected pods reach each other", || {
            self.pods.iter().all(|a| {
                let others = self.pods.iter().filter(|b| a.addr != b.addr && !cut.contains(&(a.addr, b.addr)));
                others.into_iter().all(|b| a.reaches(b.cluster.me()))
            })
        })
        .await;
    }

    pub(crate) async fn until_all_have_a_share(&self) {
        self.until("every replica has its share", || self.pods.iter().all(Pod::has_share)).await;
        self.until_all_reachable().await;
    }

    pub(crate) async fn until(&self, what: &str, mut condition: impl FnMut() -> bool) {
        let mut poll_timer = poll_timer();
        let met = async {
            while !condition() {
                poll_timer.tick().await;
                self.clock.advance(POLL_MS);
            }
        };
        match tokio::time::timeout(TIMEOUT, met).await {
            Ok(()) => {}
            Err(_) => panic!("timed out waiting until {what}"),
        }
    }

    async fn while_time_passes<T>(&self, what: &str, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        let mut poll_timer = poll_timer();
        let done = async {
            loop {
                tokio::select! {
                    biased;
                    done = &mut future => return done,
                    _ = poll_timer.tick() => self.clock.advance(POLL_MS),
                }
            }
        };
        match tokio::time::timeout(TIMEOUT, done).await {
            Ok(done) => done,
            Err(_) => panic!("timed out waiting until {what}"),
        }
    }

    /// Tries to spend `tokens` at a pod and records the usage. Returns whether the request was admitted.
    async fn take(&mut self, pod: usize, tokens: u64) -> bool {
        let window = self.clock.window();
        let handle = self.pods[pod].limiter.handle("model").unwrap();
        let acquire = handle.acquire(Claim::tokens(tokens));
        let Ok(mut permit) = self.while_time_passes("the request is admitted or rejected", acquire).await else {
            return false;
        };
        assert_eq!(window, self.clock.window(), "the window ended during a request, so its usage cannot be attributed");
        permit.start();
        permit.settle(tokens);
        let used = self.used.entry(window).or_default();
        *used += tokens;
        assert!(*used <= self.limit, "{used} of {} in window {window}", self.limit);
        true
    }

    /// Spends `tokens` at a pod, retrying until it admits them. Panics if it never does.
    pub(crate) async fn serve(&mut self, pod: usize, tokens: u64) {
        let tries = TIMEOUT.as_millis() as u64 / POLL_MS;
        for _ in 0..tries {
            if self.take(pod, tokens).await {
                return;
            }
        }
        panic!("pod {pod} is starved: {:?}", self.pods[pod].limiter.status());
    }

    /// Spends tokens at these pods in turn until all of them reject requests. Returns the total spent.
    ///
    /// After a round of rejections it waits and retries, because a slow peer's transfer may arrive after the request
    /// that asked for it has timed out.
    pub(crate) async fn spend(&mut self, pods: &[usize]) -> u64 {
        let mut spent = 0;
        for tokens in [30, 1] {
            let mut idle_rounds = 0;
            while idle_rounds < 2 {
                let before = spent;
                for pod in pods {
                    spent += if self.take(*pod, tokens).await { tokens } else { 0 };
                }
                idle_rounds = if spent == before { idle_rounds + 1 } else { 0 };
                self.ticks(if idle_rounds > 0 { 4 } else { 0 }).await;
            }
        }
        spent
    }

    /// Waits for this many gossip intervals.
    async fn ticks(&self, ticks: u64) {
        let mut polls_left = ticks * INTERVAL.as_millis() as u64 / POLL_MS;
        let passed = || {
            polls_left = polls_left.saturating_sub(1);
            polls_left == 0
        };
        self.until("the gossip intervals have passed", passed).await;
    }

    pub(crate) async fn spend_all(&mut self) -> u64 {
        self.spend(&(0..self.pods.len()).collect::<Vec<_>>()).await
    }

    /// Returns the tokens used in the current window by all replicas, dead or alive.
    pub(crate) fn used(&self) -> u64 {
        self.used.get(&self.clock.window()).copied().unwrap_or_default()
    }
}

/// Returns the loopback address of a pod behind the headless Service.
fn address(pod: usize, port: u16) -> SocketAddr {
    (Ipv4Addr::new(127, 0, 0, u8::try_from(pod + 1).unwrap()), port).into()
}

pub(crate) fn bound(addr: SocketAddr) -> Option<UdpSocket> {
    UdpSocket::bind(addr).ok()
}

/// Returns the polling timer. It does not catch up on missed ticks, so the test clock runs slower on a busy machine.
fn poll_timer() -> Interval {
    let mut poll_timer = tokio::time::interval(Duration::from_millis(POLL_MS));
    poll_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    poll_timer
}
