//! The turmoil layer: complete production pods, each with its own runtime in the virtual time of the turmoil simulator.
//! They run the real gossip loop, membership library (chitchat), encryption and fragmentation.
//!
//! A step is one millisecond. First the simulator handles the events due in it, then every pod runs until it blocks,
//! and then the simulator forwards the datagrams that the pods sent.
//!
//! Invariant: everything that a pod can observe depends only on the seed. Time comes from turmoil, randomness from the
//! thread's seeded generator (`entropy.rs`), and datagrams from the simulated network.

mod http;
mod net;
mod observe;
mod steps;
mod tamper;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use quotum::cluster::{Cluster, ClusterConfig, KeyRing, Seeds};
use quotum::ledger::{Directory, ReplicaId};
use quotum::{Builder, Limiter};
use tokio::sync::mpsc;

use self::http::{HttpWorld, ProxySettings};
use self::net::{PodNet, Wire};
use super::directory::PORT;
use super::network::{Bytes, Datagram};
use crate::Micros;
use crate::canary::Canary;
use crate::catalogue::EPOCH_MS;
use crate::scenario::Plan;

pub(super) use self::http::jobs::run as run_jobs;
pub(super) use self::http::tenants::run as run_tenants;
pub(super) use self::http::together::run as run_together;

/// All pods of a run, including dead ones.
pub(super) struct Pods {
    sim: turmoil::Sim<'static>,
    wire: Wire,
    /// The HTTP clients and upstreams, if the pods run a proxy.
    web: Option<HttpWorld>,
    /// The start parameters for the next process on each host.
    hosts: BTreeMap<IpAddr, Rc<RefCell<Option<Start>>>>,
}

/// The start parameters of a process.
struct Start {
    limiter: Limiter,
    config: ClusterConfig,
    net: PodNet,
    /// The proxy settings, if the process runs a proxy.
    site: Option<ProxySettings>,
    orders: mpsc::UnboundedReceiver<Command>,
    seen: Rc<Observed>,
}

/// A shutdown command from the simulator to a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Command {
    /// Stop admitting requests, and start transferring unused quota to peers.
    HandOver,
    /// Leave the fleet and exit.
    Leave,
}

/// The simulator's handle to a pod's process.
#[derive(Debug)]
pub(super) struct Pod {
    orders: mpsc::UnboundedSender<Command>,
    seen: Rc<Observed>,
    leave_sent: Cell<bool>,
}

/// The state that a process exposes to the simulator.
#[derive(Debug, Default)]
struct Observed {
    /// The process's replica id, once it has started gossiping.
    me: Cell<Option<ReplicaId>>,
    /// Whether the process has left the fleet gracefully.
    left: Cell<bool>,
    /// The error, if the process could not join the fleet or start its proxy.
    failed: RefCell<Option<String>>,
    /// The process's handle to its gossip loop, used to read statistics and rotate keys.
    cluster: RefCell<Option<Arc<Cluster>>>,
    /// How many of the plan's successive sets of gossip keys the process has been given.
    rings: Cell<usize>,
    /// When the process's failure detector (the chitchat library) was first seen down, or `None` while it is up.
    unhealthy_since: Cell<Option<Micros>>,
}

impl Pod {
    /// Returns whether the process takes requests, which it does as soon as it has an id.
    pub(super) fn is_running(&self) -> bool {
        self.seen.me.get().is_some()
    }

    pub(super) fn hand_over(&self) {
        // Sending fails only if the process has already ended.
        let _ = self.orders.send(Command::HandOver);
    }

    /// Sends the `Leave` command on the first call. Returns whether the process has left.
    pub(super) fn leave(&self) -> bool {
        if !self.leave_sent.replace(true) {
            let _ = self.orders.send(Command::Leave);
        }
        self.seen.left.get()
    }
}

impl Pods {
    pub(super) fn new(plan: &Plan, canary: Option<Canary>) -> Self {
        let epoch = UNIX_EPOCH + Duration::from_millis(EPOCH_MS) + Duration::from_micros(plan.phase);
        let mut sim = turmoil::Builder::new()
            .epoch(epoch)
            .rng_seed(plan.seed)
            .tick_duration(Duration::from_micros(step_of(plan)))
            .simulation_duration(Duration::from_micros(plan.end) + Duration::from_secs(1))
            .min_message_latency(LATENCY.0)
            .max_message_latency(LATENCY.1)
            .tcp_capacity(TCP_CAPACITY)
            .build();

        let web = HttpWorld::new(plan, canary, &mut sim);
        Self { sim, wire: Wire::default(), web, hosts: BTreeMap::new() }
    }

    /// Returns a limiter builder from the configuration file, if the pods have one.
    pub(super) fn configured(&self) -> Option<Builder> {
        self.web.as_ref().map(HttpWorld::builder)
    }

    /// Starts a process.
    pub(super) fn start(&mut self, replica: usize, limiter: Limiter, mut config: ClusterConfig) -> Pod {
        if let Some(web) = self.web.as_ref().filter(|web| web.has_preset) {
            apply_preset(&web.config.gossip, &limiter, &mut config);
        }

        let ip = config.listen.ip();
        let (orders, received) = mpsc::unbounded_channel();
        let seen = Rc::new(Observed::default());
        let net = PodNet { wire: self.wire.clone(), ip, replica };
        let site = self.web.as_ref().map(HttpWorld::proxy_settings);
        let start = Start { limiter, config, net, site, orders: received, seen: Rc::clone(&seen) };

        if let Some(next) = self.hosts.get(&ip) {
            *next.borrow_mut() = Some(start);
            self.sim.bounce(ip);
        } else {
            let next = Rc::new(RefCell::new(Some(start)));
            self.hosts.insert(ip, Rc::clone(&next));
            self.sim.host(ip, move || process(next.take()));
        }

        self.link_upstreams(ip);
        Pod { orders, seen, leave_sent: Cell::new(false) }
    }

    /// Kills the process at an address, if one runs there.
    pub(super) fn stop(&mut self, addr: SocketAddr) {
        self.wire.set_stuck(addr, false);
        self.sim.crash(addr.ip());
    }

    /// Pauses or resumes a process's gossip loop by blocking sends on its socket.
    pub(super) fn set_stuck(&mut self, addr: SocketAddr, stuck: bool) {
        self.wire.set_stuck(addr, stuck);
    }

    /// Delivers a datagram to a pod's socket.
    pub(super) fn deliver(&mut self, datagram: Datagram) {
        if let Bytes::Sealed(bytes) = datagram.bytes {
            self.wire.deliver(super::directory::address(datagram.from_slot), datagram.to, bytes);
        }
    }
}

impl fmt::Debug for Pods {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pods").field("hosts", &self.hosts.len()).finish_non_exhaustive()
    }
}

/// The main function of a pod: `quotum serve` without file watching and signal handling. The proxy runs only if the
/// plan uses HTTP.
async fn process(start: Option<Start>) -> turmoil::Result {
    let Some(Start { limiter, config, net, site, mut orders, seen }) = start else {
        return Ok(());
    };

    let cluster = match Cluster::join(&limiter, config, net).await {
        Ok(cluster) => Arc::new(cluster),
        Err(error) => {
            *seen.failed.borrow_mut() = Some(error.to_string());
            return Ok(());
        }
    };
    *seen.cluster.borrow_mut() = Some(Arc::clone(&cluster));

    let mut serving = None;
    if let Some(site) = site {
        match site.serve(&limiter, &cluster).await {
            Ok(served) => serving = Some(served),
            Err(why) => {
                *seen.failed.borrow_mut() = Some(why);
                return Ok(());
            }
        }
    }

    seen.me.set(Some(cluster.me()));
    while let Some(order) = orders.recv().await {
        match order {
            // A process with a proxy keeps its quota for now. It transfers it on `Leave`, after draining its requests.
            Command::HandOver if serving.is_some() => {}
            Command::HandOver => cluster.hand_over().await,
            Command::Leave => {
                if let Some(serving) = serving.take() {
                    serving.leave().await;
                    seen.left.set(true);
                    // Keep running. The sockets close when the simulator stops the process.
                    return std::future::pending().await;
                }
                cluster.leave().await;
                seen.left.set(true);
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Returns the cluster configuration for the process at an address.
pub(super) fn config(plan: &Plan, slots: &[SocketAddr], addr: SocketAddr, keys: KeyRing) -> ClusterConfig {
    let settings = &plan.settings;
    let seeds = match settings.directory {
        Directory::Name => Seeds::Name { host: "fleet".into(), port: PORT },
        Directory::Static => Seeds::Static(slots.to_vec()),
        _ => Seeds::Alone,
    };

    let port = if plan.exclusive { addr.port() } else { 0 };
    ClusterConfig {
        cluster: super::CLUSTER.into(),
        node: super::directory::node(addr),
        listen: SocketAddr::new(addr.ip(), port),
        advertise: Some(addr),
        interval: plan.interval,
        keys,
        absent_for: settings.absent_for,
        on_silence: settings.on_silence,
        patience: settings.patience,
        first_window: settings.first_window,
        ..ClusterConfig::new(seeds)
    }
}

/// Applies the gossip settings that a preset selects, as `quotum serve` does.
fn apply_preset(gossip: &quotum::config::Gossip, limiter: &Limiter, config: &mut ClusterConfig) {
    limiter.set_lost_pods(gossip.lost_pods);
    config.first_window = gossip.first_window;
    config.on_silence = gossip.on_silence;
}

/// The minimum and maximum latency of a TCP segment.
const LATENCY: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(3));

/// The number of segments that a connection buffers, and the size of a listener's backlog.
const TCP_CAPACITY: usize = 256;

/// The virtual time by which all pods advance in one step. It is the resolution of tokio's timers.
const STEP: Micros = 1_000;

/// The virtual time per step in fleets of 50 pods or more, and in the long runs that judge recovery. Every step costs
/// CPU time for every host, so they use fewer steps.
const LONG_STEP: Micros = 5_000;

fn step_of(plan: &Plan) -> Micros {
    if plan.slots < 50 && !plan.judges_recovery() { STEP } else { LONG_STEP }
}
