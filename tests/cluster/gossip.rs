//! Gossip tests over loopback UDP: discovery, shared limits, quota transfers, graceful departure and rejection of
//! unauthenticated datagrams. Tokio's time is paused, so a busy machine cannot make a peer look silent.

use std::future::Future;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quotum::cluster::discovery::{Answer, Scripted, Unanswered};
use quotum::cluster::{
    Cluster, ClusterConfig, Datagrams, JoinError, KeyRing, Net, SeedError, Seeds, UdpDatagrams, UdpNet,
};
use quotum::ledger::{Directory, Gone};
use quotum::{Caller, Callers, Claim, Clock, Limiter, Policy, Quota, Timestamp};
use tokio::time::Instant;

const LIMIT: u64 = 900;

/// Generous timeout that only keeps a failing test from hanging.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Loopback network with a pre-bound socket, so that its port cannot be taken. Every DNS lookup returns `names`.
#[derive(Debug)]
pub(crate) struct TestNet {
    socket: Mutex<Option<UdpSocket>>,
    names: Vec<IpAddr>,
    broken: Arc<AtomicBool>,
}

impl TestNet {
    pub(crate) fn new(socket: UdpSocket, names: Vec<IpAddr>) -> Self {
        Self { socket: Mutex::new(Some(socket)), names, broken: Arc::default() }
    }
}

/// A socket that fails to receive once `broken` is set.
#[derive(Debug)]
pub(crate) struct TestSocket {
    inner: UdpDatagrams,
    broken: Arc<AtomicBool>,
}

impl Net for TestNet {
    type Socket = TestSocket;

    async fn bind(&self, _: SocketAddr) -> io::Result<TestSocket> {
        let socket = self.socket.lock().unwrap().take().ok_or(io::ErrorKind::AddrInUse)?;
        let inner = UdpDatagrams::from_std(socket)?;
        Ok(TestSocket { inner, broken: Arc::clone(&self.broken) })
    }

    async fn lookup(&self, _: &str) -> io::Result<Vec<IpAddr>> {
        Ok(self.names.clone())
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
        self.inner.send_to(datagram, to).await
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        if self.broken.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        self.inner.recv_from(buffer).await
    }

    fn try_recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        if self.broken.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        self.inner.try_recv_from(buffer)
    }
}

/// A clock that follows tokio's. It starts just after a full hour, so no window ends during a test.
struct TokioClock(Instant);

impl TokioClock {
    fn new() -> Self {
        thread_local!(static TEST_START: Instant = Instant::now());
        Self(TEST_START.with(Instant::clone))
    }
}

impl Clock for TokioClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(500_000 * 3_600_000 + 1_000).plus(self.0.elapsed())
    }
}

fn limiter() -> Limiter {
    let policy = Policy { wait: Duration::from_millis(500), ..Policy::default() };
    let quotas = [Quota::tokens(LIMIT).per(Duration::from_secs(3_600)).at_once()];
    Limiter::builder().deployment_with("model", quotas, policy).clock(TokioClock::new()).build().unwrap()
}

pub(crate) fn bind_socket(ip: impl Into<IpAddr>) -> (UdpSocket, SocketAddr) {
    let socket = UdpSocket::bind((ip.into(), 0)).unwrap();
    let addr = socket.local_addr().unwrap();
    (socket, addr)
}

pub(crate) fn config(seeds: Seeds, listen: SocketAddr, node: usize) -> ClusterConfig {
    ClusterConfig { listen, node: format!("pod-{node}"), keys: KeyRing::of([7; 32]), ..ClusterConfig::new(seeds) }
}

/// Starts replicas that have each other as static seeds, and waits until each has its share.
pub(crate) async fn fleet(size: usize) -> Vec<(Limiter, Cluster)> {
    let sockets: Vec<_> = (0..size).map(|_| bind_socket(Ipv4Addr::LOCALHOST)).collect();
    let addrs: Vec<_> = sockets.iter().map(|(_, addr)| *addr).collect();
    let mut fleet = Vec::new();
    for (node, (socket, addr)) in sockets.into_iter().enumerate() {
        let limiter = limiter();
        let config = config(Seeds::Static(addrs.clone()), addr, node);
        let cluster = Cluster::join(&limiter, config, TestNet::new(socket, Vec::new())).await.unwrap();
        fleet.push((limiter, cluster));
    }
    for (limiter, _) in &fleet {
        until("every replica has its share", || limiter.status().has_share).await;
    }
    fleet
}

/// Waits between two polls. Paused time stands still while a task only yields.
pub(crate) async fn next_poll() {
    tokio::time::sleep(Duration::from_millis(5)).await;
}

pub(crate) async fn until(what: &str, condition: impl Fn() -> bool) {
    let met = async {
        while !condition() {
            next_poll().await;
        }
    };
    within(what, met).await;
}

pub(crate) async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    // Paused time jumps to the next timer while a datagram is on its way, so one must always be near.
    let timers = tokio::spawn(async {
        let mut timer = tokio::time::interval(Duration::from_millis(1));
        loop {
            timer.tick().await;
        }
    });
    let done = tokio::time::timeout(TIMEOUT, future).await;
    timers.abort();
    done.unwrap_or_else(|_| panic!("timed out waiting until {what}"))
}

/// Acquires 10 tokens at a time until the replica rejects a request. Returns the number of tokens spent.
async fn spend_all(limiter: &Limiter) -> u64 {
    let handle = limiter.handle("model").unwrap();
    let mut spent = 0;
    while let Ok(mut permit) = within("the request is admitted or rejected", handle.acquire(Claim::tokens(10))).await {
        permit.start();
        permit.settle(10);
        spent += 10;
    }
    spent
}

#[tokio::test(start_paused = true)]
async fn one_of_two_replicas_can_spend_the_whole_limit() {
    let fleet = fleet(2).await;
    // The first replica owns half of the limit and gets the rest from the second.
    assert_eq!(spend_all(&fleet[0].0).await, LIMIT);
    assert_eq!(spend_all(&fleet[1].0).await, 0);
}

#[tokio::test(start_paused = true)]
async fn concurrent_replicas_use_the_limit_without_overshoot() {
    let fleet = fleet(3).await;
    let (a, b, c) = tokio::join!(spend_all(&fleet[0].0), spend_all(&fleet[1].0), spend_all(&fleet[2].0));
    let mut spent = a + b + c;
    assert!(spent <= LIMIT, "{spent}");
    // Retry, because a replica may have rejected a request while a quota transfer was in flight.
    for (limiter, _) in &fleet {
        spent += spend_all(limiter).await;
    }
    assert!(spent <= LIMIT, "{spent}");
    assert!(spent >= LIMIT * 9 / 10, "{spent}");
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs 127.0.0.2")]
async fn replicas_discover_each_other_through_a_headless_service() {
    let (socket, first) = bind_socket([127, 0, 0, 1]);
    let port = first.port();
    let mut sockets = vec![(socket, first)];
    for last in 2..=3 {
        // The same port is free on other loopback addresses unless the machine is very busy.
        let socket = UdpSocket::bind((Ipv4Addr::new(127, 0, 0, last), port)).unwrap();
        let addr = socket.local_addr().unwrap();
        sockets.push((socket, addr));
    }
    let names: Vec<_> = sockets.iter().map(|(_, addr)| addr.ip()).collect();
    let mut fleet = Vec::new();
    for (node, (socket, addr)) in sockets.into_iter().enumerate() {
        let limiter = limiter();
        let config = config(Seeds::Name { host: "quotum-headless".into(), port }, addr, node);
        let cluster = Cluster::join(&limiter, config, TestNet::new(socket, names.clone())).await.unwrap();
        fleet.push((limiter, cluster));
    }
    for (limiter, _) in &fleet {
        until("every replica has its share", || limiter.status().has_share).await;
    }
    assert_eq!(spend_all(&fleet[2].0).await, LIMIT);
}

#[tokio::test(start_paused = true)]
async fn the_failure_detector_sees_every_other_replica() {
    let fleet = fleet(3).await;
    for (_, cluster) in &fleet {
        until("two peers are detected as alive", || cluster.stats().peers == 2).await;
        let stats = cluster.stats();
        assert!(stats.healthy && stats.frames_received > 0 && stats.bytes_sent > 0);
        assert_eq!(stats.membership_restarts, 0);
        let rejected: u64 = stats.frames_rejected.values().sum();
        assert_eq!(rejected, 0, "{:?}", stats.frames_rejected);
    }
}

/// Starts three replicas with the same per-user limit.
async fn callers() -> Vec<(Callers, Cluster)> {
    let sockets: Vec<_> = (0..3).map(|_| bind_socket(Ipv4Addr::LOCALHOST)).collect();
    let addrs: Vec<_> = sockets.iter().map(|(_, addr)| *addr).collect();
    let mut fleet = Vec::new();
    for (node, (socket, addr)) in sockets.into_iter().enumerate() {
        let limiter = Limiter::builder().clock(TokioClock::new()).build().unwrap();
        let users = limiter.callers("user", [Quota::tokens(LIMIT).per_minute()]).unwrap();
        let config = config(Seeds::Static(addrs.clone()), addr, node);
        fleet.push((users, Cluster::join(&limiter, config, TestNet::new(socket, Vec::new())).await.unwrap()));
    }
    fleet
}

/// Acquires 10 tokens from each replica in turn until Alice's limit is used up. Returns the tokens admitted by each.
async fn spend_as_alice(fleet: &[(Callers, Cluster)]) -> Vec<u64> {
    let fleet: Vec<Caller> = fleet.iter().map(|(users, _)| users.caller(["alice"])).collect();
    let mut spent = vec![0; fleet.len()];
    let all = async {
        while spent.iter().sum::<u64>() < LIMIT {
            for (spent, alice) in spent.iter_mut().zip(&fleet) {
                if let Ok(permit) = alice.acquire(Claim::tokens(10)).await {
                    permit.settle(10);
                    *spent += 10;
                }
            }
            next_poll().await;
        }
    };
    within("the whole limit is used", all).await;
    for alice in &fleet {
        assert!(alice.acquire(Claim::tokens(10)).await.is_err(), "{spent:?}");
    }
    spent
}

#[tokio::test(start_paused = true)]
async fn caller_limit_is_shared_across_replicas() {
    let fleet = callers().await;
    for (users, _) in &fleet {
        // Warm up with another caller, because at first a replica does not know which peers it can request quota from.
        let bob = users.caller(["bob"]);
        let served = async {
            while bob.acquire(Claim::tokens(10)).await.is_err() {
                next_poll().await;
            }
        };
        within("every replica can serve another caller", served).await;
    }
    let spent = spend_as_alice(&fleet).await;
    assert!(spent.iter().all(|spent| *spent > 0), "{spent:?}");
}

#[tokio::test(start_paused = true)]
async fn upstream_pause_spreads_to_all_replicas() {
    let fleet = fleet(3).await;
    let paused = |replica: usize| fleet[replica].0.get("model").unwrap().paused_until();
    let end = fleet[1].0.now().plus(Duration::from_secs(300));
    fleet[1].0.get("model").unwrap().pause(end);
    until("both peers are paused", || paused(0) == Some(end) && paused(2) == Some(end)).await;
    assert_eq!(fleet[0].0.own_pauses(), [], "a pause received from a peer should not be sent on");
}

#[tokio::test(start_paused = true)]
async fn a_leaving_replica_hands_its_rights_over() {
    let mut fleet = fleet(2).await;
    let (left, cluster) = fleet.remove(0);
    // A replica hands over only a share that it has taken.
    drop(left.handle("model").unwrap().try_acquire(Claim::tokens(10)).unwrap());
    within("the replica has left", cluster.leave()).await;
    within("a second leave returns", cluster.leave()).await;
    assert!(!cluster.stats().healthy);
    drop(cluster);
    assert_eq!(spend_all(&fleet[0].0).await, LIMIT);
}

#[tokio::test(start_paused = true)]
async fn dropped_cluster_stops_admitting_and_releases_its_port() {
    let mut fleet = fleet(2).await;
    let (limiter, cluster) = fleet.remove(0);
    let addr = cluster.local_addr();
    drop(cluster);
    until("the port is free", || UdpSocket::bind(addr).is_ok()).await;
    assert!(limiter.handle("model").unwrap().try_acquire(Claim::tokens(1)).is_err());
}

#[tokio::test(start_paused = true)]
async fn a_lost_socket_stops_admission_and_is_reported() {
    let (socket, addr) = bind_socket(Ipv4Addr::LOCALHOST);
    let net = TestNet::new(socket, Vec::new());
    let broken = Arc::clone(&net.broken);
    let limiter = limiter();
    let cluster = Cluster::join(&limiter, config(Seeds::Static(vec![addr]), addr, 0), net).await.unwrap();
    until("the replica has its share", || limiter.status().has_share).await;
    assert!(limiter.handle("model").unwrap().try_acquire(Claim::tokens(1)).is_ok());
    broken.store(true, Ordering::Relaxed);
    // The gossip loop only notices the broken socket on its next receive, so send a datagram to wake it.
    let stranger = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    stranger.send_to(b"wake up", addr).unwrap();
    until("the replica stops admitting", || limiter.handle("model").unwrap().try_acquire(Claim::tokens(1)).is_err())
        .await;
    assert!(!cluster.stats().healthy);
}

#[tokio::test(start_paused = true)]
async fn unauthenticated_datagrams_are_counted_and_get_no_reply() {
    let mut fleet = fleet(2).await;
    let (_, cluster) = fleet.remove(0);
    let stranger = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    stranger.set_nonblocking(true).unwrap();
    stranger.send_to(b"hello", cluster.local_addr()).unwrap();
    stranger.send_to(&[0; 1_201], cluster.local_addr()).unwrap();
    // A replica that has ours as a seed, but uses a different gossip key.
    let (socket, addr) = bind_socket(Ipv4Addr::LOCALHOST);
    let seeds = Seeds::Static(vec![cluster.advertise(), addr]);
    let config = ClusterConfig { keys: KeyRing::of([8; 32]), ..config(seeds.clone(), addr, 8) };
    let other = limiter();
    let wrong_key = Cluster::join(&other, config, TestNet::new(socket, Vec::new())).await.unwrap();
    // A replica without a gossip key.
    let (socket, addr) = bind_socket(Ipv4Addr::LOCALHOST);
    let seeds = Seeds::Static(vec![cluster.advertise(), addr]);
    let config = ClusterConfig { keys: KeyRing::unkeyed(), ..self::config(seeds, addr, 9) };
    let another = limiter();
    let unkeyed = Cluster::join(&another, config, TestNet::new(socket, Vec::new())).await.unwrap();

    let rejected = |reason: &str| cluster.stats().frames_rejected[reason];
    until("garbage is counted", || rejected("foreign") >= 1 && rejected("too_long") >= 1).await;
    until("the wrong key is counted", || rejected("key") >= 1).await;
    until("the unencrypted frame is counted", || rejected("unsealed") >= 1).await;
    assert_eq!(stranger.recv_from(&mut [0; 64]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    assert_eq!(wrong_key.stats().frames_received + unkeyed.stats().frames_received, 0);
    assert!(!other.status().has_share && !another.status().has_share);
}

/// An eavesdropper that is in the seed list but has no gossip key records a frame, then replays and alters it.
#[tokio::test(start_paused = true)]
async fn replayed_and_forged_frames_are_counted_and_get_no_reply() {
    let (tap, tap_addr) = bind_socket(Ipv4Addr::LOCALHOST);
    tap.set_nonblocking(true).unwrap();
    let (socket, addr) = bind_socket(Ipv4Addr::LOCALHOST);
    let (other, other_addr) = bind_socket(Ipv4Addr::LOCALHOST);
    let seeds = Seeds::Static(vec![addr, other_addr, tap_addr]);
    let mut fleet = Vec::new();
    for (node, (socket, addr)) in [(socket, addr), (other, other_addr)].into_iter().enumerate() {
        let limiter = limiter();
        let net = TestNet::new(socket, Vec::new());
        fleet.push(Cluster::join(&limiter, config(seeds.clone(), addr, node), net).await.unwrap());
    }
    let record = || {
        let mut recorded = vec![0; 1_200];
        let (length, from) = tap.recv_from(&mut recorded).ok()?;
        Some((recorded[..length].to_vec(), from))
    };
    let frame = Mutex::new(Vec::new());
    until("a frame from the first pod is recorded", || {
        let found = std::iter::from_fn(record).find(|(_, from)| *from == addr);
        found.map(|(recorded, _)| *frame.lock().unwrap() = recorded).is_some()
    })
    .await;
    let frame = frame.into_inner().unwrap();
    // Send from an address outside the seed list, so that any datagram arriving there must be a reply.
    let stranger = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    stranger.set_nonblocking(true).unwrap();
    stranger.send_to(&frame, addr).unwrap();
    for forge in [frame.len() - 1, 16, 50] {
        // Flip a bit in the authentication tag (last byte), the sender id (17th byte) or the timestamp (51st byte).
        let mut forged = frame.clone();
        forged[forge] ^= 1;
        stranger.send_to(&forged, other_addr).unwrap();
    }
    stranger.send_to(&frame[..frame.len() / 2], other_addr).unwrap();
    let rejected = |pod: usize, reason: &str| fleet[pod].stats().frames_rejected[reason];
    until("the pod rejects its own replayed frame", || rejected(0, "own") == 1).await;
    until("the forged and truncated frames are rejected", || rejected(1, "seal") + rejected(1, "truncated") == 4).await;
    // Let both pods send more frames, then check that none went to the unlisted address.
    let sent = |pod: usize| fleet[pod].stats().frames_sent;
    let before = [sent(0), sent(1)];
    until("both pods have sent more frames", || sent(0) > before[0] + 20 && sent(1) > before[1] + 20).await;
    assert_eq!(stranger.recv_from(&mut [0; 64]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
}

#[tokio::test(start_paused = true)]
async fn gossip_key_is_rotated_without_rejected_frames() {
    let fleet = fleet(3).await;
    let key = |byte: u8| format!("{byte:02x}").repeat(32);
    let (old, new) = (key(7), key(9));
    // Pods apply each rotation step one at a time, in a different order for each step.
    for (step, ring) in [format!("{old}\n{new}"), format!("{new}\n{old}"), new.clone()].into_iter().enumerate() {
        for pod in 0..3 {
            let (_, cluster) = &fleet[(pod + step) % 3];
            cluster.rekey(KeyRing::parse(&ring).unwrap()).unwrap();
            let received: Vec<u64> = fleet.iter().map(|(_, cluster)| cluster.stats().frames_received).collect();
            until("every pod has received more frames", || {
                fleet.iter().zip(&received).all(|((_, cluster), before)| cluster.stats().frames_received > before + 8)
            })
            .await;
        }
    }
    for (limiter, cluster) in &fleet {
        let rejected = cluster.stats().frames_rejected;
        assert_eq!((rejected["key"], rejected["seal"], rejected["unsealed"]), (0, 0, 0));
        assert!(limiter.status().peers.iter().all(|peer| peer.reachable));
    }
    // After the rotation, frames encrypted with the old key are rejected.
    let (socket, addr) = bind_socket(Ipv4Addr::LOCALHOST);
    let seeds = Seeds::Static(vec![addr, fleet[0].1.advertise()]);
    let outsider = Cluster::join(&limiter(), config(seeds, addr, 9), TestNet::new(socket, Vec::new())).await.unwrap();
    until("the old key is rejected", || fleet[0].1.stats().frames_rejected["key"] > 0).await;
    assert!(outsider.rekey(KeyRing::unkeyed()).is_err(), "a rekey should not be able to turn encryption off");
}

#[tokio::test(start_paused = true)]
async fn custom_discovery_reports_errors_addresses_and_dead_peers() {
    let sockets = [bind_socket(Ipv4Addr::LOCALHOST), bind_socket(Ipv4Addr::LOCALHOST)];
    let addrs: Vec<_> = sockets.iter().map(|(_, addr)| *addr).collect();
    let mut fleet = Vec::new();
    for (node, (socket, addr)) in sockets.into_iter().enumerate() {
        let script = Arc::new(Scripted::new(Directory::Name));
        let error = Unanswered { why: "the platform is away".into(), resolve: "call it".into() };
        script.say(Err(error));
        let limiter = limiter();
        let config = config(Seeds::By(script.clone()), addr, node);
        let cluster = Cluster::join(&limiter, config, TestNet::new(socket, Vec::new())).await.unwrap();
        fleet.push((limiter, cluster, script));
    }
    for (limiter, _, script) in &fleet {
        let away = || {
            let blocked = limiter.status().blocked;
            blocked.iter().any(|blocked| blocked.why == "the platform is away" && blocked.resolve == "call it")
        };
        until("the status shows the error and its remedy", away).await;
        script.then(Duration::from_millis(1), Ok(Answer::listing(addrs.clone())));
    }
    for (limiter, _, script) in &fleet {
        until("every replica has its share", || limiter.status().has_share).await;
        assert_eq!(limiter.status().blocked, []);
        assert_eq!(script.left(), 0);
    }
    let (_, dead, _) = fleet.pop().unwrap();
    let (limiter, _, script) = &fleet[0];
    assert!(limiter.status().peers.iter().all(|peer| peer.gone.is_none()));
    script.say(Ok(Answer::gone([Gone::Replica(dead.me())])));
    until("the peer is confirmed dead", || limiter.status().peers.iter().all(|peer| peer.gone.is_some())).await;
}

#[tokio::test(start_paused = true)]
async fn single_replica_gets_the_whole_limit_immediately() {
    let limiter = limiter();
    let config = ClusterConfig { listen: ([127, 0, 0, 1], 0).into(), ..ClusterConfig::new(Seeds::Alone) };
    let cluster = Cluster::join(&limiter, config, UdpNet).await.unwrap();
    assert_eq!(cluster.advertise(), cluster.local_addr());
    assert_eq!(spend_all(&limiter).await, LIMIT);
    within("the replica has left", cluster.leave()).await;
}

#[tokio::test(start_paused = true)]
async fn unsafe_or_invalid_config_is_rejected_on_join() {
    let limiter = limiter();
    let join_error = async |config: ClusterConfig| Cluster::join(&limiter, config, UdpNet).await.unwrap_err();
    let loopback = |seeds| ClusterConfig { listen: ([127, 0, 0, 1], 0).into(), ..ClusterConfig::new(seeds) };

    let open = ClusterConfig::new(Seeds::Alone);
    assert!(matches!(join_error(open).await, JoinError::Unkeyed { .. }));
    let advertised = ClusterConfig { advertise: Some("10.0.0.1:1".parse().unwrap()), ..loopback(Seeds::Alone) };
    assert!(matches!(join_error(advertised).await, JoinError::Unkeyed { .. }));
    let any_port = loopback(Seeds::Static(vec![([127, 0, 0, 1], 1).into()]));
    assert!(matches!(join_error(any_port).await, JoinError::Seeds(SeedError::ListenPort)));
    let (socket, addr) = bind_socket(Ipv4Addr::LOCALHOST);
    let taken = ClusterConfig { listen: addr, ..loopback(Seeds::Static(vec![addr])) };
    assert!(matches!(join_error(taken.clone()).await, JoinError::Bind { .. }));
    let unlisted = ClusterConfig { seeds: Seeds::Static(vec![([127, 0, 0, 1], 1).into()]), ..taken };
    let net = TestNet::new(socket, Vec::new());
    let error = Cluster::join(&limiter, unlisted, net).await.unwrap_err();
    assert!(matches!(error, JoinError::Seeds(SeedError::NotListed { .. })));
    let nameless = ClusterConfig { node: String::new(), ..loopback(Seeds::Alone) };
    assert!(matches!(join_error(nameless).await, JoinError::Node));
    // The failed joins leave the limiter working as a standalone one.
    assert_eq!(spend_all(&limiter).await, LIMIT);
}
