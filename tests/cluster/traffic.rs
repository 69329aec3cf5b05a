//! Gossip traffic tests: the datagram size limit, and the `chitchat` gossip library as a backup for lost direct
//! messages.
//!
//! Replicas run on an in-memory network with tokio's clock paused, so a sleep ends as soon as all tasks are idle.

use std::collections::HashMap;
use std::future::poll_fn;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::size::{cases, size};
use quotum::cluster::fragment::{self, Kind};
use quotum::cluster::frame::{Frames, KeyRing, MAX_DATAGRAM};
use quotum::cluster::{Cluster, ClusterConfig, Datagrams, Net, Seeds};
use quotum::ledger::{ReplicaId, Timestamp, WindowKind};
use quotum::{Claim, Clock, Limiter, Quota};
use tokio::sync::mpsc;
use tokio::time::Instant;

const KEY: [u8; 32] = [9; 32];

/// Two seconds into a minute.
const START_MS: u64 = 29_000_000 * 60_000 + 2_000;

#[derive(Clone, Copy)]
struct Virtual(Instant);

impl Clock for Virtual {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(START_MS + self.0.elapsed().as_millis() as u64)
    }
}

type Arrival = (Vec<u8>, SocketAddr);

#[derive(Default)]
struct Network {
    bound: HashMap<SocketAddr, mpsc::UnboundedSender<Arrival>>,
    /// The length of every datagram sent, and whether it came from the `chitchat` gossip library.
    sent: Vec<(usize, bool)>,
    /// Whether the network drops direct messages between pods, leaving only the `chitchat` library's background gossip.
    only_chitchat: bool,
    /// The percentage of datagrams that it drops.
    loss: u64,
}

#[derive(Clone)]
struct MemoryNet {
    wires: Arc<Mutex<Network>>,
    clock: Virtual,
}

struct MemorySocket {
    own: SocketAddr,
    wires: Arc<Mutex<Network>>,
    arrivals: Mutex<mpsc::UnboundedReceiver<Arrival>>,
    /// A decoder that recognizes the `chitchat` library's frames. It has the gossip key and an unused replica id, so it
    /// can decrypt only frames that are not addressed to a specific replica, and those are chitchat's.
    decoder: Frames,
    clock: Virtual,
}

impl Net for MemoryNet {
    type Socket = MemorySocket;

    async fn bind(&self, own: SocketAddr) -> io::Result<MemorySocket> {
        let (sender, arrivals) = mpsc::unbounded_channel();
        self.wires.lock().unwrap().bound.insert(own, sender);
        let decoder = Frames::new(KeyRing::of(KEY), "quotum", ReplicaId::from_bits(1));
        let wires = Arc::clone(&self.wires);
        Ok(MemorySocket { own, wires, arrivals: Mutex::new(arrivals), decoder, clock: self.clock })
    }

    async fn lookup(&self, _: &str) -> io::Result<Vec<IpAddr>> {
        Err(io::ErrorKind::NotFound.into())
    }

    async fn local_ip_towards(&self, _: SocketAddr) -> io::Result<IpAddr> {
        Err(io::ErrorKind::NotFound.into())
    }
}

impl Datagrams for MemorySocket {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.own)
    }

    async fn send_to(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        let mut copy = datagram.to_vec();
        let opened = self.decoder.open(&mut copy, self.clock.now());
        let chitchat = opened.is_ok_and(|opened| fragment::kind(opened.payload) == Some(Kind::Chitchat));
        let mut wires = self.wires.lock().unwrap();
        wires.sent.push((datagram.len(), chitchat));
        let is_lost = pick(wires.sent.len(), 100) < wires.loss as usize;
        if !is_lost && (chitchat || !wires.only_chitchat) {
            // A datagram to an unbound address is dropped.
            let _ = wires.bound.get(&to).map(|bound| bound.send((datagram.to_vec(), self.own)));
        }
        Ok(())
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let arrival = poll_fn(|cx| self.arrivals.lock().unwrap().poll_recv(cx)).await;
        copy(arrival, buffer)
    }

    fn try_recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        copy(self.arrivals.lock().unwrap().try_recv().ok(), buffer)
    }
}

/// Returns a pseudo-random number below `count`.
fn pick(seed: impl Hash, count: usize) -> usize {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(seed) as usize % count
}

fn copy(arrival: Option<Arrival>, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
    let (datagram, from) = arrival.ok_or(io::ErrorKind::WouldBlock)?;
    let length = datagram.len().min(buffer.len());
    buffer[..length].copy_from_slice(&datagram[..length]);
    Ok((length, from))
}

struct Fleet {
    net: MemoryNet,
    pods: Vec<(Limiter, Cluster)>,
    accounts: usize,
}

impl Fleet {
    /// Starts a fleet and waits until every pod has its share.
    async fn start(pods: u8, accounts: usize) -> Self {
        Self::with(pods, accounts, &[Quota::tokens(1_000_000).per_minute()]).await
    }

    async fn with(pods: u8, accounts: usize, quotas: &[Quota]) -> Self {
        let clock = Virtual(Instant::now());
        let net = MemoryNet { wires: Arc::default(), clock };
        let addrs: Vec<SocketAddr> = (1..=pods).map(|pod| ([10, 0, 0, pod], 7946).into()).collect();
        let mut fleet = Self { net: net.clone(), pods: Vec::new(), accounts };
        for (number, addr) in addrs.iter().enumerate() {
            let builder = Limiter::builder().clock(clock).seed(number as u64);
            let names = (0..accounts).map(|account| account.to_string());
            let limiter =
                names.fold(builder, |builder, name| builder.deployment(name, quotas.to_vec())).build().unwrap();
            let config = ClusterConfig {
                node: format!("pod-{number}"),
                listen: *addr,
                keys: KeyRing::of(KEY),
                ..ClusterConfig::new(Seeds::Static(addrs.clone()))
            };
            let cluster = Cluster::join(&limiter, config, net.clone()).await.unwrap();
            fleet.pods.push((limiter, cluster));
        }
        for _ in 0..100 {
            if fleet.pods.iter().all(|(limiter, _)| limiter.status().has_share) {
                return fleet;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("timed out waiting until every pod has its share");
    }

    /// Spends `tokens` of every deployment's limit at every pod.
    fn load(&self, tokens: u64) {
        for (limiter, _) in &self.pods {
            for account in 0..self.accounts {
                let handle = limiter.handle(&account.to_string()).unwrap();
                handle.try_acquire(Claim::tokens(tokens)).unwrap().settle(tokens);
            }
        }
    }

    /// Sends `rate` chats a second to random pods and deployments. Returns the kB a second that each pod has sent
    /// directly and through chitchat, with IPv4 and UDP headers.
    async fn traffic(&self, rate: u64, seconds: u64) -> [f64; 2] {
        self.net.wires.lock().unwrap().sent.clear();
        let end = Instant::now() + Duration::from_secs(seconds);
        for _ in 0..rate * seconds {
            let now = self.net.clock.now().unix_ms();
            let (limiter, _) = &self.pods[pick((now, "pod"), self.pods.len())];
            let handle = limiter.handle(&pick(now, self.accounts).to_string()).unwrap();
            let permit = handle.acquire(Claim::tokens(1_500)).await.unwrap().into_owned();
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_secs(1)).await;
                permit.settle(650);
            });
            tokio::time::sleep(Duration::from_millis(1_000 / rate)).await;
        }
        tokio::time::sleep_until(end).await;
        let sent = &self.net.wires.lock().unwrap().sent;
        let bytes = |chitchat| sent.iter().filter(|it| it.1 == chitchat).map(|it| it.0 + 28).sum::<usize>();
        [false, true].map(|chitchat| bytes(chitchat) as f64 / 1e3 / seconds as f64 / self.pods.len() as f64)
    }

    /// Returns the number of limits for which this pod reports a fleet-wide usage of `used`.
    fn limits_with_usage(&self, pod: usize, used: u64) -> usize {
        let status = self.pods[pod].0.status();
        status.limits.iter().filter(|limit| limit.quotas[0].0.used == used).count()
    }
}

#[tokio::test(start_paused = true)]
async fn datagrams_are_at_most_1200_bytes() {
    let fleet = Fleet::start(size(3, 8), 120).await;
    for _ in 0..10 {
        fleet.load(10);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let sent = std::mem::take(&mut fleet.net.wires.lock().unwrap().sent);
    let largest = |chitchat: bool| sent.iter().filter(|sent| sent.1 == chitchat).map(|sent| sent.0).max();
    // Both direct messages and `chitchat` gossip must fill a datagram, or the test would not exercise the size limit.
    assert_eq!(largest(true), Some(MAX_DATAGRAM));
    assert!((MAX_DATAGRAM - 80..=MAX_DATAGRAM).contains(&largest(false).unwrap()), "{:?}", largest(false));
    assert_eq!(MAX_DATAGRAM, 1_200);
    let counted: u64 = fleet.pods.iter().map(|(_, cluster)| cluster.stats().frames_sent).sum();
    let chitchat: u64 = fleet.pods.iter().map(|(_, cluster)| cluster.stats().chitchat_bytes_sent).sum();
    assert_eq!(counted, sent.len() as u64);
    assert_eq!(chitchat, sent.iter().filter(|sent| sent.1).map(|sent| sent.0 as u64).sum::<u64>());
}

/// Each limit has one row (usage record). 1,200 rows do not fit in the values that a replica gossips through
/// `chitchat`, so they are published in rotation.
#[tokio::test(start_paused = true)]
async fn chitchat_delivers_all_rows_when_direct_messages_are_lost() {
    let limits = size(200, 1_200);
    let fleet = Fleet::start(2, limits).await;
    fleet.net.wires.lock().unwrap().only_chitchat = true;
    fleet.load(7);
    tokio::time::sleep(Duration::from_millis(400)).await;
    assert_eq!(fleet.limits_with_usage(0, 14), 0, "usage arrived too early to have come through chitchat");
    // Allow time for `chitchat` to send 94 kB of usage records at 100 kB/s, and for those that do not fit at once to be
    // published in rotation.
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert_eq!([fleet.limits_with_usage(0, 14), fleet.limits_with_usage(1, 14)], [limits; 2]);
}

fn buckets() -> [Quota; 2] {
    [Quota::tokens(4_000_000).per_minute().bucket(4_000_000), Quota::requests(10_000).per_minute().bucket(10_000)]
}

#[tokio::test(start_paused = true)]
async fn chitchat_slows_down_unless_something_changes_or_a_peer_is_unreachable() {
    let mut fleet = Fleet::with(4, 1, &buckets()).await;
    let [_, full] = fleet.traffic(0, 4).await;
    fleet.traffic(0, 6).await;
    assert!(fleet.traffic(2, 10).await[1] < full / 4.0, "the rows of short slices are no change");
    for _ in 0..30 {
        fleet.traffic(0, 1).await;
        assert!(fleet.pods.iter().all(|(_, cluster)| cluster.stats().peers == 3));
    }
    let raised = Limiter::builder().deployment("0", [buckets()[0]]);
    fleet.pods[0].0 = fleet.pods[0].0.reconfigure(raised).unwrap();
    assert!(fleet.traffic(0, 4).await[1] > full / 2.0);
    fleet.traffic(0, 6).await;
    assert!(fleet.traffic(0, 4).await[1] < full / 4.0);
    fleet.pods.pop();
    fleet.traffic(0, 20).await;
    assert!(fleet.traffic(0, 4).await[1] > full / 2.0);
}

#[tokio::test(start_paused = true)]
async fn pods_with_a_full_share_of_a_bucket_send_no_rows_and_still_lend_it() {
    let fleet = Fleet::with(4, 1, &buckets()[..1]).await;
    let handle = fleet.pods[0].0.handle("0").unwrap();
    handle.acquire(Claim::tokens(1_000)).await.unwrap().settle(1_000);
    fleet.traffic(0, 1).await;
    assert!(fleet.pods[1..].iter().all(|(limiter, _)| limiter.with_ledger(|ledger, _| ledger.own_rows().is_empty())));
    let rest = buckets()[0].largest_claim() - 1_000;
    assert!(fleet.pods.iter().all(|(limiter, _)| limiter.status().limits[0].quotas[0].0.remaining() == rest));
    assert!(handle.acquire(Claim::tokens(rest)).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn short_slices_stay_usable_with_packet_loss() {
    let minute = Quota::tokens(100_000).per_minute();
    for quota in cases([minute.bucket(100_000), minute.of_kind(WindowKind::SLIDING).unwrap()]) {
        let mut served = [0; 2];
        for (loss, served) in [0, 20].into_iter().zip(&mut served) {
            let fleet = Fleet::with(size(3, 6), 1, &[quota]).await;
            fleet.net.wires.lock().unwrap().loss = loss;
            let (handle, began) = (fleet.pods[0].0.handle("0").unwrap(), Instant::now());
            while began.elapsed() < Duration::from_secs(size(55, 295)) {
                *served += handle.acquire(Claim::tokens(1_000)).await.map(|it| it.settle(1_000)).map_or(0, |()| 1);
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        println!("{quota}: {} requests without loss, and {} with 20%", served[0], served[1]);
        assert!(served[0] >= 80 && 100 * served[1] >= 97 * served[0], "{quota}: {served:?}");
    }
}

/// Prints the simulated figures of "Sizing" in docs/operating.md.
#[tokio::test(start_paused = true)]
#[ignore = "takes minutes"]
async fn traffic_grows_at_most_in_proportion_to_the_fleet() {
    let mut per_peer = [f64::MAX; 2];
    for pods in [10, 30, 100] {
        let fleet = Fleet::with(pods, 100, &buckets()).await;
        fleet.traffic(0, 30).await;
        let idle = fleet.traffic(0, 7).await;
        fleet.traffic(20, 7).await;
        let loaded = fleet.traffic(20, 15).await;
        println!("{pods} pods, kB/s direct and through chitchat: idle {idle:.1?}, loaded {loaded:.1?}");
        let smaller = std::mem::replace(&mut per_peer, [idle, loaded].map(|[a, b]| (a + b) / f64::from(pods - 1)));
        assert!(per_peer[0] <= smaller[0] && per_peer[1] <= smaller[1], "{per_peer:?} after {smaller:?}");
    }
}
