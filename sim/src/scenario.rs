//! A scenario draws a plan from a seed: fleet, directory, network, clocks, workload,
//! faults, and what must hold.
//!
//! Knows what a run is made of. Must not know how a layer carries it out. The invariant it
//! keeps: a plan is a function of the scenario's name and the seed, and names every
//! condition of the promise (README, the promise) that it breaks.

use std::time::Duration;

use quotum::ledger::{Directory, FirstWindow, OnSilence, RosterSettings, WindowKind};
use quotum::{Mode, Quota};

use crate::Micros;
use crate::changes::Limits;
use crate::fault::Scheduled;
use crate::tenants::Script;
use crate::workload::Workload;

/// A named family of runs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) about: &'static str,
    /// How many of the seeds asked for are run: all, or at most so many.
    pub(crate) most_seeds: u64,
    /// Every how many-th seed is run twice.
    pub(crate) twice_every: u64,
    pub(crate) draw: fn(u64) -> Plan,
    pub(crate) requires: Requires,
}

/// What a sweep of at least 50 seeds must show.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Requires {
    /// Mean efficiency against the undivided central counter.
    pub(crate) efficiency: f64,
    /// Mean efficiency against a counter per component.
    pub(crate) efficiency_of_components: f64,
    /// Share of requests refused although the fleet had enough.
    pub(crate) wrongful: Option<f64>,
    /// Whether something must have been uncovered in some seed.
    pub(crate) uncovered: bool,
    /// What must have been reached, and in which share of seeds.
    pub(crate) sometimes: &'static [(&'static str, f64)],
    /// The fewest seeds that cover the scenario's cases. A sweep over all scenarios runs at least so many.
    pub(crate) seeds: u64,
}

impl Scenario {
    /// Draws the plan of a seed.
    pub(crate) fn plan(&self, seed: u64) -> Plan {
        Plan { scenario: self.name, ..(self.draw)(seed) }
    }

    /// Returns the layer that carries its plans out, the same for every seed.
    pub(crate) fn layer(&self) -> Layer {
        self.plan(1).layer
    }
}

impl Requires {
    pub(crate) const NOTHING: Self = Self {
        efficiency: 0.0,
        efficiency_of_components: 0.0,
        wrongful: None,
        uncovered: false,
        sometimes: &[],
        seeds: 0,
    };
}

/// What carries a plan out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Layer {
    /// Ledgers driven by hand, without I/O.
    Events,
    /// Whole pods: the cluster loop, chitchat, sealed frames, in turmoil.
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

/// One run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) scenario: &'static str,
    pub(crate) seed: u64,
    pub(crate) layer: Layer,
    pub(crate) quotas: Vec<Quota>,
    pub(crate) mode: Mode,
    /// What the deployment's limits are in turn, where more than amounts change: it starts with the
    /// first, and `quotas` are those of all of them. Empty: `quotas` are its limits.
    pub(crate) sets: Vec<Limits>,
    /// The local midnights of the run, by the calendar, where a quota counts days.
    pub(crate) midnights: Vec<u64>,
    /// Whether replicas start without the deployment, and learn of it by a change of limits.
    pub(crate) unknown: bool,
    /// How many slots there are at the start.
    pub(crate) slots: usize,
    /// Listed slots at the end of the list in which no process ever starts.
    pub(crate) ghosts: usize,
    /// Within which time the first processes start.
    pub(crate) start_spread: Micros,
    /// Where in a window the run starts.
    pub(crate) phase: Micros,
    /// Faults happen until here.
    pub(crate) storm: Micros,
    /// The run ends here; from `storm` on the fleet must recover.
    pub(crate) end: Micros,
    pub(crate) interval: Duration,
    pub(crate) wait: Duration,
    pub(crate) edge: Duration,
    /// How far the upstream's clock is behind true time.
    pub(crate) upstream_behind: Duration,
    pub(crate) settings: RosterSettings,
    /// Whether processes bind their slots exclusively, so that a restart is a proof.
    pub(crate) exclusive: bool,
    /// Whether processes go on with what the one before them in their slot left.
    pub(crate) keeps_state: bool,
    /// The limits that each of some callers has; empty: there are none.
    pub(crate) callers: Vec<Quota>,
    /// The classes of callers that share the deployment's limits, with their weights; empty: there are none.
    pub(crate) classes: Vec<(&'static str, u32)>,
    /// How long after a death the headless name still lists it.
    pub(crate) delisted_after: Micros,
    /// How old the directory's answers are, at most.
    pub(crate) directory_lag: Micros,
    /// How long a leaving replica waits for requests in flight.
    pub(crate) drain: Micros,
    /// How far clocks are from true time, at most, at the start and after every step.
    pub(crate) clock_range_ms: u64,
    pub(crate) drift_ppm: u64,
    pub(crate) network: Network,
    pub(crate) workload: Workload,
    /// The load of the calm phase, as a part of the storm's.
    pub(crate) calm_load: f64,
    pub(crate) faults: Vec<Scheduled>,
    pub(crate) promise: Promise,
    /// Which keys processes start with from which instant on. The first key of each is the one that seals. Empty: all
    /// have the same one.
    pub(crate) keys: Vec<(Micros, &'static [u8])>,
    /// The newest wire version of processes that start from each instant on. One below this release's makes them pods
    /// of the release before. Empty: all are of this release.
    pub(crate) releases: Vec<(Micros, u8)>,
    /// Whether frames are really sealed and opened; else the codec alone is exercised.
    pub(crate) sealed: bool,
    /// When efficiency is measured: whole windows that start after this.
    pub(crate) measure_from: Option<Micros>,
    /// Whether one more replica dies shortly before the end.
    pub(crate) finale: bool,
    /// Whether the end of the run checks that everybody recovered.
    pub(crate) recovers: bool,
    /// What is around the pods' proxies, where callers reach them over simulated TCP; else
    /// callers ask the limiter itself. Only whole pods have a proxy.
    pub(crate) http: Option<Http>,
    /// The script of the scenario `tenants`. It replaces the limits, the workload and the faults above.
    pub(crate) tenants: Option<Script>,
    /// The Deployment that runs the processes, if there is one. Only the event layer supports it.
    pub(crate) kubernetes: Option<Kubernetes>,
    /// The part of the limit that every window must use. The worst window is then reported as the efficiency.
    pub(crate) utilization: Option<Utilization>,
    /// Whether a newcomer may give up waiting for a peer.
    pub(crate) may_give_up: bool,
}

/// A Deployment on Kubernetes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Kubernetes {
    pub(crate) discovery: Discovery,
    pub(crate) readiness: Readiness,
    /// `minReadySeconds`.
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
    /// The API server. It reports ended containers and omits a pod from its `deletionTimestamp` on.
    Api,
}

/// The readiness probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Readiness {
    /// A TCP probe. It succeeds a few seconds after the start, whether or not the limiter has joined.
    Port,
    /// `/readyz`.
    Limiter,
}

/// A minimum for the use of the first quota, which must have fixed windows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Utilization {
    /// The minimum, as a part of the limit.
    pub(crate) least: f64,
    /// It applies to every whole window that starts at this time or later.
    pub(crate) since: Since,
}

/// A time in a run.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Since {
    Time(Micros),
    /// `absent_for` and a margin after a killed pod's address has left discovery, including its caches, or another
    /// process has started at that address.
    Absence {
        margin: Micros,
    },
}

/// Callers and upstreams of proxies.
#[derive(Clone, Debug)]
pub(crate) struct Http {
    /// How many upstreams serve the one model, each behind a deployment with the plan's limit:
    /// the next one is asked when the one before does not take a request.
    pub(crate) upstreams: usize,
    /// Share of requests that ask for a stream.
    pub(crate) streams: f64,
    /// The most of an answer's time that passes before its first byte.
    pub(crate) before_first: f64,
    /// Share of streams that go silent in the middle.
    pub(crate) stalls: f64,
    /// Share of answers that never begin.
    pub(crate) hangs: f64,
    /// How long callers still send to a pod that was told to leave.
    pub(crate) lag: Micros,
    /// The pods' settings of these names.
    pub(crate) linger: Duration,
    pub(crate) drain: Duration,
    pub(crate) first_byte: Duration,
    pub(crate) idle: Duration,
    /// How much longer than the network's round trip it takes to connect to an upstream. If it is not zero, upstreams
    /// close each connection after one response, so that every request is delayed.
    pub(crate) connect_delay: Duration,
    /// From here on nobody asks.
    pub(crate) quiet_from: Micros,
    /// Whether upstreams fail, so that answers may.
    pub(crate) upstream_fails: bool,
    /// Whose limit the upstreams have, if they have one.
    pub(crate) provider: Option<Provider>,
}

/// A provider's limit, which is the plan's on paper.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Provider {
    /// As a configuration names it.
    pub(crate) name: &'static str,
    /// The stub's rule for counting.
    pub(crate) rule: &'static str,
    /// The part of it that a stranger uses.
    pub(crate) stranger: f64,
    /// From when on it is only so much of it.
    pub(crate) lowered: Option<(Micros, f64)>,
    /// From when on it is counted what it lets through.
    pub(crate) measure_from: Micros,
    /// The least part of what it would let through that is used, and the most of requests that it refuses.
    pub(crate) promise: (f64, f64),
}

/// The network when nothing is wrong.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Network {
    pub(crate) delay: (Micros, Micros),
    /// Share of datagrams that take ten times as long.
    pub(crate) tail: f64,
    pub(crate) loss: f64,
}

impl Network {
    /// A cluster network: 0.5 to 2.5 ms one way.
    pub(crate) const LAN: Self = Self { delay: (500, 2_500), tail: 0.01, loss: 0.0 };
}

/// What must hold in every window.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Promise {
    /// Not a token over.
    Zero,
    /// A condition is broken, and so much of the limit over is the stated bound.
    Bounded {
        /// Which condition.
        broken: &'static str,
        /// The bound, as a part of the limit.
        limits: f64,
    },
}

impl Promise {
    /// Returns how much over a limit of `amount` the promise allows.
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

    /// Says whether a part of an amount stays out of reach that a central counter has.
    pub(crate) fn is_plain(&self) -> bool {
        self.quotas.iter().all(|quota| quota.kind() == WindowKind::Fixed)
    }

    pub(crate) fn is_named(&self) -> bool {
        self.settings.directory == Directory::Name
    }
}

/// Settings under which the promise is zero, whatever dies.
pub(crate) fn strict_settings(directory: Directory, absent_for: Duration) -> RosterSettings {
    RosterSettings {
        directory,
        absent_for,
        on_silence: OnSilence::Closed,
        patience: Duration::from_secs(30),
        first_window: FirstWindow::Wait,
    }
}
