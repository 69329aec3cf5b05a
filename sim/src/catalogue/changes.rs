//! Scenarios in which operators reconfigure limits: windows, window kinds, units and modes change, and deployments are
//! removed and added again. Changes reach some or all replicas, quickly or slowly.
//!
//! Invariant: changes are drawn from their own random stream, and every plan that `vary` edits ends with the same
//! configuration on all replicas.

use std::num::NonZeroU64;
use std::time::Duration;

use quotum::ledger::WindowKind;
use quotum::{Mode, Portion, Quota, Unit};

use super::{SECOND, base_plan, set_load, swarm_faults};
use crate::Micros;
use crate::changes::{Limits, all_quotas};
use crate::fault::{Fault, Scheduled};
use crate::requirements::Requires;
use crate::rng::Rng;
use crate::scenario::{Plan, Scenario};
use crate::workload::Shape;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "changes",
        description: "windows, kinds, units and modes change, and deployments are removed and re-added: at most the \
             larger limit",
        default_seeds: 15,
        twice_every: 6,
        draw: changes,
        requires: Requires {
            sometimes: &[
                ("windows change", 0.95),
                ("one replica is reconfigured", 0.3),
                ("a deployment is removed", 0.3),
                ("a removed deployment's handle is kept", 0.2),
            ],
            ..Requires::NOTHING
        },
    },
    Scenario {
        name: "changes-held",
        description: "the rate and burst of a bucket change; only some replicas have it configured, and the others hold \
             rights for them",
        default_seeds: 5,
        twice_every: 6,
        draw: held,
        requires: Requires { sometimes: &[("rights transferred", 0.9)], ..Requires::NOTHING },
    },
];

/// Returns a plan with random reconfigurations. 30% of the seeds also have random faults. Without those, the fleet must
/// stay within the most generous limit in force.
fn changes(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "changes");
    let mut plan = if rng.chance(0.3) { swarm_faults(seed) } else { fault_free(seed, &mut rng, 60 * SECOND) };
    vary(&mut plan, &mut rng);
    plan
}

/// In 20% of the seeds, replaces the plan's changes of amounts with reconfigurations that also change windows, units
/// and modes.
pub(super) fn maybe_reconfigure(plan: &mut Plan, seed: u64) {
    let mut rng = Rng::stream(seed, "storm of changes");
    if rng.chance(0.2) {
        vary(plan, &mut rng);
    }
}

/// Returns a plan without faults whose load exceeds the limit.
fn fault_free(seed: u64, rng: &mut Rng, end: Micros) -> Plan {
    let slots = rng.pick(&[1, 2, 3, 3, 4, 5]);
    let window_s = rng.pick(&[4, 6, 10]);
    let mut plan = base_plan(seed, rng, slots, window_s);
    plan.end = end;
    plan.storm = end - (9 + 3 * window_s) * SECOND;
    plan.workload.shape = rng.pick(&[Shape::Uniform, Shape::Zipf, Shape::One, Shape::Bursts]);
    plan.workload.hold = (SECOND / 10, 3 * SECOND);
    let reservations = rng.pick(&[3.0, 10.0, 30.0]);
    let load = rng.pick(&[1.5, 5.0]);
    set_load(&mut plan, reservations, load);
    plan.workload.rate = plan.workload.rate.min(200.0);
    plan
}

/// Returns a plan with a token bucket that only some replicas have configured; the others hold shares of it and
/// transfer them. Its rate and burst change while no replica joins or leaves.
fn held(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "changes-held");
    let mut plan = fault_free(seed, &mut rng, 100 * SECOND);
    plan.slots = plan.slots.max(2);
    let (amount, window) = (plan.quotas[0].amount(), plan.quotas[0].window().duration());
    let mut sets = vec![Vec::new(), vec![Quota::tokens(amount).per(window).bucket(amount)]];
    for _ in 0..3 {
        let rate = amount * rng.pick(&[50, 101, 150, 200]) / 100;
        let burst = amount * rng.pick(&[75, 100, 100, 150]) / 100;
        sets.push(vec![Quota::tokens(rate).per(window).bucket(burst)]);
    }
    install_sets(&mut plan, sets.into_iter().map(|quotas| Limits { quotas, mode: Mode::Strict }).collect());
    let configured = rng.between(1, plan.slots as u64 - 1) as usize;
    let mut at = 2 * SECOND;
    for to in 1..plan.sets.len() {
        for slot in 0..configured {
            at += rng.between(1_000, SECOND);
            plan.faults.push(Scheduled { at, until: at + 1, fault: Fault::Change { to, only: Some(slot), pause: 0 } });
        }
        // Let all replicas join long before the first change.
        at += if to == 1 { 35 * SECOND } else { rng.between(5 * SECOND, 15 * SECOND) };
    }
    plan
}

/// Makes `sets` the configurations that the plan can switch between. Replicas start with the first.
fn install_sets(plan: &mut Plan, sets: Vec<Limits>) {
    plan.mode = Mode::Strict;
    plan.quotas = all_quotas(&sets);
    let lead = plan.quotas.iter().map(|quota| quota.lead()).min().unwrap_or_default();
    plan.edge = plan.edge.min(lead);
    plan.sets = sets;
}

/// Adds alternative configurations of the limits to a plan and schedules switches between them.
fn vary(plan: &mut Plan, rng: &mut Rng) {
    let first = Limits { quotas: std::mem::take(&mut plan.quotas), mode: Mode::Strict };
    let mut sets = vec![first.clone()];
    for _ in 0..rng.between(1, 3) {
        let mode = if rng.chance(0.1) { Mode::Elastic { beta: Portion::percent(10) } } else { Mode::Strict };
        sets.push(Limits { quotas: vary_quotas(&first.quotas, rng), mode });
    }
    let removed = sets.len();
    sets.push(Limits { quotas: Vec::new(), mode: Mode::Strict });
    install_sets(plan, sets);
    plan.faults.retain(|scheduled| !matches!(scheduled.fault, Fault::Limits { .. }));
    let mut at = rng.between(SECOND, plan.storm / 2);
    for _ in 0..rng.between(2, 8) {
        let to = match rng.below(10) {
            0..4 => 0,
            4..6 => removed,
            _ => rng.index(removed),
        };
        let only = rng.chance(0.3).then(|| rng.index(plan.slots));
        let pause = rng.pick(&[1_000, 100_000, 2 * SECOND]);
        plan.faults.push(Scheduled { at, until: at + 1, fault: Fault::Change { to, only, pause } });
        // The next change often follows quickly, as when an operator corrects a mistake.
        at += if rng.chance(0.6) { rng.between(50_000, 2 * SECOND) } else { rng.between(SECOND, plan.storm / 3) };
        at = at.min(plan.storm * 9 / 10);
    }
    let to = rng.index(removed);
    let at = plan.storm * 19 / 20;
    plan.faults.push(Scheduled { at, until: at + 1, fault: Fault::Change { to, only: None, pause: 1_000 } });
    plan.faults.sort_by_key(|scheduled| (scheduled.at, scheduled.until));
}

/// Returns a variation of `quotas` in which the first has a different window length, kind, amount or unit.
fn vary_quotas(quotas: &[Quota], rng: &mut Rng) -> Vec<Quota> {
    let (quota, rest) = (quotas[0], &quotas[1..]);
    let (amount, window) = (quota.amount(), quota.window().duration());
    let plain = |amount: u64, window: Duration| Quota::new(quota.unit(), amount.max(1), window).expect("in range");
    let of_kind = |quota: Quota, kind: WindowKind| quota.of_kind(kind).unwrap_or(quota);
    let burst = |part: u64| NonZeroU64::new(amount * part / 100).unwrap_or(NonZeroU64::MIN);
    let changed = match rng.below(10) {
        0..4 => {
            let length = rng.pick(&[(1, 4), (1, 2), (2, 3), (3, 2), (2, 1)]);
            plain(amount * rng.pick(&[50, 100, 100, 200]) / 100, whole_millis(window * length.0 / length.1))
        }
        4 => of_kind(plain(amount, window), WindowKind::SLIDING),
        5..7 => {
            of_kind(plain(amount * rng.pick(&[50, 101, 200]) / 100, window), WindowKind::Bucket { burst: burst(100) })
        }
        7 => of_kind(plain(amount, window), WindowKind::Bucket { burst: burst(rng.pick(&[50, 200])) }),
        8 => plain(amount * rng.pick(&[30, 300]) / 100, window),
        _ if quota.unit() == Unit::Tokens => {
            let half = |unit| Quota::new(unit, (amount / 2).max(1), window).expect("in range");
            return match rng.chance(0.5) {
                true => vec![half(Unit::InputTokens), half(Unit::OutputTokens)],
                false => vec![Quota::requests(rng.between(2, 40)).per(window)],
            };
        }
        _ => return vec![Quota::tokens(5_000 * amount).per(window)],
    };
    if rng.chance(0.2) { vec![changed] } else { [&[changed], rest].concat() }
}

/// Rounds a window length down to whole milliseconds.
const fn whole_millis(window: Duration) -> Duration {
    Duration::from_millis(window.as_millis() as u64)
}
