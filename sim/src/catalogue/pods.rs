//! Scenarios that run whole pods in the network simulator turmoil.
//!
//! They target bugs that need the real cluster loop, the gossip library chitchat, encryption and fragmentation.
//! Invariant: every plan here also runs on the event layer (the fast simulator without I/O), so that the two can be
//! compared.

use std::time::Duration;

use quotum::ledger::Directory;

use super::budgets::with_budgets;
use super::in_flight::with_slots;
use super::{SECOND, base_plan, set_load};
use crate::Micros;
use crate::fault::{Fault, Scheduled};
use crate::requirements::Requires;
use crate::rng::Rng;
use crate::scenario::{Layer, Plan, Promise, Scenario};
use crate::workload::Shape;

/// The scenarios that run whole pods, without their HTTP proxies.
pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "pods-swarm",
        description: "the faults, kinds, modes and workloads of swarm, on whole pods",
        default_seeds: 20,
        twice_every: 6,
        draw: swarm,
        requires: Requires { sometimes: SWARM_SOMETIMES, ..Requires::NOTHING },
    },
    Scenario {
        name: "pods-healthy",
        description: "efficiency: 3 whole pods without faults, with the cluster loop, chitchat and encrypted frames",
        default_seeds: 5,
        twice_every: 6,
        draw: healthy,
        requires: Requires { efficiency: 0.985, sometimes: &[], ..Requires::NOTHING },
    },
    Scenario {
        name: "pods-sigterm",
        description: "efficiency: every pod is shut down gracefully and replaced in turn, under load",
        default_seeds: 5,
        twice_every: 6,
        draw: sigterm,
        requires: Requires { sometimes: &[("left gracefully", 0.9)], ..Requires::NOTHING },
    },
    Scenario {
        name: "pods-window-edge",
        description: "responses that outlast a window and settle late: the upstream's count stays within the limit",
        default_seeds: 5,
        twice_every: 6,
        draw: window_edge,
        requires: Requires { sometimes: &[("late settlement", 0.9), ("boundary guard", 0.9)], ..Requires::NOTHING },
    },
    Scenario {
        name: "pods-endless",
        description: "endless responses on pods that shut down: they are cut off after the drain and still charged",
        default_seeds: 5,
        twice_every: 6,
        draw: endless,
        requires: Requires { sometimes: &[("cut off while it left", 0.9)], ..Requires::NOTHING },
    },
    Scenario {
        name: "pods-slow-upstream",
        description: "a slow upstream, with usage above reservations, unsettled permits and callers that give up",
        default_seeds: 5,
        twice_every: 6,
        draw: slow_upstream,
        requires: Requires { sometimes: &[("late settlement", 0.9), ("debt", 0.3)], ..Requires::NOTHING },
    },
    Scenario {
        name: "pods-parked",
        description: "pods shut down while requests wait for rights: every request gets a result",
        default_seeds: 5,
        twice_every: 6,
        draw: parked,
        requires: Requires { sometimes: &[("left gracefully", 0.5)], ..Requires::NOTHING },
    },
    Scenario {
        name: "pods-directory",
        description: "DNS responses lag by seconds while pods join and leave",
        default_seeds: 5,
        twice_every: 6,
        draw: lagging_directory,
        requires: Requires { sometimes: &[("stale discovery", 0.9), ("joined", 0.9)], ..Requires::NOTHING },
    },
    Scenario {
        name: "pods-lying-directory",
        description: "condition broken: DNS omits live pods during a cold start",
        default_seeds: 5,
        twice_every: 6,
        draw: lying_directory,
        requires: Requires { sometimes: &[("incomplete discovery", 0.9)], ..Requires::NOTHING },
    },
    Scenario {
        name: "pods-keys",
        description: "the gossip key is rotated in three steps, pod by pod, while pods run and are replaced: no frame is \
             dropped",
        default_seeds: 5,
        twice_every: 6,
        draw: keys,
        requires: Requires {
            sometimes: &[("left gracefully", 0.4), ("recovered", 0.9), ("keys changed while it ran", 0.4)],
            ..Requires::NOTHING
        },
    },
    Scenario {
        name: "pods-versions",
        description: "garbage and frames of other wire versions accompany half of the frames and have no effect",
        default_seeds: 5,
        twice_every: 6,
        draw: versions,
        requires: Requires { efficiency: 0.97, sometimes: &[("other wire versions", 0.9)], ..Requires::NOTHING },
    },
    Scenario {
        name: "pods-upgrade",
        description: "upgrade, rollback and upgrade again under load, beside pods that withhold their additions at first",
        default_seeds: 5,
        twice_every: 6,
        draw: upgrade,
        requires: Requires {
            sometimes: &[("additions withheld", 0.9), ("left gracefully", 0.9), ("recovered", 0.9)],
            ..Requires::NOTHING
        },
    },
    Scenario {
        name: "pods-chitchat",
        description: "chitchat stops in one pod after another: it is restarted, and no quota state is lost",
        default_seeds: 5,
        twice_every: 6,
        draw: chitchat,
        requires: Requires { efficiency: 0.97, sometimes: &[("chitchat started again", 0.9)], ..Requires::NOTHING },
    },
    Scenario {
        name: "pods-hundred",
        description: "100 whole pods: rosters are fragmented, no datagram is too large, and all pods join",
        default_seeds: 1,
        twice_every: 4,
        draw: hundred,
        requires: Requires::NOTHING,
    },
    Scenario {
        name: "pods-three-hundred",
        description: "300 whole pods: rosters are sent in parts, and all pods join",
        default_seeds: 1,
        twice_every: 4,
        draw: three_hundred,
        requires: Requires::NOTHING,
    },
];

/// Cases that the random-fault scenario `pods-swarm` must exercise, each with the minimum fraction of seeds. Events
/// inside the limiter are omitted, because they are not visible from outside a pod.
const SWARM_SOMETIMES: &[(&str, f64)] = &[
    ("windows change", 0.05),
    ("loss", 0.05),
    ("delay", 0.05),
    ("reorder", 0.05),
    ("duplicate", 0.05),
    ("replay", 0.05),
    ("garbage", 0.05),
    ("other wire versions", 0.05),
    ("additions withheld", 0.05),
    ("one-way cut", 0.05),
    ("split", 0.05),
    ("flapping link", 0.05),
    ("slow replica", 0.05),
    ("gossip pause", 0.05),
    ("clock step", 0.05),
    ("permanent crash", 0.05),
    ("restart in the same slot", 0.05),
    ("replacement", 0.05),
    ("rolling replacement", 0.05),
    ("all die", 0.05),
    ("joined", 0.8),
    ("gone", 0.3),
    ("a newcomer is blocked", 0.3),
    ("recovered", 0.2),
    ("converged", 0.2),
    ("queued", 0.4),
    ("queued and admitted", 0.2),
    ("boundary guard", 0.05),
    ("refused", 0.5),
    ("late settlement", 0.2),
    ("left gracefully", 0.05),
];

/// Makes a plan run whole pods in the network simulator turmoil, with what production always has, such as encrypted
/// gossip.
pub(super) fn pods(mut plan: Plan) -> Plan {
    plan.layer = Layer::Turmoil;
    plan.sealed = true;
    // A static peer list names fixed ports, so only one process at a time can run at each address.
    plan.exclusive |= plan.settings.directory == Directory::Static;
    plan
}

fn fleet(seed: u64, rng: &mut Rng) -> Plan {
    fleet_of(3, seed, rng)
}

/// Returns a plan with `slots` whole pods under load. Efficiency is measured after a warm-up of 8 s.
fn fleet_of(slots: usize, seed: u64, rng: &mut Rng) -> Plan {
    let mut plan = base_plan(seed, rng, slots, 5);
    plan.workload.shape = rng.pick(&[Shape::Uniform, Shape::Zipf, Shape::Bursts]);
    let load = rng.pick(&[0.9, 1.5, 5.0]);
    set_load(&mut plan, 20.0, load);
    plan.workload.hold = (SECOND / 10, 2 * SECOND);
    plan.end = 30 * SECOND;
    plan.storm = plan.end;
    plan.measure_from = Some(8 * SECOND);
    pods(plan)
}

fn healthy(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "pods-healthy");
    fleet(seed, &mut rng)
}

pub(super) fn swarm(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "pods-swarm");
    let slots = rng.pick(&[1, 2, 3, 3, 4, 4, 5, 5, 6]);
    let window_s = rng.pick(&[2, 2, 3]);
    let mut plan = super::storm::storm(seed, &mut rng, slots, window_s, 30 * SECOND);
    super::kinds::vary(&mut plan, seed);
    super::changes::maybe_reconfigure(&mut plan, seed);
    pods(plan)
}

/// Schedules an instantaneous fault.
pub(super) const fn at(at: Micros, fault: Fault) -> Scheduled {
    Scheduled { at, until: at + 1, fault }
}

fn sigterm(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "pods-sigterm");
    let mut plan = fleet(seed, &mut rng);
    plan.workload.rate *= 1.5;
    let named = rng.chance(0.5);
    plan.settings.directory = if named { Directory::Name } else { Directory::Static };
    let pause = rng.between(SECOND / 2, 3 * SECOND);
    plan.faults.push(at(rng.between(11, 15) * SECOND, Fault::Rolling { pause, same_slot: !named }));
    pods(plan)
}

fn window_edge(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "pods-window-edge");
    let mut plan = base_plan(seed, &mut rng, 3, 2);
    plan.clock_range_ms = 0;
    plan.drift_ppm = 0;
    set_load(&mut plan, 20.0, 3.0);
    plan.workload.hold = (SECOND, 6 * SECOND);
    plan.workload.above = rng.pick(&[0.0, 0.2]);
    plan.end = 25 * SECOND;
    plan.storm = plan.end;
    super::skew_upstream_clock(&mut plan);
    pods(plan)
}

fn endless(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "pods-endless");
    let mut plan = fleet(seed, &mut rng);
    plan.measure_from = None;
    plan.workload.hold = (40 * SECOND, 60 * SECOND);
    plan.drain = 2 * SECOND;
    for slot in 0..plan.slots {
        let when = rng.between(9, 20) * SECOND;
        plan.faults.push(at(when, Fault::Replace { slot, same_slot: true }));
    }
    plan
}

fn slow_upstream(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "pods-slow-upstream");
    let mut plan = fleet(seed, &mut rng);
    plan.measure_from = None;
    plan.workload.hold = (SECOND, rng.between(8, 15) * SECOND);
    plan.workload.above = 0.3;
    plan.workload.unsettled = 0.1;
    plan.workload.impatient = 0.2;
    plan.workload.retries = 0.5;
    plan
}

fn parked(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "pods-parked");
    let mut plan = fleet(seed, &mut rng);
    plan.measure_from = None;
    // An average request takes a third of a pod's share and links are slow, so most requests have to queue for a
    // transfer.
    set_load(&mut plan, 3.0, 4.0);
    plan.workload.hold = (SECOND / 10, SECOND);
    plan.wait = Duration::from_millis(rng.pick(&[300, 800]));
    plan.network.delay = (20_000, 120_000);
    for slot in 0..plan.slots {
        let when = rng.between(9 * SECOND, 22 * SECOND);
        plan.faults.push(at(when, Fault::Replace { slot, same_slot: true }));
    }
    plan
}

fn lagging_directory(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "pods-directory");
    let mut plan = fleet(seed, &mut rng);
    plan.measure_from = None;
    plan.settings.directory = Directory::Name;
    plan.directory_lag = rng.between(1, 3) * SECOND;
    plan.delisted_after = rng.between(1, 5) * SECOND;
    let stale = Fault::StaleDirectory(rng.between(1, 4) * SECOND);
    plan.faults.push(Scheduled { at: 5 * SECOND, until: 20 * SECOND, fault: stale });
    plan.faults.push(at(9 * SECOND, Fault::Scale { to: 5 }));
    plan.faults.push(at(rng.between(10, 14) * SECOND, Fault::Replace { slot: 0, same_slot: false }));
    let down = Some(rng.between(SECOND / 10, 3 * SECOND));
    plan.faults.push(at(rng.between(10, 18) * SECOND, Fault::Crash { slot: 1, down, same_slot: false }));
    pods(plan)
}

fn lying_directory(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "pods-lying-directory");
    let mut plan = fleet(seed, &mut rng);
    plan.measure_from = None;
    plan.settings.directory = Directory::Name;
    plan.faults.push(Scheduled { at: 0, until: 15 * SECOND, fault: Fault::LyingDirectory });
    plan.promise = Promise::Bounded {
        broken: "discovery omits live replicas (condition D): (k-1) L for k groups that do not know each other",
        limits: (plan.slots - 1) as f64,
    };
    pods(plan)
}

/// Returns a plan that rotates the gossip key. The pods' key list goes through `[old]`, `[old, new]`, `[new, old]` and
/// `[new]`; the first key encrypts, and any of them decrypts.
fn keys(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "pods-keys");
    let mut plan = fleet(seed, &mut rng);
    plan.measure_from = None;
    plan.keys = vec![(0, &[7])];
    for (number, keys) in (1..).zip([&[7, 8][..], &[8, 7], &[8]]) {
        let begins = (2 + number * 7) * SECOND;
        plan.keys.push((begins, keys));
        // Running pods reload their key files. In half of the seeds, pods are also replaced during the rotation.
        let pause = rng.between(SECOND / 4, SECOND);
        if seed.is_multiple_of(2) {
            plan.faults.push(at(begins, Fault::Rolling { pause, same_slot: true }));
        }
    }
    plan.storm = 28 * SECOND;
    plan.end = plan.storm + 14 * SECOND + QUIET;
    plan.recovers = true;
    plan
}

fn versions(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "pods-versions");
    let mut plan = fleet(seed, &mut rng);
    for fault in [Fault::OtherVersions(0.5), Fault::Garbage(0.5)] {
        plan.faults.push(Scheduled { at: 0, until: plan.end, fault });
    }
    plan
}

/// Upgrades from pods that withhold their additions at first, rolls back, and upgrades again. Some rollouts start
/// before the previous one has finished.
fn upgrade(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "pods-upgrade");
    let slots = rng.pick(&[2, 3, 3, 5]);
    let mut plan = fleet_of(slots, seed, &mut rng);
    plan.measure_from = None;
    let named = rng.chance(0.5);
    plan.settings.directory = if named { Directory::Name } else { Directory::Static };
    plan.network.loss = rng.pick(&[0.0, 0.0, 0.05]);
    let mut begins = rng.between(5, 8) * SECOND;
    let mut rollouts = [0; 3];
    for rollout in &mut rollouts {
        *rollout = begins;
        let pause = rng.between(SECOND / 4, 3 * SECOND);
        plan.faults.push(at(begins, Fault::Rolling { pause, same_slot: !named }));
        if rng.chance(0.3) {
            let (slot, down) = (rng.index(plan.slots), Some(rng.between(SECOND / 10, 3 * SECOND)));
            let when = begins + rng.below(4 * SECOND);
            plan.faults.push(at(when, Fault::Crash { slot, down, same_slot: !named }));
        }
        begins += if rng.chance(0.3) { rng.between(2, 4) * SECOND } else { rng.between(9, 11) * SECOND };
    }
    let [upgrade, rollback, second_upgrade] = rollouts;
    plan.withholding = vec![0..upgrade, rollback..second_upgrade];
    plan.storm = 42 * SECOND;
    plan.end = plan.storm + 14 * SECOND + QUIET;
    plan.recovers = true;
    with_slots(with_budgets(pods(plan)))
}

fn chitchat(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "pods-chitchat");
    let mut plan = fleet(seed, &mut rng);
    for slot in 0..plan.slots {
        plan.faults.push(at(rng.between(5 * SECOND, 20 * SECOND), Fault::GossipOverflow { slot }));
    }
    plan
}

fn hundred(seed: u64) -> Plan {
    large_fleet(seed, &mut Rng::stream(seed, "pods-hundred"), 100, Duration::from_millis(250))
}

fn three_hundred(seed: u64) -> Plan {
    large_fleet(seed, &mut Rng::stream(seed, "pods-three-hundred"), 300, Duration::from_millis(500))
}

fn large_fleet(seed: u64, rng: &mut Rng, slots: usize, interval: Duration) -> Plan {
    let mut plan = base_plan(seed, rng, slots, 5);
    plan.interval = interval;
    plan.wait = Duration::from_millis(50);
    set_load(&mut plan, 3.0, 1.5);
    plan.workload.hold = (SECOND / 10, 2 * SECOND);
    plan.end = 18 * SECOND;
    plan.storm = SECOND;
    plan.recovers = true;
    pods(plan)
}

/// Extra time without requests at the end of a run, before the check that the fleet has recovered from its faults.
const QUIET: Micros = 3 * SECOND;
