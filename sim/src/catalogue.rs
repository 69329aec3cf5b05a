//! The catalogue of scenarios.
//!
//! Invariant: every guarantee in docs/guarantees.md is tested by a scenario.

mod buckets;
mod budgets;
mod callers;
mod changes;
mod classes;
mod days;
mod efficiency;
mod http;
mod in_flight;
mod jobs;
mod jobs_chats;
mod kinds;
mod kubernetes;
mod life;
mod lost_pods;
mod outages;
mod pods;
mod pools;
mod sites;
mod state;
mod storm;
pub(crate) mod studies;
mod tenants;
mod together;
mod waste;

use std::time::Duration;

use quotum::ledger::{Directory, FirstWindow, OnSilence};
use quotum::{Mode, Quota};

use self::efficiency::{
    few_requests, healthy, hundred, partition, partition_uniform, rolling, rolling_killed, thousand, tight,
    underload_10, underload_30, underload_caps,
};
use self::storm::{OVERRUN_EXCEEDS, SWARM_SOMETIMES, swarm, swarm_amounts, swarm_faults, swarm_waits};
use crate::Micros;
use crate::fault::{Fault, Scheduled};
use crate::lost_pods::Losses;
use crate::requirements::Requires;
use crate::rng::Rng;
use crate::scenario::{Layer, Network, Plan, Promise, Scenario, strict_settings};
use crate::workload::{Costs, Shape, Workload};

const SECOND: Micros = 1_000_000;

/// Start time of a run: 2027-01-15T08:00:00Z, a multiple of every window length except a day.
pub(crate) const EPOCH_MS: u64 = 1_800_000_000_000;

/// Returns every scenario, in the order in which the `sweep` command runs them.
pub(crate) fn scenarios() -> impl Iterator<Item = &'static Scenario> {
    SCENARIOS
        .iter()
        .chain(callers::SCENARIOS)
        .chain(budgets::SCENARIOS)
        .chain(in_flight::SCENARIOS)
        .chain(classes::SCENARIOS)
        .chain(waste::SCENARIOS)
        .chain(changes::SCENARIOS)
        .chain(state::SCENARIOS)
        .chain(kubernetes::SCENARIOS)
        .chain(lost_pods::SCENARIOS)
        .chain(sites::SCENARIOS)
        .chain(days::SCENARIOS)
        .chain(buckets::SCENARIOS)
        .chain(life::SCENARIOS)
        .chain(outages::SCENARIOS)
        .chain(pods::SCENARIOS)
        .chain(http::SCENARIOS)
}

/// Returns the scenario with this name.
pub(crate) fn scenario(name: &str) -> Option<&'static Scenario> {
    scenarios().find(|scenario| scenario.name == name)
}

/// The general scenarios. They run on the event layer, the fast simulator that calls the limiter without any I/O.
const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "swarm",
        description: "random faults and workloads within the guarantee's conditions: no overshoot, and recovery once \
             faults stop",
        default_seeds: 200,
        twice_every: 10,
        draw: swarm,
        requires: Requires { sometimes: SWARM_SOMETIMES, ..Requires::NOTHING },
    },
    Scenario {
        name: "swarm-strict",
        description: "the seeds of swarm, with mode strict and fixed windows that never change",
        // Half of its runs are those of `swarm`, so a default sweep runs only its regression seeds.
        default_seeds: 0,
        twice_every: 10,
        draw: swarm_faults,
        requires: Requires { sometimes: &[OVERRUN_EXCEEDS], ..Requires::NOTHING },
    },
    Scenario {
        name: "swarm-waits",
        description: "the seeds of swarm, with requests that wait up to 5 s for refunds",
        default_seeds: 5,
        twice_every: 10,
        draw: swarm_waits,
        requires: Requires { sometimes: &[("queued and admitted", 0.5), OVERRUN_EXCEEDS], ..Requires::NOTHING },
    },
    Scenario {
        name: "swarm-amounts",
        description: "the seeds of swarm, with limits that change only in amount",
        // Most of its runs are those of `swarm`, so a default sweep runs only its regression seeds.
        default_seeds: 0,
        twice_every: 6,
        draw: swarm_amounts,
        requires: Requires::NOTHING,
    },
    Scenario {
        name: "edge",
        description: "the upstream counts by arrival time: the boundary guard keeps its count within the limit",
        default_seeds: 5,
        twice_every: 10,
        draw: edge,
        requires: Requires {
            sometimes: &[("boundary guard", 0.9), ("upstream window crossed", 0.3), ("upstream window before", 0.2)],
            ..Requires::NOTHING
        },
    },
    Scenario {
        name: "first-window-admit",
        description: "condition broken: the whole fleet restarts inside a window with first_window: admit",
        default_seeds: 10,
        twice_every: 10,
        draw: first_window_admit,
        requires: Requires { sometimes: &[("all die", 0.9)], ..Requires::NOTHING },
    },
    Scenario {
        name: "fair-share",
        description: "condition broken: a newcomer stops waiting for a listed replica that is alive but unreachable",
        default_seeds: 5,
        twice_every: 10,
        draw: fair_share,
        requires: Requires { sometimes: &[("gave up", 0.5)], ..Requires::NOTHING },
    },
    Scenario {
        name: "lying-directory",
        description: "condition broken: discovery omits live replicas during a cold start",
        default_seeds: 5,
        twice_every: 10,
        draw: lying_directory,
        requires: Requires { sometimes: &[("incomplete discovery", 0.9)], ..Requires::NOTHING },
    },
    Scenario {
        name: "false-death",
        description: "condition broken: an operator runs `quotum forget` for a live, partitioned replica",
        default_seeds: 5,
        twice_every: 10,
        draw: false_death,
        requires: Requires { sometimes: &[("false proof of death", 0.9)], ..Requires::NOTHING },
    },
    Scenario {
        name: "clocks",
        description: "condition broken: clocks up to 8 s from true time, four times epsilon",
        default_seeds: 5,
        twice_every: 10,
        draw: clocks,
        requires: Requires::NOTHING,
    },
    Scenario {
        name: "healthy",
        description: "efficiency: no faults, shares of at least 20 average requests, every load shape, 2 to 30 replicas",
        default_seeds: 1,
        twice_every: 6,
        draw: healthy,
        requires: Requires { efficiency: 0.995, ..Requires::NOTHING },
    },
    Scenario {
        name: "tight",
        description: "efficiency: no faults, shares of 1 to 20 average requests",
        default_seeds: 3,
        twice_every: 6,
        draw: tight,
        requires: Requires { efficiency: 0.97, ..Requires::NOTHING },
    },
    Scenario {
        name: "hundred",
        description: "efficiency: 100 replicas, 250 ms between gossip ticks",
        default_seeds: 2,
        twice_every: 25,
        draw: hundred,
        requires: Requires { efficiency: 0.985, sometimes: &[("fragments", 0.9)], ..Requires::NOTHING },
    },
    Scenario {
        name: "thousand",
        description: "1,000 replicas on a static list, 10% replaced: rosters are sent in parts, and all replicas join",
        default_seeds: 1,
        twice_every: 4,
        draw: thousand,
        requires: Requires::NOTHING,
    },
    Scenario {
        name: "partition",
        description: "efficiency: the fleet is split into two or three parts for longer than a window, any load shape",
        default_seeds: 2,
        twice_every: 6,
        draw: partition,
        requires: Requires { efficiency_of_components: 0.99, ..Requires::NOTHING },
    },
    Scenario {
        name: "partition-uniform",
        description: "efficiency: a partition under uniform load, compared with a single central counter",
        default_seeds: 2,
        twice_every: 6,
        draw: partition_uniform,
        requires: Requires { efficiency: 0.99, efficiency_of_components: 0.99, ..Requires::NOTHING },
    },
    Scenario {
        name: "rolling",
        description: "efficiency: all replicas are replaced gracefully in turn, at new addresses behind a headless Service",
        default_seeds: 3,
        twice_every: 6,
        draw: rolling,
        requires: Requires { efficiency: 0.98, ..Requires::NOTHING },
    },
    Scenario {
        name: "rolling-killed",
        description: "efficiency: every replica is killed and restarted in its slot, which confirms its death",
        default_seeds: 3,
        twice_every: 6,
        draw: rolling_killed,
        requires: Requires::NOTHING,
    },
    Scenario {
        name: "underload-10",
        description: "unnecessary rejections at 90% of the limit, 2 to 10 replicas",
        default_seeds: 3,
        twice_every: 6,
        draw: underload_10,
        requires: Requires { wrongful: Some(0.006), ..Requires::NOTHING },
    },
    Scenario {
        name: "underload-30",
        description: "unnecessary rejections at 90% of the limit, 30 replicas",
        default_seeds: 1,
        twice_every: 10,
        draw: underload_30,
        requires: Requires { wrongful: Some(0.01), ..Requires::NOTHING },
    },
    Scenario {
        name: "underload-caps",
        description: "unnecessary rejections when reservations exceed twice the usage, 2 to 10 replicas (reported only)",
        default_seeds: 3,
        twice_every: 6,
        draw: underload_caps,
        requires: Requires::NOTHING,
    },
    Scenario {
        name: "few-requests",
        description: "10 requests a minute on 30 replicas",
        default_seeds: 1,
        twice_every: 10,
        draw: few_requests,
        requires: Requires { efficiency: 0.99, ..Requires::NOTHING },
    },
    Scenario {
        name: "sliding",
        description: "sliding windows: no interval of the window's length exceeds the limit; faults in half of the seeds",
        default_seeds: 5,
        twice_every: 6,
        draw: kinds::sliding,
        requires: Requires { efficiency: 0.80, ..Requires::NOTHING },
    },
    Scenario {
        name: "bucket",
        description: "token buckets: a continuously refilled bucket is never overdrawn; faults in half of the seeds",
        default_seeds: 3,
        twice_every: 6,
        draw: kinds::bucket,
        requires: Requires { efficiency: 0.90, ..Requires::NOTHING },
    },
    Scenario {
        name: "day",
        description: "local days of 23, 24 and 25 hours, with and without gradual release; faults in half of the seeds",
        default_seeds: 1,
        twice_every: 10,
        draw: kinds::day,
        requires: Requires { efficiency: 0.98, ..Requires::NOTHING },
    },
    Scenario {
        name: "several-windows",
        description: "three simultaneous windows of different kinds for one unit",
        default_seeds: 3,
        twice_every: 6,
        draw: kinds::several_windows,
        requires: Requires::NOTHING,
    },
    Scenario {
        name: "kinds-upstream",
        description: "the upstream counts sliding windows and buckets by arrival time, within the boundary guard",
        default_seeds: 3,
        twice_every: 6,
        draw: kinds::upstream,
        requires: Requires::NOTHING,
    },
    Scenario {
        name: "elastic",
        description: "mode elastic under random faults: at most (1 + beta) times the limit",
        default_seeds: 10,
        twice_every: 6,
        draw: kinds::elastic,
        requires: Requires::NOTHING,
    },
    Scenario {
        name: "sum",
        description: "mode sum with a margin of 5%; faults in half of the seeds",
        default_seeds: 5,
        twice_every: 6,
        draw: kinds::sum_fixed,
        requires: Requires::NOTHING,
    },
    Scenario {
        name: "sum-auto",
        description: "mode sum with an automatic margin; faults in half of the seeds",
        default_seeds: 5,
        twice_every: 6,
        draw: kinds::sum_auto,
        requires: Requires::NOTHING,
    },
    Scenario {
        name: "sum-alone",
        description: "mode sum with a margin of 10% and all replicas isolated: the worst case of its bound",
        default_seeds: 5,
        twice_every: 6,
        draw: kinds::sum_alone,
        requires: Requires { sometimes: &[("over the limit, as the mode allows", 0.9)], ..Requires::NOTHING },
    },
    Scenario {
        name: "limit-change",
        description: "limits rise and fall replica by replica under random faults: at most the larger limit, then the new one",
        default_seeds: 10,
        twice_every: 6,
        draw: kinds::limit_change,
        requires: Requires {
            sometimes: &[("limits change", 0.99), ("limits changed everywhere", 0.9)],
            ..Requires::NOTHING
        },
    },
    Scenario {
        name: "limit-halved",
        description: "efficiency: limits are halved or doubled replica by replica without faults, compared with the \
             larger limit",
        default_seeds: 5,
        twice_every: 6,
        draw: kinds::limit_halved,
        requires: Requires { efficiency: 0.95, ..Requires::NOTHING },
    },
    Scenario {
        name: "limit-unknown",
        description: "efficiency: a new deployment is rolled out pod by pod, measured from the first pod that has it",
        default_seeds: 5,
        twice_every: 6,
        draw: kinds::limit_unknown,
        requires: Requires { efficiency: 0.95, ..Requires::NOTHING },
    },
];

fn base_plan(seed: u64, rng: &mut Rng, slots: usize, window_s: u64) -> Plan {
    let window = Duration::from_secs(window_s);
    let end = 60 * SECOND;
    Plan {
        scenario: "",
        seed,
        layer: Layer::Events,
        quotas: vec![Quota::tokens(100_000).per(window)],
        mode: Mode::Strict,
        sets: Vec::new(),
        midnights: Vec::new(),
        unknown: false,
        slots,
        ghosts: 0,
        start_spread: 300_000,
        phase: rng.below(window_s * SECOND),
        storm: end,
        end,
        interval: Duration::from_millis(100),
        wait: Duration::from_millis(20),
        edge: Duration::from_millis(50),
        upstream_behind: Duration::ZERO,
        settings: strict_settings(Directory::Static, Duration::from_secs(10)),
        preset: None,
        exclusive: true,
        persists_state: false,
        callers: Vec::new(),
        budgets: None,
        in_flight: None,
        classes: Vec::new(),
        delisted_after: 2 * SECOND,
        directory_lag: 0,
        drain: 10 * SECOND,
        clock_range_ms: 5,
        drift_ppm: 20,
        network: Network::LAN,
        workload: Workload {
            shape: Shape::Uniform,
            costs: Costs::Llm { scale: 1.0 },
            rate: 10.0,
            hold: (SECOND, 8 * SECOND),
            cancelled: 0.0,
            unsettled: 0.0,
            above: 0.0,
            large: 0.0,
            large_tokens: 0,
            retries: 0.0,
            impatient: 0.0,
        },
        traffic: None,
        calm_load: 1.0,
        faults: Vec::new(),
        promise: Promise::Zero,
        keys: Vec::new(),
        withholding: Vec::new(),
        sealed: false,
        measure_from: None,
        finale: false,
        recovers: false,
        http: None,
        tenants: None,
        together: None,
        jobs: None,
        days: None,
        buckets: None,
        life: None,
        kubernetes: None,
        utilization: None,
        may_give_up: true,
        losses: Losses::default(),
    }
}

/// Sets the limit so that each replica's share of a window holds `reservations` average requests. Sets the request rate
/// so that the offered usage is `load` times the limit.
fn set_load(plan: &mut Plan, reservations: f64, load: f64) {
    let (reserved, used) = plan.workload.costs.means();
    let limit = (reservations * plan.slots as f64 * reserved) as u64;
    let window = plan.quotas[0].window().duration();
    plan.quotas[0] = Quota::tokens(limit.max(1)).per(window);
    plan.workload.rate = load * limit as f64 / used / window.as_secs_f64();
}

fn edge(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "edge");
    let mut plan = base_plan(seed, &mut rng, 5, 2);
    plan.clock_range_ms = 0;
    plan.drift_ppm = 0;

    plan.workload.hold = (50_000, SECOND);
    set_load(&mut plan, 10.0, 5.0);
    plan.workload.rate = plan.workload.rate.min(400.0);
    plan.end = 30 * SECOND;
    plan.storm = plan.end;

    skew_upstream_clock(&mut plan);
    plan
}

/// Picks a boundary guard (`edge`: a request this close to a window boundary is charged to both windows), and sets the
/// upstream's clock back by at most that much.
fn skew_upstream_clock(plan: &mut Plan) {
    let mut rng = Rng::stream(plan.seed, "upstream-behind");
    plan.edge = Duration::from_millis(rng.pick(&[50, 50, 300]));
    plan.upstream_behind = plan.edge * rng.pick(&[0, 0, 1, 2]) / 2;
}

fn first_window_admit(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "first-window-admit");
    let mut plan = base_plan(seed, &mut rng, 4, 10);
    plan.settings.first_window = FirstWindow::Admit;
    set_load(&mut plan, 20.0, 5.0);

    let deaths = rng.between(1, 3);
    for _ in 0..deaths {
        let at = rng.between(2 * SECOND, 40 * SECOND);
        let down = rng.between(200_000, 2 * SECOND);
        plan.faults.push(Scheduled { at, until: at + 1, fault: Fault::AllDie { down } });
    }

    plan.promise = Promise::Bounded {
        broken: "a restart of the whole fleet inside one window (first_window: admit)",
        limits: deaths as f64,
    };
    plan
}

fn fair_share(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "fair-share");
    let slots = rng.between(3, 6) as usize;
    let mut plan = base_plan(seed, &mut rng, slots, 6);
    plan.settings.on_silence = OnSilence::FairShare;
    plan.settings.patience = Duration::from_secs(4);
    plan.settings.directory = Directory::Name;
    plan.settings.absent_for = Duration::from_secs(3_600);
    plan.exclusive = false;
    set_load(&mut plan, 20.0, 5.0);

    // A new pod starts during the partition, so it reaches only one side and gives up waiting for the other.
    let at = rng.between(14 * SECOND, 25 * SECOND);
    let until = at + rng.between(12 * SECOND, 25 * SECOND);
    plan.faults.push(Scheduled { at, until, fault: Fault::Split { ways: 2, salt: rng.next() } });
    let to = slots + 1;
    plan.faults.push(Scheduled { at: at + 100_000, until: plan.end, fault: Fault::Scale { to } });

    plan.promise = Promise::Bounded {
        broken: "a newcomer gave up on live replicas (on_silence: fair_share): L/n each",
        limits: 1.0 / (slots + 1) as f64,
    };
    plan
}

fn lying_directory(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "lying-directory");
    let slots = rng.between(2, 6) as usize;
    let mut plan = base_plan(seed, &mut rng, slots, 5);
    plan.settings.directory = Directory::Name;
    set_load(&mut plan, 20.0, 5.0);
    plan.faults.push(Scheduled { at: 0, until: 20 * SECOND, fault: Fault::LyingDirectory });

    plan.promise = Promise::Bounded {
        broken: "discovery omits live replicas (condition D): (k-1) L for k groups that do not know each other",
        limits: 1.0,
    };
    plan
}

fn false_death(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "false-death");
    let slots = rng.between(3, 6) as usize;
    let mut plan = base_plan(seed, &mut rng, slots, 5);
    set_load(&mut plan, 20.0, 5.0);

    let slot = rng.index(slots);
    let at = rng.between(14 * SECOND, 20 * SECOND);
    // The replica is isolated, so it does not learn that it was declared dead.
    plan.faults.push(Scheduled { at, until: at + 25 * SECOND, fault: Fault::Flap { slot, period: 0 } });
    plan.faults.push(Scheduled { at: at + SECOND, until: at + SECOND + 1, fault: Fault::ForgetAlive { slot } });

    plan.promise = Promise::Bounded {
        broken: "a false proof of death: L/|U| for each live replica declared dead",
        // The pod that was wrongly declared dead still spends its share, so allow that much overshoot, plus a little
        // for rounding.
        limits: 1.0 / slots as f64 + 1e-3,
    };
    plan
}

fn clocks(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "clocks");
    let slots = rng.between(3, 6) as usize;
    let mut plan = base_plan(seed, &mut rng, slots, 5);
    plan.clock_range_ms = 8_000;
    set_load(&mut plan, 20.0, 5.0);

    let rolling = Fault::Rolling { pause: rng.between(200_000, 2 * SECOND), same_slot: true };
    plan.faults.push(Scheduled { at: 15 * SECOND, until: 15 * SECOND + 1, fault: rolling });

    let at = rng.between(35 * SECOND, 45 * SECOND);
    let crash = Fault::Crash { slot: rng.index(slots), down: Some(rng.between(50_000, SECOND)), same_slot: true };
    plan.faults.push(Scheduled { at, until: at + 1, fault: crash });

    plan.promise = Promise::Bounded {
        broken: "clocks outside epsilon: L m / |U|, for m dead replicas that had taken a share of the window",
        limits: 1.0,
    };
    plan
}
