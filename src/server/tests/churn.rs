//! The heap of whole pods over hours in which pods and callers are replaced, in virtual time on one thread.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use super::*;
use crate::cluster::{Cluster, ClusterConfig, Datagrams, KeyRing, Net, Seeds};
use crate::config::{Config, Source};
use crate::server::Pod;

/// Gossip takes most of the CPU time, so it is 20 times slower than by default.
const INTERVAL: Duration = Duration::from_secs(2);

/// The key is `alice`.
const CALLERS: &str = "
overruns: repay
callers:
  - { each: team, limits: [{ unit: tokens, amount: 50000, window: 60s }] }
  - { each: user, limits: [{ unit: usd, amount: 200, kind: month }] }
  - { each: app, max_parallel_requests: 8 }
keys:
  - sha256: 2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90
    gateway: { team: x-team, user: x-user, app: x-app }
";

const DEPLOYMENTS: &str = "
deployments:
  - id: m
    model: m
    upstream: http://upstream.invalid/v1
    provider: openai
    tokenizer: bytes
    price: { input: 1, output: 3 }
    max_parallel_requests: 64
    limits: [{ unit: tokens, amount: 30000000, window: 60s }, { unit: usd, amount: 2000, kind: month }]
";

const PORT: u16 = 7946;

type Datagram = (Vec<u8>, SocketAddr);

/// A network in memory, whose DNS lists the pods that are connected to it.
#[derive(Clone, Default)]
struct Network(Arc<Mutex<BTreeMap<SocketAddr, mpsc::UnboundedSender<Datagram>>>>);

struct Socket {
    network: Network,
    addr: SocketAddr,
    inbox: Mutex<mpsc::UnboundedReceiver<Datagram>>,
}

impl Net for Network {
    type Socket = Socket;

    async fn bind(&self, addr: SocketAddr) -> io::Result<Socket> {
        let (sender, inbox) = mpsc::unbounded_channel();
        self.0.lock().unwrap().insert(addr, sender);
        Ok(Socket { network: self.clone(), addr, inbox: inbox.into() })
    }

    async fn lookup(&self, _: &str) -> io::Result<Vec<IpAddr>> {
        Ok(self.0.lock().unwrap().keys().map(SocketAddr::ip).collect())
    }

    async fn local_ip_towards(&self, _: SocketAddr) -> io::Result<IpAddr> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

impl Datagrams for Socket {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }

    async fn send_to(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        if let Some(inbox) = self.network.0.lock().unwrap().get(&to) {
            let _ = inbox.send((datagram.to_vec(), self.addr));
        }
        Ok(())
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        copy(std::future::poll_fn(|cx| self.inbox.lock().unwrap().poll_recv(cx)).await, buffer)
    }

    fn try_recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        copy(self.inbox.lock().unwrap().try_recv().ok(), buffer)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.network.0.lock().unwrap().remove(&self.addr);
    }
}

fn copy(datagram: Option<Datagram>, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
    let (bytes, from) = datagram.ok_or(io::ErrorKind::WouldBlock)?;
    buffer[..bytes.len()].copy_from_slice(&bytes);
    Ok((bytes.len(), from))
}

/// Returns a client whose upstream, unlike the stub, keeps no record of its requests.
fn client() -> Client {
    let respond = |request: Request<hyper::body::Incoming>| async {
        request.into_body().collect().await.unwrap();
        let usage = json!({"usage": {"prompt_tokens": 10, "completion_tokens": 20, "total_tokens": 30}});
        Response::builder().header("content-type", "application/json").body(usage.to_string())
    };
    Client::over(tower::service_fn(move |_: axum::http::Uri| {
        let (ours, theirs) = tokio::io::duplex(4_096);
        let server = hyper::server::conn::http1::Builder::new();
        tokio::spawn(server.serve_connection(TokioIo::new(theirs), hyper::service::service_fn(respond)));
        std::future::ready(io::Result::Ok(TokioIo::new(ours)))
    }))
}

#[derive(Clone, Copy)]
struct VirtualClock(Instant);

impl Clock for VirtualClock {
    fn now(&self) -> Timestamp {
        FixedClock.now().plus(self.0.elapsed())
    }
}

struct Fleet {
    config: Config,
    clock: VirtualClock,
    network: Network,
    pods: Vec<(Pod, Router)>,
    started: u32,
    sent: u32,
    served: u32,
}

impl Fleet {
    async fn new() -> Self {
        let folder = std::env::temp_dir().join(format!("quotum-churn-{}", std::process::id()));
        let (path, callers) = (folder.join("quotum.yaml"), folder.join("callers.yaml"));
        std::fs::create_dir_all(&folder).unwrap();
        std::fs::write(&callers, CALLERS).unwrap();
        // A config with budgets must name a state directory, although these pods' limiters use none.
        let node = format!("node: {{ state_dir: {folder:?} }}");
        let proxy = format!("proxy: {{ callers_file: {callers:?}, forward_proxy: none }}");
        std::fs::write(&path, format!("{node}\n{proxy}{DEPLOYMENTS}")).unwrap();
        let config = Source { path: Some(path), flags: Flags::default() }.load().unwrap();
        std::fs::remove_dir_all(folder).unwrap();
        let (clock, network) = (VirtualClock(Instant::now()), Network::default());
        let mut fleet = Self { config, clock, network, pods: Vec::new(), started: 0, sent: 0, served: 0 };
        for _ in 0..3 {
            fleet.start().await;
        }
        fleet
    }

    async fn start(&mut self) {
        self.started += 1;
        let addr = SocketAddr::from((Ipv4Addr::from_bits((10 << 24) + self.started), PORT));
        let limiter = crate::server::builder(&self.config.deployments).clock(self.clock).build().unwrap();
        let settings = ClusterConfig {
            node: format!("pod-{}", self.started),
            listen: addr,
            advertise: Some(addr),
            keys: KeyRing::of([7; 32]),
            interval: INTERVAL,
            ..ClusterConfig::new(Seeds::Name { host: "pods.invalid".into(), port: PORT })
                .preset(crate::Preset::WholeLimit)
        };
        let cluster = Cluster::join(&limiter, settings, self.network.clone()).await.unwrap();
        let pod = Pod::new(&self.config, limiter, Some(Arc::new(cluster)), &|_| client()).unwrap();
        let router = pod.proxy.clone().router();
        self.pods.push((pod, router));
        sleep(Duration::from_secs(10)).await;
    }

    /// Replaces a pod other than the first, and sends requests until two minutes have passed. Every fifth pod crashes.
    async fn round(&mut self) {
        let end = Instant::now() + Duration::from_secs(120);
        self.start().await;
        let cluster = self.pods.remove(1).0.cluster.unwrap();
        if !self.started.is_multiple_of(5) {
            crate::pod::shutdown::leave(&cluster).await;
        }
        drop(cluster);
        while Instant::now() < end {
            let next = end.min(Instant::now() + Duration::from_secs(1));
            let new = self.sent.to_string();
            let headers = [("x-api-key", "alice"), ("x-team", &*new), ("x-app", &*new), ("x-user", "alice")];
            // The first pod gets most requests, which fill its list of 2,000 recent callers within an hour.
            let router = self.pods[[0, 0, 1, 0, 0, 2, 0][self.sent as usize % 7]].1.clone();
            let response = TestResponse::of(router.oneshot(chat(hello(), &headers)).await.unwrap()).await;
            self.sent += 1;
            self.served += u32::from(response.status == StatusCode::OK);
            sleep_until(next).await;
        }
        for path in ["/metrics", "/status"] {
            self.pods[0].0.admin.clone().router().oneshot(request("GET", path, &[], "")).await.unwrap();
        }
    }
}

#[test]
#[ignore = "simulates hours"]
fn heap_levels_off() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let mut fleet = None;
    let mut heap = allocation_counter::measure(|| fleet = Some(runtime.block_on(Fleet::new()))).bytes_current;
    let mut fleet = fleet.unwrap();
    let mut peaks = Vec::new();
    for hour in 1..=4 {
        let mut peak = 0;
        for _ in 0..30 {
            heap += allocation_counter::measure(|| runtime.block_on(fleet.round())).bytes_current;
            peak = peak.max(heap);
        }
        println!("hour {hour}: up to {peak} bytes; {} of {} requests served", fleet.served, fleet.sent);
        peaks.push(peak);
    }
    assert!(fleet.served > fleet.sent * 9 / 10);
    // The roster keeps a dead pod for an hour, so the second hour is the first at full size.
    assert!(peaks[3] < peaks[1] * 102 / 100, "{peaks:?}");
}
