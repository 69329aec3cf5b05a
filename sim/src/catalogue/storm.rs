//! The `swarm` scenarios: a random fault schedule, followed by a fault-free phase in which the fleet must recover.
//!
//! Invariant: each new feature draws from its own random stream, so that existing seeds keep their faults.

use std::time::Duration;

use quotum::ledger::Directory;
use quotum::{Quota, Unit};

use super::{SECOND, base_plan, changes, kinds, set_load};
use crate::Micros;
use crate::fault::Swarm;
use crate::rng::Rng;
use crate::scenario::{Plan, strict_settings};
use crate::workload::{Costs, Shape};

/// Responses that use more than they reserved must sometimes exceed the limit. Otherwise the bound on that excess goes
/// untested.
pub(super) const OVERRUN_EXCEEDS: (&str, f64) = ("an overrun exceeded the limit", 0.02);

/// Cases that the random-fault scenario `swarm` must exercise, each with the minimum fraction of seeds.
pub(super) const SWARM_SOMETIMES: &[(&str, f64)] = &[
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
    ("split across a window boundary", 0.05),
    ("flapping link", 0.05),
    ("slow replica", 0.05),
    ("gossip pause", 0.05),
    ("clock step", 0.05),
    ("permanent crash", 0.05),
    ("restart in the same slot", 0.05),
    ("restart in a new slot", 0.02),
    ("replacement", 0.05),
    ("rolling replacement", 0.05),
    ("scale", 0.02),
    ("all die", 0.05),
    ("stale discovery", 0.02),
    ("a listed replica never starts", 0.02),
    ("joined", 0.8),
    ("death reported by a peer", 0.05),
    ("death confirmed by restart", 0.05),
    ("death confirmed by absence", 0.01),
    ("a newcomer is blocked", 0.3),
    ("debt", 0.1),
    ("uncovered", 0.01),
    OVERRUN_EXCEEDS,
    ("a death at the end", 0.2),
    ("recovered", 0.3),
    ("converged", 0.3),
    ("unconfirmed death", 0.02),
    ("queued", 0.5),
    ("queued and admitted", 0.3),
    ("a limit smaller than the fleet", 0.02),
    ("boundary guard", 0.1),
    ("refused", 0.5),
    ("too large", 0.05),
    ("a caller left while queued", 0.05),
    ("late settlement", 0.05),
    ("rights transferred", 0.3),
    ("replayed request", 0.02),
    ("windows change", 0.1),
    ("one replica is reconfigured", 0.05),
    ("a deployment is removed", 0.05),
    ("a removed deployment's handle is kept", 0.02),
];

pub(super) fn swarm(seed: u64) -> Plan {
    let mut plan = swarm_amounts(seed);
    changes::maybe_reconfigure(&mut plan, seed);
    plan
}

/// Returns the random-fault plan of `swarm`, with requests that may queue for quota for up to 5 s.
pub(super) fn swarm_waits(seed: u64) -> Plan {
    let wait = Duration::from_millis(Rng::stream(seed, "waits").between(500, 5_000));
    Plan { wait, ..swarm(seed) }
}

/// Returns a plan with random faults, window kinds and modes, whose limits change only in amount.
pub(super) fn swarm_amounts(seed: u64) -> Plan {
    let mut plan = swarm_faults(seed);
    // Window kinds and modes use their own random streams, so the seed keeps its faults and workload.
    kinds::vary(&mut plan, seed);
    plan
}

/// Random faults with mode `strict` and fixed windows.
pub(super) fn swarm_faults(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "swarm");
    let rng = &mut rng;
    let slots = rng.pick(&[1, 2, 3, 4, 5, 5, 5, 5, 6, 7, 8]);
    let window_s = rng.pick(&[2, 4, 5, 6, 8, 10]);
    storm(seed, rng, slots, window_s, 60 * SECOND)
}

/// Returns a plan with random faults and then a recovery phase, for a given fleet size and window length.
pub(super) fn storm(seed: u64, rng: &mut Rng, slots: usize, window_s: u64, end: Micros) -> Plan {
    let mut plan = base_plan(seed, rng, slots, window_s);
    plan.end = end;
    let named = rng.chance(0.5);
    let directory = if named { Directory::Name } else { Directory::Static };
    plan.settings = strict_settings(directory, Duration::from_secs(rng.pick(&[6, 10, 60])));
    plan.exclusive = rng.chance(0.8);
    plan.delisted_after = rng.between(100_000, 6 * SECOND);
    plan.directory_lag = if named && rng.chance(0.3) { rng.below(3 * SECOND) } else { 0 };
    plan.ghosts = usize::from(rng.chance(0.06));
    plan.start_spread = rng.pick(&[1_000, 300_000, 5 * SECOND]);
    plan.calm_load = 0.6;
    plan.storm = plan.end - (9 * SECOND + 3 * window_s * SECOND);
    plan.recovers = true;
    plan.finale = rng.chance(0.4);
    plan.sealed = rng.chance(0.1);
    plan.edge = Duration::from_millis(rng.pick(&[0, 50, 50, 250]));
    plan.wait = Duration::from_millis(rng.pick(&[0, 20, 20, 20, 100]));
    plan.drain = rng.between(500_000, 15 * SECOND);
    plan.clock_range_ms = rng.pick(&[0, 20, 500, 1_900]);
    plan.drift_ppm = rng.pick(&[0, 100, 1_000]);
    plan.network.loss = rng.pick(&[0.0, 0.0, 0.0, 0.01]);
    swarm_workload(&mut plan, rng);
    let swarm = Swarm { slots, faults_end: plan.storm, window: plan.window(), phase: plan.phase, new_slots: named };
    plan.faults = swarm.draw(rng);
    plan.withholding.extend(withholding(seed, plan.storm));
    plan
}

/// Returns the period in which the processes start that withhold their additions at first. In half of the seeds some
/// do: all of them, those that start early, or those that start late. The choice is computed from the seed, so it
/// consumes no random numbers.
fn withholding(seed: u64, storm: Micros) -> Option<std::ops::Range<Micros>> {
    match seed % 6 {
        0 => Some(0..Micros::MAX),
        1 => Some(0..storm / 3),
        2 => Some(storm / 3..Micros::MAX),
        _ => None,
    }
}

fn swarm_workload(plan: &mut Plan, rng: &mut Rng) {
    let window = plan.quotas[0].window().duration();
    let workload = &mut plan.workload;
    workload.shape = rng.pick(&[Shape::Uniform, Shape::Zipf, Shape::One, Shape::Bursts]);
    workload.costs = if rng.chance(0.8) { Costs::Llm { scale: 1.0 } } else { Costs::Flat { tokens: 1_000 } };
    workload.hold = (rng.between(1_000, SECOND), rng.pick(&[SECOND, 8 * SECOND, 30 * SECOND]));
    workload.cancelled = rng.pick(&[0.0, 0.05]);
    workload.unsettled = rng.pick(&[0.0, 0.0, 0.05]);
    workload.above = rng.pick(&[0.0, 0.0, 0.1, 0.5]);
    workload.retries = rng.pick(&[0.0, 0.0, 0.7]);
    workload.impatient = rng.pick(&[0.0, 0.1]);
    let load = rng.pick(&[0.5, 0.9, 1.0, 1.5, 3.0, 5.0, 20.0]);
    let reservations = rng.pick(&[0.3, 1.0, 3.0, 10.0, 30.0]);
    set_load(plan, reservations, load);
    plan.workload.rate = plan.workload.rate.min(300.0);
    let amount = plan.quotas[0].amount();
    if rng.chance(0.3) {
        plan.workload.large = 0.05;
        plan.workload.large_tokens = amount;
    }
    if rng.chance(0.3) {
        let requests = rng.pick(&[1, 2, 10, 60]);
        plan.quotas.push(Quota::requests(requests * window.as_secs()).per(window));
    }
    if rng.chance(0.1) {
        // A request limit about as small as the number of replicas, and no token limit.
        plan.quotas = vec![Quota::requests(rng.between(1, plan.slots as u64 * 2)).per(window)];
        plan.workload.rate = rng.between(1, 20) as f64;
        plan.workload.large = 0.0;
    }
    plan.quotas.sort_unstable_by_key(|quota| quota.unit() != Unit::Tokens);
}
