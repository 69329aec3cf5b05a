//! Clustering: pods discover each other and share quota over UDP gossip.
//!
//! The ledger, the state machine that accounts for quota, decides what to send and when it needs to run again. One task
//! per pod does the I/O.
//!
//! Invariant: the port is bound before this replica joins the fleet, and the limiter stops admitting before the port is
//! released. A later process on the same port therefore proves that this one spends no more quota.
//!
//! The modules `wire`, `frame`, `fragment`, `inbox` and `outbox` are public, but hidden from these docs. They have no
//! socket, clock or randomness of their own, so the simulator can drive a ledger with only these.

mod anti_entropy;
#[doc(hidden)]
pub mod discovery;
mod driver;
pub(crate) mod events;
mod expired;
#[doc(hidden)]
pub mod fragment;
#[doc(hidden)]
pub mod frame;
#[doc(hidden)]
pub mod inbox;
mod limits_value;
mod log_persistent;
mod nonces;
#[doc(hidden)]
pub mod outbox;
mod pace;
mod shards;
#[doc(hidden)]
pub mod socket;
mod stats;
mod text;
mod values;
#[doc(hidden)]
pub mod wire;

use std::fmt;
use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

#[doc(hidden)]
pub use self::discovery::{Discovery, Fallback};
#[doc(inline)]
pub use self::discovery::{SeedError, Seeds};
#[doc(hidden)]
pub use self::frame::Rejected;
#[doc(inline)]
pub use self::frame::{KeyFileError, KeyRing};
#[doc(hidden)]
pub use self::socket::{Datagrams, Net, UdpDatagrams, UdpNet};

use self::anti_entropy::{AntiEntropy, Identity};
use self::discovery::DiscoveryPoller;
use self::driver::{Command, GossipLoop};
use self::frame::Frames;
use self::inbox::Inbox;
use self::outbox::Outbox;
#[doc(hidden)]
pub use self::stats::ClusterStats;
use self::stats::Shared;
use crate::ledger::{Directory, FirstWindow, JoinedBefore, OnSilence, ReplicaId, RosterSettings};
use crate::limiter::Limiter;
use crate::message::Endpoint;

/// Settings for joining a fleet. [`ClusterConfig::new`] has a default for everything except the seeds.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// The cluster name, which must be the same on every pod. Frames with another name are dropped. Default `"quotum"`.
    pub cluster: String,
    /// The name of this pod, unique in the fleet and at most 128 bytes. Default: the machine's host name.
    pub node: String,
    /// The address to bind. Default `[::]:7946`, which also accepts IPv4. Port 0 picks a free port. It cannot be used
    /// with a static seed list, and such a pod cannot prove that an earlier process at its address is dead.
    pub listen: SocketAddr,
    /// The address that peers send to. Port 0 means the bound port. Default: the bound address or, if that is a
    /// wildcard, the local address that routes to the first seed.
    pub advertise: Option<SocketAddr>,
    /// Where to find the other pods.
    pub seeds: Seeds,
    /// The gossip interval, from 10 ms to 10 s. Default 100 ms.
    pub interval: Duration,
    /// The gossip keys. Default: none, which only allows loopback addresses.
    pub keys: KeyRing,
    /// Allows gossip without a key on a non-loopback address. Anyone who can reach the port can then forge usage.
    /// Default `false`.
    pub insecure: bool,
    /// How long a pod must be missing from discovery before it is confirmed dead. Default 5 min.
    pub absent_for: Duration,
    /// What a joining pod does about a listed pod that never replies. Default [`OnSilence::FairShare`].
    pub on_silence: OnSilence,
    /// How long a joining pod waits for a listed pod to reply, counted from its first attempt. Default 30 s.
    pub patience: Duration,
    /// How the first pod of a fleet treats the window that is already in progress when it starts. Default
    /// [`FirstWindow::Admit`].
    pub first_window: FirstWindow,
}

impl ClusterConfig {
    /// Returns the defaults with these seeds.
    pub fn new(seeds: Seeds) -> Self {
        let roster = RosterSettings::default();
        Self {
            cluster: "quotum".into(),
            node: hostname(),
            listen: SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), DEFAULT_PORT),
            advertise: None,
            seeds,
            interval: Duration::from_millis(100),
            keys: KeyRing::unkeyed(),
            insecure: false,
            absent_for: roster.absent_for,
            on_silence: roster.on_silence,
            patience: roster.patience,
            first_window: roster.first_window,
        }
    }

    /// Sets `first_window` and `on_silence` to a preset's values. Use it together with
    /// [`Builder::preset`](crate::Builder::preset).
    #[must_use]
    pub fn preset(self, preset: crate::Preset) -> Self {
        let values = preset.values();
        Self { first_window: values.first_window, on_silence: values.on_silence, ..self }
    }

    /// Validates the settings that can be checked without binding a port.
    ///
    /// # Errors
    /// If the node name or the gossip interval is out of range, if `listen` has port 0 with a static seed list, or
    /// if it is not a loopback address and neither a key nor `insecure` is set.
    pub fn check(&self) -> Result<(), JoinError> {
        if self.node.is_empty() || self.node.len() > Endpoint::MAX_NODE {
            return Err(JoinError::Node);
        }
        if !(MIN_INTERVAL..=MAX_INTERVAL).contains(&self.interval) {
            return Err(JoinError::Interval(self.interval));
        }
        if matches!(self.seeds, Seeds::Static(_)) && self.listen.port() == 0 {
            return Err(SeedError::ListenPort.into());
        }
        self.check_exposure(self.listen)
    }

    fn check_exposure(&self, addr: SocketAddr) -> Result<(), JoinError> {
        if self.keys.is_keyed() || self.insecure || addr.ip().to_canonical().is_loopback() {
            return Ok(());
        }
        Err(JoinError::Unkeyed { addr })
    }

    fn roster(&self, directory: Directory) -> RosterSettings {
        RosterSettings {
            directory,
            absent_for: self.absent_for,
            on_silence: self.on_silence,
            patience: self.patience,
            first_window: self.first_window,
        }
    }
}

/// Why a pod could not join. Nothing was started and the limiter is unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// The configured pod name is empty or too long.
    #[error("the node name must be 1 to 128 bytes long. Set node.name")]
    Node,
    /// The configured gossip interval is out of range.
    #[error("the gossip interval {0:?} is not between 10 ms and 10 s. The default is 100ms")]
    Interval(Duration),
    /// The limiter has a budget, but the pod has no lasting state directory.
    #[error(transparent)]
    Budget(#[from] crate::BudgetError),
    /// The seeds are invalid.
    #[error(transparent)]
    Seeds(#[from] SeedError),
    /// There is no key and the address can be reached from other machines.
    #[error(
        "gossip on {addr} without a key would let anyone who can reach that address forge usage. Set \
         gossip.key_file, or listen on 127.0.0.1, or accept the risk with gossip.insecure: true"
    )]
    Unkeyed {
        /// The address, bound or advertised.
        addr: SocketAddr,
    },
    /// The port could not be bound, usually because another process is using it.
    #[error(
        "cannot bind UDP {addr} for gossip. Check whether another process is using the port, or change gossip.listen"
    )]
    Bind {
        /// The address that could not be bound.
        addr: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
    /// The address to advertise to peers could not be determined.
    #[error("cannot determine this pod's gossip address from {seeds}. Set gossip.advertise")]
    Advertise {
        /// The seeds that were used to determine it.
        seeds: Seeds,
        /// The operating system's error.
        source: io::Error,
    },
    /// The advertised address is a wildcard address.
    #[error("peers cannot send to the wildcard address {0}. Set gossip.advertise to this pod's IP address")]
    Unspecified(SocketAddr),
    /// The limiter has already joined a fleet. This is a programming error.
    #[error(transparent)]
    JoinedBefore(
        #[doc(hidden)]
        #[from]
        JoinedBefore,
    ),
    /// The operating system's random number generator failed. Unique ids and nonces depend on it.
    #[error("cannot get random numbers from the operating system: {0}")]
    Randomness(getrandom::Error),
}

/// Why the gossip keys were not changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RekeyError {
    /// The new key ring has no key.
    #[error("the gossip key cannot be removed while the cluster is running. Restart the pods to run without one")]
    Unkeyed,
}

/// A pod's membership in a fleet. Owns the task that gossips for its [`Limiter`].
///
/// Dropping it aborts the task immediately. The limiter stops admitting requests, and its unused quota is unavailable
/// to the fleet until the windows end. Use [`Cluster::leave`] to transfer that quota first.
#[must_use = "dropping a cluster stops its limiter; keep it until `leave`"]
pub struct Cluster {
    me: ReplicaId,
    local_addr: SocketAddr,
    advertise: SocketAddr,
    discovery: Arc<dyn Discovery>,
    shared: Arc<Shared>,
    commands: mpsc::Sender<Command>,
    keys: watch::Sender<KeyRing>,
    task: JoinHandle<()>,
}

impl Cluster {
    /// Joins the fleet: binds the port, gives the limiter its identity and starts to gossip.
    ///
    /// Returns as soon as the port is bound. The limiter rejects requests until its peers have replied or transferred
    /// quota to it. If no advertise address is set and the seeds' DNS name does not resolve yet, this waits up to 30 s
    /// for it.
    ///
    /// A limiter can join only once, and should join before it serves requests. Until then it has the whole limit, and
    /// what it admits in the current window is in addition to what the fleet admits. To rejoin after
    /// [`Cluster::leave`], or after the task has ended, build a new limiter.
    ///
    /// # Errors
    /// See [`JoinError`]. Nothing was started and the limiter is unchanged.
    ///
    /// # Cancel safety
    /// If cancelled, nothing is left running.
    ///
    /// # Panics
    /// Outside a tokio runtime with time and I/O.
    pub async fn start(limiter: &Limiter, config: ClusterConfig) -> Result<Self, JoinError> {
        Self::join(limiter, config, UdpNet).await
    }

    /// Like [`Cluster::start`], but on the network `net`, which may be simulated.
    #[doc(hidden)]
    pub async fn join<N: Net>(limiter: &Limiter, config: ClusterConfig, net: N) -> Result<Self, JoinError> {
        config.check()?;

        let net = Arc::new(net);
        let addr = config.listen;
        let socket = net.bind(addr).await.map_err(|source| JoinError::Bind { addr, source })?;
        let local_addr = socket.local_addr().map_err(|source| JoinError::Bind { addr, source })?;

        let discovery = config.seeds.discovery(&net);
        let advertise = advertise(&*net, &*discovery, &config, local_addr).await?;
        discovery.prefer_family_of(advertise.ip());

        let mut random = [0; 16];
        getrandom::fill(&mut random).map_err(JoinError::Randomness)?;
        let me = ReplicaId::new(limiter.now(), u128::from_ne_bytes(random));
        // With port 0 the system picks any free port, so binding it does not prove that an earlier process is dead.
        let slot =
            Endpoint { node: config.node.as_str().into(), addr: advertise, exclusive: config.listen.port() != 0 };
        limiter.attach(me, slot.clone(), config.roster(discovery.directory()), config.interval)?;
        limiter.with_ledger(|ledger, now| ledger.handle_names(discovery.names(), now));

        let frames = Frames::new(config.keys.clone(), &config.cluster, me);
        let identity = Identity { cluster: config.cluster.clone(), me, slot };
        let shared = Arc::new(Shared::default());
        let (commands, received) = mpsc::channel(COMMANDS);
        let (keys, changed) = watch::channel(config.keys);
        let run = GossipLoop::<N>::new(driver::Parts {
            limiter: limiter.clone(),
            interval: config.interval,
            outbox: Outbox::new(me),
            advertise,
            socket,
            inbox: Inbox::new(frames.clone()),
            frames,
            anti_entropy: AntiEntropy::start(identity, config.interval).await,
            poller: DiscoveryPoller::new(Arc::clone(&discovery), config.absent_for),
            commands: received,
            keys: changed,
            shared: Arc::clone(&shared),
        });

        let task = tokio::spawn(run.run());
        Ok(Self { me, local_addr, advertise, discovery, shared, commands, keys, task })
    }

    /// Replaces the gossip keys. No frames are lost if every pod accepts a key before any pod encrypts with it. See
    /// [`KeyRing::parse`] for the steps.
    ///
    /// # Errors
    /// If the current key ring has a key and the new one has none. The keys are unchanged.
    pub fn rekey(&self, keys: KeyRing) -> Result<(), RekeyError> {
        if self.keys.borrow().is_keyed() && !keys.is_keyed() {
            return Err(RekeyError::Unkeyed);
        }

        // A reloaded key file is usually unchanged, so notify the loop only if the keys differ.
        self.keys.send_if_modified(|known| {
            let is_new = !known.is_same(&keys);
            *known = keys;
            is_new
        });
        Ok(())
    }

    /// Announces that this pod will shut down, so that peers stop allocating it a share even if it is killed before it
    /// has left. The limiter keeps admitting requests, using its own remaining quota and that of its peers.
    ///
    /// Call this at SIGTERM if the pod serves for a while before [`Cluster::hand_over`] or [`Cluster::leave`]. It
    /// cannot be undone.
    ///
    /// # Cancel safety
    /// If cancelled, it may not have taken effect.
    pub async fn retire(&self) {
        // An error means that the task has ended, so the limiter has already stopped admitting.
        let _ = self.commands.send(Command::Retire).await;
    }

    /// Starts to leave. The limiter stops admitting requests, and transfers its unused quota to peers at every tick
    /// until [`Cluster::leave`] completes. That includes refunds from requests still in flight.
    ///
    /// # Cancel safety
    /// If cancelled, it may not have taken effect.
    pub async fn hand_over(&self) {
        // An error means that the task has ended, so the limiter has already stopped admitting.
        let _ = self.commands.send(Command::HandOver).await;
    }

    /// Leaves the fleet. The limiter stops admitting requests, transfers its unused quota to peers and announces its
    /// departure. Returns when everything is transferred and every reachable peer has acknowledged the departure. The
    /// port is then closed.
    ///
    /// This waits until every [`Slot`](crate::Slot) has been dropped, because peers count slots only while this pod is
    /// a member. It does not wait for other requests in flight, and their later refunds are lost until the window ends. If
    /// there are any, call [`Cluster::hand_over`], wait for them, and then call this. Use a timeout, because peers may not reply.
    ///
    /// # Cancel safety
    /// If cancelled, the pod continues to leave until the [`Cluster`] is dropped. Another call waits for the same
    /// departure.
    pub async fn leave(&self) {
        let (done, left) = oneshot::channel();
        if self.commands.send(Command::Leave(done)).await.is_ok() {
            // An error means that the task has ended, so there is nothing left to wait for.
            let _ = left.await;
        }
    }

    /// Returns the replica id, which is unique to this run of the process.
    pub fn me(&self) -> ReplicaId {
        self.me
    }

    /// Returns the bound address.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Returns the address that peers send to.
    pub fn advertise(&self) -> SocketAddr {
        self.advertise
    }

    /// Returns since when and why discovery is using its fallback, if it is. That happens when the platform's API is
    /// unavailable and only DNS is used.
    #[doc(hidden)]
    pub fn fallback(&self) -> Option<Fallback> {
        self.discovery.fallback()
    }

    /// Returns the counters of sent, received and dropped gossip traffic.
    #[doc(hidden)]
    pub fn stats(&self) -> ClusterStats {
        let mut stats = self.shared.with(|stats| stats.clone());
        stats.healthy &= !self.task.is_finished();
        stats
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster")
            .field("me", &self.me)
            .field("local_addr", &self.local_addr)
            .field("advertise", &self.advertise)
            .finish_non_exhaustive()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Determines and validates the address to advertise to peers.
async fn advertise<N: Net>(
    net: &N,
    discovery: &dyn Discovery,
    config: &ClusterConfig,
    bound: SocketAddr,
) -> Result<SocketAddr, JoinError> {
    let addr = match config.advertise {
        Some(addr) if addr.port() == 0 => SocketAddr::new(addr.ip(), bound.port()),
        Some(addr) => addr,
        None => detect_address(net, discovery, config, bound).await?,
    };
    let addr = socket::canonical(addr);
    if addr.ip().is_unspecified() {
        return Err(JoinError::Unspecified(addr));
    }

    config.check_exposure(addr)?;
    match &config.seeds {
        Seeds::Static(addrs) if !addrs.contains(&addr) => Err(SeedError::NotListed { advertise: addr }.into()),
        _ => Ok(addr),
    }
}

/// Detects the address to advertise, with retries. A headless Service has no DNS record until the platform knows its
/// first pod, which takes a few seconds after that pod starts.
async fn detect_address<N: Net>(
    net: &N,
    discovery: &dyn Discovery,
    config: &ClusterConfig,
    bound: SocketAddr,
) -> Result<SocketAddr, JoinError> {
    let mut tries = 1;
    loop {
        match discovery::advertised(net, discovery, bound).await {
            Ok(addr) => return Ok(addr),
            Err(_) if tries < ADVERTISE_TRIES && discovery.directory() == Directory::Name => {
                tries += 1;
                tokio::time::sleep(discovery::LOOKUP_EVERY_JOINING).await;
            }
            Err(source) => return Err(JoinError::Advertise { seeds: config.seeds.clone(), source }),
        }
    }
}

fn hostname() -> String {
    crate::platform::host_name().unwrap_or_else(|| "unnamed".into())
}

/// The default UDP port for gossip.
pub const DEFAULT_PORT: u16 = 7946;

/// The shortest gossip interval allowed. With a shorter one, a pod would do little except gossip.
const MIN_INTERVAL: Duration = Duration::from_millis(10);

/// The longest gossip interval allowed. With a longer one, shares of a one-minute window would arrive too late to be
/// useful.
const MAX_INTERVAL: Duration = Duration::from_secs(10);

/// Number of DNS lookups before a pod gives up detecting its own address.
const ADVERTISE_TRIES: u32 = 30;

/// Capacity of the command channel. Further concurrent calls of [`Cluster::hand_over`] and [`Cluster::leave`] wait.
const COMMANDS: usize = 8;
