//! A simulated network for running complete pods in virtual time. It loses only the datagrams of an isolated pod.

use std::collections::{BTreeMap, HashMap};
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};

use quotum::cluster::frame::{Frames, KeyRing};
use quotum::cluster::inbox::Inbox;
use quotum::cluster::{Cluster, ClusterConfig, Datagrams, Net, Seeds};
use quotum::{Clock, Limiter, Timestamp};
use tokio::sync::mpsc;
use tokio::time::Instant;

/// The Unix time at which virtual time begins: a second after the start of a minute.
pub(crate) const START_MS: u64 = 1_800_000_000_000 + 1_000;

const KEY: [u8; 32] = [7; 32];
const CLUSTER: &str = "bench";

/// A limiter clock that follows tokio's virtual time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Virtual(pub(crate) Instant);

impl Virtual {
    pub(crate) fn now_ms(self) -> u64 {
        START_MS + self.0.elapsed().as_millis() as u64
    }
}

impl Clock for Virtual {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(self.now_ms())
    }
}

pub(crate) fn address(pod: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, pod as u8], 7946))
}

type Arrival = (Vec<u8>, SocketAddr);

/// The network's state. Datagrams in flight are ordered by arrival time, then by the order of sending.
#[derive(Debug)]
struct Wires {
    clock: Virtual,
    in_flight: BTreeMap<u64, Vec<(SocketAddr, Arrival)>>,
    bound: HashMap<SocketAddr, mpsc::UnboundedSender<Arrival>>,
    random: u64,
    slowest_ms: u64,
    isolated: Option<SocketAddr>,
}

#[derive(Clone, Debug)]
pub(crate) struct SimulatedNet(Arc<Mutex<Wires>>);

#[derive(Debug)]
pub(crate) struct SimulatedSocket {
    own: SocketAddr,
    wires: Arc<Mutex<Wires>>,
    arrivals: Mutex<mpsc::UnboundedReceiver<Arrival>>,
}

impl SimulatedNet {
    /// Returns a network with a delay of 1 to `slowest_ms` ms.
    pub(crate) fn new(clock: Virtual, slowest_ms: u64) -> Self {
        Self(Arc::new(Mutex::new(Wires {
            clock,
            in_flight: BTreeMap::new(),
            bound: HashMap::new(),
            random: 1,
            slowest_ms,
            isolated: None,
        })))
    }

    /// Starts pod `number` of `pods`. Also returns an inbox with which the benchmark can decode copies of the pod's
    /// datagrams.
    pub(crate) async fn join(&self, limiter: &Limiter, number: usize, pods: usize) -> (Cluster, Inbox) {
        let addrs: Vec<SocketAddr> = (0..pods).map(address).collect();
        let config = ClusterConfig {
            cluster: CLUSTER.into(),
            node: format!("pod-{number}"),
            listen: addrs[number],
            keys: KeyRing::of(KEY),
            ..ClusterConfig::new(Seeds::Static(addrs))
        };
        let cluster = Cluster::join(limiter, config, self.clone()).await.expect("the address is free");
        let inbox = Inbox::new(Frames::new(KeyRing::of(KEY), CLUSTER, cluster.me()));
        (cluster, inbox)
    }

    /// Drops all further datagrams from and to this pod.
    #[allow(dead_code, reason = "only one of the benchmarks that share this module has faults")]
    pub(crate) fn isolate(&self, pod: usize) {
        self.0.lock().expect("the lock is not poisoned").isolated = Some(address(pod));
    }

    /// Delivers the datagrams that are due. Returns a copy of each, with the number of the pod that got it.
    pub(crate) fn deliver(&self) -> Vec<(usize, Vec<u8>)> {
        let wires = &mut *self.0.lock().expect("the lock is not poisoned");
        let later = wires.in_flight.split_off(&(wires.clock.now_ms() + 1));
        let due = std::mem::replace(&mut wires.in_flight, later).into_values().flatten();
        let delivered = due.filter_map(|(to, (datagram, from))| {
            wires.bound.get(&to)?.send((datagram.clone(), from)).ok()?;
            let IpAddr::V4(ip) = to.ip() else { return None };
            Some((ip.octets()[3].into(), datagram))
        });
        delivered.collect()
    }
}

impl Net for SimulatedNet {
    type Socket = SimulatedSocket;

    async fn bind(&self, own: SocketAddr) -> io::Result<SimulatedSocket> {
        let (sender, arrivals) = mpsc::unbounded_channel();
        self.0.lock().expect("the lock is not poisoned").bound.insert(own, sender);
        Ok(SimulatedSocket { own, wires: Arc::clone(&self.0), arrivals: Mutex::new(arrivals) })
    }

    async fn lookup(&self, _: &str) -> io::Result<Vec<IpAddr>> {
        Err(io::ErrorKind::NotFound.into())
    }

    async fn local_ip_towards(&self, _: SocketAddr) -> io::Result<IpAddr> {
        Err(io::ErrorKind::NotFound.into())
    }
}

impl Datagrams for SimulatedSocket {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.own)
    }

    async fn send_to(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        let mut wires = self.wires.lock().expect("the lock is not poisoned");
        if wires.isolated == Some(self.own) || wires.isolated == Some(to) {
            return Ok(());
        }

        // Draw a pseudo-random delay with SplitMix64.
        wires.random = wires.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = (wires.random ^ (wires.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        let at = wires.clock.now_ms() + 1 + (bits >> 33) % wires.slowest_ms;
        wires.in_flight.entry(at).or_default().push((to, (datagram.to_vec(), self.own)));
        Ok(())
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let arrival = poll_fn(|cx| self.arrivals.lock().expect("the lock is not poisoned").poll_recv(cx)).await;
        copy(arrival, buffer)
    }

    fn try_recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        copy(self.arrivals.lock().expect("the lock is not poisoned").try_recv().ok(), buffer)
    }
}

fn copy(arrival: Option<Arrival>, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
    let (datagram, from) = arrival.ok_or(io::ErrorKind::WouldBlock)?;
    let length = datagram.len().min(buffer.len());
    buffer[..length].copy_from_slice(&datagram[..length]);
    Ok((length, from))
}
