//! Scenarios and plans. A scenario generates a plan from a seed: the fleet, discovery, network, clocks, workload,
//! faults and the guarantee to check.
//!
//! Invariant: a plan is a function of the scenario's name and the seed. It names every condition of the guarantee
//! (docs/guarantees.md) that it breaks.

use std::time::Duration;

use quotum::ledger::{Directory, FirstWindow, OnSilence, RosterSettings, WindowKind};
use quotum::{Mode, Preset, Quota};

use crate::Micros;
use crate::budgets::Budgets;
use crate::changes::Limits;
use crate::fault::Scheduled;
use crate::in_flight::InFlight;
use crate::lost_pods::Losses;
use crate::requirements::Requires;
use crate::tenants::Script;
use crate::traffic::Traffic;
use crate::workload::Workload;

/// A named kind of simulation run. `draw` generates one concrete plan for each seed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) description: &'static str,
    /// The number of seeds in a sweep that names none, such as that of every CI run.
    pub(crate) default_seeds: u64,
    /// One seed in this many is run twice, to check determinism.
    pub(crate) twice_every: u64,
    pub(crate) draw: fn(u64) -> Plan,
    pub(crate) requires: Requires,
}

impl Scenario {
    /// Draws the plan of a seed.
    pub(crate) fn plan(&self, seed: u64) -> Plan {
        Plan { scenario: self.name, ..(self.draw)(seed) }
    }

    /// Returns which of the two simulators (layers) runs this scenario. It is the same for every seed.
    pub(crate) fn layer(&self) -> Layer {
        self.plan(1).layer
    }
}

/// Which of the two simulators runs a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Layer {
    /// The fast simulator: an event queue calls each replica's limiter and gossip logic directly, without I/O.
    Events,
    /// Whole pods in the network simulator turmoil, with their real background tasks, gossip library and encryption.
    Turmoil,
}

impl Layer {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Events => "events",
            Self::Turmoil => "turmoil",
        }
    }

    pub(crate) fn named(name: &str) -> Option<Self> {
        [Self::Events, Self::Turmoil].into_iter().find(|layer| layer.name() == name)
    }
}

/// The complete description of one run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) scenario: &'static str,
    pub(crate) seed: u64,
    pub(crate) layer: Layer,
    pub(crate) quotas: Vec<Quota>,
    pub(crate) mode: Mode,
    /// The configurations that the deployment switches between, starting with the first, in plans that change more than
    /// amounts. `quotas` is then the union of their quotas. If this is empty, `quotas` are the deployment's limits.
    pub(crate) sets: Vec<Limits>,
    /// The local midnights during the run, for daily quotas.
    pub(crate) midnights: Vec<u64>,
    /// Whether replicas start without the deployment and get it through a later reconfiguration.
    pub(crate) unknown: bool,
    /// Initial number of slots. A slot is an address at which one process runs at a time.
    pub(crate) slots: usize,
    /// Number of extra addresses that discovery lists, but at which no process ever starts.
    pub(crate) ghosts: usize,
    /// The first processes start at random times within this span.
    pub(crate) start_spread: Micros,
    /// Offset into a window at which the run starts.
    pub(crate) phase: Micros,
    /// The time at which fault injection stops and the recovery phase begins.
    pub(crate) storm: Micros,
    /// End of the run. The fleet must recover between the last fault (`storm`) and this time.
    pub(crate) end: Micros,
    pub(crate) interval: Duration,
    pub(crate) wait: Duration,
    pub(crate) edge: Duration,
    /// How far the upstream's clock is behind true time.
    pub(crate) upstream_behind: Duration,
    pub(crate) settings: RosterSettings,
    /// With a preset, proxies take `lost_pods`, `first_window` and `on_silence` from their configuration file.
    pub(crate) preset: Option<Preset>,
    /// Whether only one process at a time can bind a pod's address, so that a restart there proves that the previous
    /// process is dead.
    pub(crate) exclusive: bool,
    /// Whether a restarted process resumes from the state that the previous process at its address saved.
    pub(crate) persists_state: bool,
    /// Per-caller limits with windows of up to a minute, if any.
    pub(crate) callers: Vec<Quota>,
    /// A per-caller limit with a longer window and its requests, if any.
    pub(crate) budgets: Option<Budgets>,
    /// Limits on requests in flight, and their requests.
    pub(crate) in_flight: Option<InFlight>,
    /// The classes that share the deployment's limits, if any, with their weights.
    pub(crate) classes: Vec<(&'static str, u32)>,
    /// How long the headless Service keeps listing a dead pod.
    pub(crate) delisted_after: Micros,
    /// Maximum age of discovery results.
    pub(crate) directory_lag: Micros,
    /// How long a leaving replica waits for requests in flight.
    pub(crate) drain: Micros,
    /// Maximum clock error, at the start and after every clock jump.
    pub(crate) clock_range_ms: u64,
    pub(crate) drift_ppm: u64,
    pub(crate) network: Network,
    pub(crate) workload: Workload,
    /// Requests that take the proxy's admission path, if any. They replace all of `workload` but its shape, and the
    /// fleet must serve as much of them as one pod does.
    pub(crate) traffic: Option<Traffic>,
    /// The request rate after the faults have stopped, as a multiple of the rate before.
    pub(crate) calm_load: f64,
    pub(crate) faults: Vec<Scheduled>,
    pub(crate) promise: Promise,
    /// Entries of (time, gossip keys): from that time on, pods switch to those keys and encrypt with the first. If this
    /// is empty, all processes share one key.
    pub(crate) keys: Vec<(Micros, &'static [u8])>,
    /// A process that starts in one of these periods withholds its additions from each new peer at first, as 0.8.0
    /// does.
    pub(crate) withholding: Vec<std::ops::Range<Micros>>,
    /// Whether gossip datagrams are really encrypted and decrypted. Otherwise they are only encoded and decoded.
    pub(crate) sealed: bool,
    /// Efficiency (admitted tokens relative to an ideal central counter) is measured over the whole windows that start
    /// after this time.
    pub(crate) measure_from: Option<Micros>,
    /// Whether one more replica is killed shortly before the run ends. The check that the fleet has recovered is then
    /// skipped.
    pub(crate) finale: bool,
    /// Whether the end of the run checks that all replicas have recovered.
    pub(crate) recovers: bool,
    /// Settings for proxies, callers and upstreams on simulated TCP, in plans that run whole pods. If `None`, callers
    /// use the limiter directly.
    pub(crate) http: Option<Http>,
    /// The configurations, requests and outages of the multi-tenant scenario `tenants`. They replace the limits, the
    /// workload and the faults above.
    pub(crate) tenants: Option<Script>,
    /// The same for the scenario `together`.
    pub(crate) together: Option<crate::together::Script>,
    /// The same for the scenario `jobs`.
    pub(crate) jobs: Option<crate::jobs::Script>,
    /// The bursts and releases of the scenario `days`, whose oracle replaces the usual one.
    pub(crate) days: Option<crate::days::Days>,
    /// The actions of the scenario `life`, which has its own clients and oracle.
    pub(crate) life: Option<crate::life::Life>,
    /// The same for the scenario `bucket-life`.
    pub(crate) buckets: Option<crate::buckets::Script>,
    /// The simulated Kubernetes Deployment that runs the processes, if any. Only `Layer::Events` supports it.
    pub(crate) kubernetes: Option<Kubernetes>,
    /// The fraction of the limit that every window must use. The worst window is then reported as the efficiency.
    pub(crate) utilization: Option<Utilization>,
    /// Whether a new pod may give up waiting for a peer's acknowledgement. If not, giving up is reported as a
    /// violation.
    pub(crate) may_give_up: bool,
    /// The pods' `lost_pods` settings, and the promises that follow.
    pub(crate) losses: Losses,
}

/// A Deployment on Kubernetes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Kubernetes {
    pub(crate) discovery: Discovery,
    pub(crate) readiness: Readiness,
    /// The Deployment's `minReadySeconds`: how long a new pod must be ready before a rollout continues.
    pub(crate) min_ready: Micros,
    /// The time for which a process keeps serving after SIGTERM.
    pub(crate) linger: Micros,
}

/// The source of the pods' addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Discovery {
    /// A static list.
    Static,
    /// The headless Service. Each lookup goes to a random one of the caches, which all pods share.
    Dns { caches: usize },
    /// The Kubernetes API. It reports ended containers, and omits a pod from its `deletionTimestamp` on.
    Api,
}

/// The readiness probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Readiness {
    /// A TCP probe. It succeeds a few seconds after the start, whether or not the limiter has joined.
    Port,
    /// An HTTP probe of `/readyz`, which succeeds once the limiter is ready.
    Limiter,
}

/// A requirement that the fleet uses at least a given part of the first quota in every window. That quota must have
/// fixed windows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Utilization {
    /// The minimum, as a fraction of the limit.
    pub(crate) min: f64,
    /// The minimum applies to every whole window that starts at this time or later.
    pub(crate) since: Since,
}

/// The time from which a minimum utilization is required.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Since {
    Time(Micros),
    /// `margin` after a killed pod can be declared dead by absence. That is `absent_for` after its address left
    /// discovery and all DNS caches, or after another process started at that address.
    Absence {
        margin: Micros,
    },
}

/// Settings for the proxies, their callers and their upstreams.
#[derive(Clone, Debug)]
pub(crate) struct Http {
    /// Number of upstreams that serve the model, each behind a deployment with the plan's limit. Requests fail over to
    /// them in order.
    pub(crate) upstreams: usize,
    /// Fraction of requests that stream.
    pub(crate) streams: f64,
    /// Maximum fraction of a response's duration that passes before its first byte.
    pub(crate) before_first: f64,
    /// Fraction of streams that stall partway.
    pub(crate) stalls: f64,
    /// Fraction of responses that never start.
    pub(crate) hangs: f64,
    /// How long callers keep sending to a pod after its shutdown begins.
    pub(crate) lag: Micros,
    /// This field and the next three set the proxy settings of the same names.
    pub(crate) linger: Duration,
    pub(crate) drain: Duration,
    pub(crate) first_byte: Duration,
    pub(crate) idle: Duration,
    /// How much longer than the network's round trip it takes to connect to an upstream. If it is not zero, upstreams
    /// close each connection after one response, so that every request is delayed.
    pub(crate) connect_delay: Duration,
    /// No requests are sent after this time.
    pub(crate) quiet_from: Micros,
    /// Whether upstreams fail in this plan, so that failed responses are acceptable.
    pub(crate) upstream_fails: bool,
    /// The provider whose rate limiting the upstreams imitate, if any.
    pub(crate) provider: Option<Provider>,
    /// Changes of the request rate, in the order of their times.
    pub(crate) loads: Vec<Load>,
    /// Whether the judge's second rule applies. Only ready pods then get requests, and a rejected one is repeated once.
    pub(crate) judges_recovery: bool,
}

/// A multiple of the workload's request rate, which applies from a time on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    pub(crate) from: Micros,
    pub(crate) factor: f64,
}

/// A provider's rate limit, nominally equal to the plan's limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Provider {
    /// The provider's name in the configuration.
    pub(crate) name: &'static str,
    /// The name of the counting rule with which the fake upstream imitates this provider.
    pub(crate) rule: &'static str,
    /// The fraction of the limit that a client outside the fleet uses.
    pub(crate) outside_usage: f64,
    /// The time at which the provider lowers its limit, and the fraction that remains.
    pub(crate) lowered: Option<(Micros, f64)>,
    /// Start of the measurement of the provider's throughput.
    pub(crate) measure_from: Micros,
    /// The pass criteria: the minimum fraction of the provider's available capacity that the fleet must use, and the
    /// maximum fraction of requests that the provider may reject.
    pub(crate) promise: (f64, f64),
}

/// Network behaviour without faults.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Network {
    pub(crate) delay: (Micros, Micros),
    /// Fraction of datagrams that take ten times as long.
    pub(crate) tail: f64,
    pub(crate) loss: f64,
}

impl Network {
    /// A cluster network: 0.5 to 2.5 ms one way.
    pub(crate) const LAN: Self = Self { delay: (500, 2_500), tail: 0.01, loss: 0.0 };
}

/// The guarantee that every window must meet.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Promise {
    /// No overshoot.
    Zero,
    /// The plan breaks a condition of the guarantee, so overshoot up to a documented bound is allowed.
    Bounded {
        /// Description of the broken condition.
        broken: &'static str,
        /// The allowed overshoot, as a fraction of the limit.
        limits: f64,
    },
}

impl Promise {
    /// Returns the allowed overshoot for a limit of `amount`.
    pub(crate) fn allows(self, amount: u64) -> u64 {
        match self {
            Self::Zero => 0,
            Self::Bounded { limits, .. } => (limits * amount as f64) as u64,
        }
    }
}

impl Plan {
    /// Returns the length of the window of the first quota.
    pub(crate) fn window(&self) -> Micros {
        self.quotas[0].window().ms().get() * 1_000
    }

    /// Returns whether all quotas have fixed windows.
    pub(crate) fn has_fixed_windows(&self) -> bool {
        self.quotas.iter().all(|quota| quota.kind() == WindowKind::Fixed)
    }

    pub(crate) fn judges_recovery(&self) -> bool {
        self.http.as_ref().is_some_and(|http| http.judges_recovery)
    }

    pub(crate) fn outages(&self) -> Option<crate::life::Outages> {
        self.life.as_ref()?.outages
    }

    pub(crate) fn uses_headless_service(&self) -> bool {
        self.settings.directory == Directory::Name
    }
}

/// Returns membership settings under which the limit holds whichever replicas die: a new replica never gives up waiting
/// for its peers, and takes no share of the window in which it starts.
pub(crate) fn strict_settings(directory: Directory, absent_for: Duration) -> RosterSettings {
    RosterSettings {
        directory,
        absent_for,
        on_silence: OnSilence::Closed,
        patience: Duration::from_secs(30),
        first_window: FirstWindow::Wait,
    }
}
