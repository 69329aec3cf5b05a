//! Scenarios on Kubernetes: cached DNS responses, rollouts, and pods that die without a graceful shutdown.
//!
//! Unless stated otherwise, three pods are offered three times their limit. No window may exceed the limit.

use std::time::Duration;

use quotum::Quota;
use quotum::ledger::{Directory, FirstWindow, OnSilence, RosterSettings};

use super::{SECOND, base_plan};
use crate::Micros;
use crate::fault::{Fault, Scheduled, Swarm};
use crate::requirements::Requires;
use crate::rng::Rng;
use crate::scenario::{Discovery, Kubernetes, Plan, Readiness, Scenario, Since, Utilization};
use crate::workload::Costs;

pub(super) const SCENARIOS: &[Scenario] = &[
    scenario("k8s-cold-start", "pods start behind a DNS cache of 30 s: no pod gives up on a healthy peer", cold_start),
    Scenario {
        default_seeds: ALL_START_TIMES,
        ..scenario(
            "k8s-rollout",
            "a rollout of proxies, as in deploy/base: 90% of every window is used",
            rollout_of_proxies,
        )
    },
    Scenario {
        default_seeds: ALL_START_TIMES,
        ..scenario(
            "k8s-rollout-embedded",
            "a rollout of applications that are ready before their limiter has joined: 90% of every window is \
             used",
            rollout_of_applications,
        )
    },
    scenario(
        "k8s-rollout-quick",
        "all pods of a static list restart within seconds, just before a window starts: 90% of every window is \
         used",
        quick_rollout,
    ),
    scenario("k8s-force-delete", "a pod is killed 2 s after SIGTERM: no later window loses its share", force_delete),
    scenario(
        "k8s-address-removed",
        "a killed pod's address leaves DNS: its share returns within absent_for + 15 s, also across a rollout",
        |seed| killed(seed, false),
    ),
    scenario(
        "k8s-address-reused",
        "another pod gets a killed pod's address: its share returns within absent_for + 15 s, also across a rollout",
        |seed| killed(seed, true),
    ),
    scenario(
        "k8s-lost-node",
        "a node is lost, with Kubernetes discovery: the share returns within absent_for + 15 s of the pod's deletion",
        lost_node,
    ),
    scenario(
        "k8s-forget",
        "a lost node or CrashLoopBackOff stays in DNS: the share returns within 15 s of `quotum forget`",
        forget,
    ),
    Scenario {
        requires: Requires {
            sometimes: &[("rollout", 0.5), ("forced deletion", 0.3), ("lost node", 0.2), ("crash loop", 0.2)],
            ..Requires::NOTHING
        },
        ..scenario("k8s-storm", "rollouts, forced deletions, lost nodes and crash loops at random: no overshoot", storm)
    },
];

const fn scenario(name: &'static str, about: &'static str, draw: fn(u64) -> Plan) -> Scenario {
    Scenario { name, description: about, default_seeds: 5, twice_every: 10, draw, requires: Requires::NOTHING }
}

/// Any 20 consecutive seeds start a rollout at ten points in the window, for each of two window lengths.
const ALL_START_TIMES: u64 = 20;

/// Time allowed for a cold start: a cached DNS response expires, the pods start, and they wait for their first share.
const WARM_UP: Micros = 50 * SECOND;

/// How soon the other pods must be able to use a dead pod's share, counted from when its death can be confirmed: on
/// direct evidence, or after `absent_for`.
const MARGIN: Micros = 15 * SECOND;

/// How long a pod must be missing from discovery to be declared dead. It is shorter than the default, to keep runs
/// short, and longer than a rollout.
const ABSENT_FOR: Micros = 180 * SECOND;

/// The kind of pod.
#[derive(Clone, Copy, Debug)]
enum Workload {
    /// `quotum serve` with the manifests of `deploy/base`.
    Proxy,
    /// An application with the library's defaults, in a Deployment with a TCP readiness probe.
    Embedded,
}

/// Returns a plan for a three-pod Kubernetes Deployment without faults, whose DNS lookups go through one or two caches.
fn deployment(seed: u64, rng: &mut Rng, workload: Workload, window_s: u64) -> Plan {
    let mut plan = base_plan(seed, rng, 3, window_s);
    plan.quotas = vec![Quota::tokens(1_000 * window_s).per(Duration::from_secs(window_s))];
    plan.workload.costs = Costs::Flat { tokens: 200 };
    plan.workload.rate = 15.0;
    plan.workload.hold = (SECOND / 10, 2 * SECOND);
    plan.start_spread = 3 * SECOND;
    let (readiness, min_ready, linger, first_window) = match workload {
        Workload::Proxy => (Readiness::Limiter, 10 * SECOND, 5 * SECOND, FirstWindow::Wait),
        Workload::Embedded => (Readiness::Port, 0, 0, FirstWindow::Admit),
    };
    let absent_for = Duration::from_micros(ABSENT_FOR);
    plan.settings =
        RosterSettings { directory: Directory::Name, absent_for, first_window, ..RosterSettings::default() };
    let discovery = Discovery::Dns { caches: rng.pick(&[1, 2]) };
    plan.kubernetes = Some(Kubernetes { discovery, readiness, min_ready, linger });
    plan
}

/// Like `deployment`, with windows of 10 s and a random kind of pod.
fn any_deployment(seed: u64, rng: &mut Rng) -> Plan {
    let workload = rng.pick(&[Workload::Proxy, Workload::Embedded]);
    deployment(seed, rng, workload, 10)
}

fn use_api_server(plan: &mut Plan) {
    plan.kubernetes = plan.kubernetes.map(|spec| Kubernetes { discovery: Discovery::Api, ..spec });
}

/// Returns the start of the first window after the warm-up.
fn first_full_window(plan: &Plan) -> Micros {
    (plan.phase + WARM_UP).next_multiple_of(plan.window()) - plan.phase
}

fn add_fault(plan: &mut Plan, at: Micros, fault: Fault) {
    plan.faults.push(Scheduled { at, until: at + 1, fault });
}

/// Requires every window after `since` to use a minimum fraction of the limit, and sets the end of the run.
fn require_utilization(plan: &mut Plan, least: f64, since: Since, end: Micros) {
    plan.utilization = Some(Utilization { min: least, since });
    (plan.storm, plan.end) = (end, end);
}

fn cold_start(seed: u64) -> Plan {
    let mut plan = any_deployment(seed, &mut Rng::stream(seed, "k8s-cold-start"));
    plan.may_give_up = false;
    require_utilization(&mut plan, 0.95, Since::Time(WARM_UP), WARM_UP + 30 * SECOND);
    plan
}

fn rollout_of_proxies(seed: u64) -> Plan {
    rollout(seed, Workload::Proxy)
}

fn rollout_of_applications(seed: u64) -> Plan {
    rollout(seed, Workload::Embedded)
}

fn rollout(seed: u64, workload: Workload) -> Plan {
    let mut rng = Rng::stream(seed, "k8s-rollout");
    let mut plan = deployment(seed, &mut rng, workload, if seed.is_multiple_of(2) { 10 } else { 60 });
    let (first, window) = (first_full_window(&plan), plan.window());
    let at = first + window * (seed / 2 % 10) / 10;
    add_fault(&mut plan, at, Fault::Rollout);
    require_utilization(&mut plan, 0.9, Since::Time(first), at + 130 * SECOND + window);
    plan
}

fn quick_rollout(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "k8s-rollout-quick");
    let mut plan = deployment(seed, &mut rng, Workload::Embedded, 60);
    plan.settings.directory = Directory::Static;
    plan.kubernetes =
        Some(Kubernetes { discovery: Discovery::Static, readiness: Readiness::Limiter, min_ready: 0, linger: 0 });
    plan.workload.hold = (SECOND / 100, SECOND / 10);
    let first = first_full_window(&plan);
    add_fault(&mut plan, first + rng.between(52 * SECOND, 58 * SECOND), Fault::Rollout);
    require_utilization(&mut plan, 0.9, Since::Time(first), first + 181 * SECOND);
    plan
}

fn force_delete(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "k8s-force-delete");
    let mut plan = deployment(seed, &mut rng, Workload::Proxy, 10);
    if seed.is_multiple_of(4) {
        use_api_server(&mut plan);
    }
    let (at, grace) = (WARM_UP + rng.below(30 * SECOND), 2 * SECOND);
    add_fault(&mut plan, at, Fault::ForceDelete { pod: rng.index(3), grace, reuses_address: false });
    require_utilization(&mut plan, 0.95, Since::Time(at + grace), at + 80 * SECOND);
    plan
}

/// Returns a plan in which a pod is killed without SIGTERM and deleted from Kubernetes. With `reuses_address`, another
/// pod gets its IP address.
fn killed(seed: u64, reuses_address: bool) -> Plan {
    let mut rng = Rng::stream(seed, "k8s-killed");
    let mut plan = any_deployment(seed, &mut rng);
    let at = WARM_UP + rng.below(30 * SECOND);
    add_fault(&mut plan, at, Fault::ForceDelete { pod: rng.index(3), grace: 0, reuses_address });
    require_recovery(&mut plan, &mut rng, at);
    plan
}

fn lost_node(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "k8s-lost-node");
    let mut plan = any_deployment(seed, &mut rng);
    use_api_server(&mut plan);
    let at = WARM_UP + rng.below(10 * SECOND);
    let until = at + 20 * SECOND;
    plan.faults.push(Scheduled { at, until, fault: Fault::LoseNode { pod: rng.index(3), keeps_running: false } });
    require_recovery(&mut plan, &mut rng, until);
    plan
}

/// Requires that the share of a pod deleted at `at` returns to the fleet. In even seeds, a rollout replaces all pods
/// while they are still waiting out `absent_for`, which must not restart the wait.
fn require_recovery(plan: &mut Plan, rng: &mut Rng, at: Micros) {
    if plan.seed.is_multiple_of(2) {
        add_fault(plan, at + rng.between(35 * SECOND, 60 * SECOND), Fault::Rollout);
    }
    require_utilization(plan, 0.95, Since::Absence { margin: MARGIN }, at + ABSENT_FOR + MARGIN + 60 * SECOND);
}

fn forget(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "k8s-forget");
    let mut plan = any_deployment(seed, &mut rng);
    let (at, pod) = (WARM_UP + rng.below(10 * SECOND), rng.index(3));
    let forgotten = at + 90 * SECOND;
    require_utilization(&mut plan, 0.95, Since::Time(forgotten + MARGIN), forgotten + MARGIN + 30 * SECOND);
    plan.faults.push(match seed % 2 {
        0 => Scheduled { at, until: at + 20 * SECOND, fault: Fault::LoseNode { pod, keeps_running: false } },
        _ => Scheduled { at, until: plan.end + 1, fault: Fault::CrashLoop { pod } },
    });
    add_fault(&mut plan, forgotten, Fault::ForgetDead);
    plan
}

/// Returns a plan with random Kubernetes faults. Half of the seeds also have random network faults and skewed clocks.
/// In those, a new pod never gives up waiting for unreachable peers, because that could exceed the limit.
fn storm(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "k8s-storm");
    let (workload, window_s) = (rng.pick(&[Workload::Proxy, Workload::Embedded]), rng.pick(&[10, 10, 60]));
    let mut plan = deployment(seed, &mut rng, workload, window_s);
    plan.slots = rng.between(3, 5) as usize;
    plan.settings.absent_for = Duration::from_secs(rng.pick(&[70, 300]));
    (plan.storm, plan.end) = (180 * SECOND, 240 * SECOND);
    if rng.chance(0.25) {
        use_api_server(&mut plan);
    }
    let has_network_faults = rng.chance(0.5);
    if has_network_faults {
        match seed % 3 {
            0 => plan.settings.on_silence = OnSilence::Closed,
            _ => plan.settings.patience = Duration::from_micros(plan.end),
        }
        plan.settings.first_window = FirstWindow::Wait;
        plan.clock_range_ms = rng.pick(&[5, 900]);
        let (slots, storm, window, phase) = (2 * plan.slots, plan.storm, plan.window(), plan.phase);
        plan.faults = Swarm { slots, faults_end: storm, window, phase, new_slots: true }.draw_network(&mut rng);
    }
    for _ in 0..rng.between(2, 7) {
        let at = rng.between(20 * SECOND, plan.storm);
        let pod = rng.index(plan.slots);
        let fault = match rng.below(10) {
            0..3 => Fault::Rollout,
            3..6 => Fault::ForceDelete { pod, grace: rng.pick(&[0, 2 * SECOND]), reuses_address: rng.chance(0.5) },
            6 => Fault::LoseNode { pod, keeps_running: has_network_faults && rng.chance(0.5) },
            7 | 8 => Fault::CrashLoop { pod },
            _ => Fault::ForgetDead,
        };
        let longest = rng.pick(&[3 * SECOND, 60 * SECOND]);
        plan.faults.push(Scheduled { at, until: at + rng.between(SECOND, longest), fault });
    }
    plan.faults.sort_by_key(|scheduled| (scheduled.at, scheduled.until));
    plan
}
