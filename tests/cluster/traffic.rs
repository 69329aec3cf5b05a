//! Gossip traffic tests: the datagram size limit, and the `chitchat` gossip library as a backup for lost direct
//! messages.
//!
//! Replicas run on an in-memory network with tokio's clock paused, so a sleep ends as soon as all tasks are idle.

use std::collections::HashMap;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::size::size;
use quotum::cluster::fragment::{self, Kind};
use quotum::cluster::frame::{Frames, KeyRing, MAX_DATAGRAM};
use quotum::cluster::{Cluster, ClusterConfig, Datagrams, Net, Seeds};
use quotum::ledger::{ReplicaId, Timestamp};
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
        if chitchat || !wires.only_chitchat {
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
        let clock = Virtual(Instant::now());
        let net = MemoryNet { wires: Arc::default(), clock };
        let addrs: Vec<SocketAddr> = (1..=pods).map(|pod| ([10, 0, 0, pod], 7946).into()).collect();
        let mut fleet = Self { net: net.clone(), pods: Vec::new(), accounts };
        for (number, addr) in addrs.iter().enumerate() {
            let quota = Quota::tokens(1_000_000).per_minute();
            let builder = Limiter::builder().clock(clock).seed(number as u64);
            let names = (0..accounts).map(|account| account.to_string());
            let limiter = names.fold(builder, |builder, name| builder.deployment(name, [quota])).build().unwrap();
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
