//! Scenarios and workloads for limits on requests in flight.
//!
//! Invariant: adding these limits to a plan changes neither its faults nor its other workloads.

use std::time::Duration;

use quotum::ledger::Directory;

use super::{SECOND, base_plan};
use crate::Micros;
use crate::fault::{Fault, Scheduled, Swarm};
use crate::in_flight::{CALLERS, Call, InFlight, PROBE};
use crate::requirements::Requires;
use crate::rng::Rng;
use crate::scenario::{Plan, Scenario, strict_settings};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "slots",
        description: "limits on requests in flight under random faults: never over the limit, and no slot is lost",
        default_seeds: 40,
        twice_every: 50,
        draw: faults,
        requires: Requires {
            sometimes: &[
                ("slots: no long outage", 0.4),
                ("slots: all were in use", 0.8),
                ("slots: all were free at the end", 0.7),
                // About 1.3% of seeds reach this. A sweep of 500 fresh seeds must not miss the minimum by chance.
                ("slots: over the limit in a long outage", 0.002),
            ],
            ..Requires::NOTHING
        },
    },
    Scenario {
        name: "slots-saturated",
        description: "efficiency: the use of slots at twice their capacity, also in a rolling update and with packet loss",
        default_seeds: 3,
        twice_every: 10,
        draw: saturated,
        requires: Requires { efficiency: 0.97, ..Requires::NOTHING },
    },
];

/// The time that a new fleet needs before it can start requests.
const WARM_UP: Micros = 3 * SECOND;

/// Returns a plan with hardly any requests for tokens.
fn fleet(seed: u64, rng: &mut Rng, pods: usize, is_named: bool) -> Plan {
    let mut plan = base_plan(seed, rng, pods, 10);
    plan.settings = strict_settings(if is_named { Directory::Name } else { Directory::Static }, Duration::from_secs(6));
    plan.delisted_after = rng.between(100_000, SECOND);
    plan.clock_range_ms = rng.pick(&[0, 20, 500, 1_900]);
    plan.workload.rate = 0.001;
    plan
}

/// Returns a plan with few pods and the faults of `swarm`.
fn faults(seed: u64) -> Plan {
    let rng = &mut Rng::stream(seed, "slots");
    let (pods, is_named) = (rng.pick(&[1, 2, 2, 3, 3, 3, 4, 5, 7]), rng.chance(0.5));
    let mut plan = fleet(seed, rng, pods, is_named);
    plan.drain = rng.pick(&[SECOND, 10 * SECOND, 10 * SECOND]);
    plan.network.loss = rng.pick(&[0.0, 0.0, 0.0, 0.02]);
    (plan.storm, plan.end) = (23 * SECOND, 37 * SECOND);
    let swarm =
        Swarm { slots: pods, faults_end: plan.storm - WARM_UP, window: plan.window(), phase: 0, new_slots: is_named };
    let (share, delay) = (rng.pick(&[0.3, 0.6, 1.0]), if rng.chance(0.85) { WARM_UP } else { 0 });
    // In half of the seeds no outage is long enough to excuse an excess.
    let longest = rng.pick(&[3 * SECOND, Micros::MAX]);
    plan.faults = swarm.draw(rng);
    plan.faults.retain(|it| (is_named || !matches!(it.fault, Fault::Crash { down: None, .. })) && rng.chance(share));
    for scheduled in &mut plan.faults {
        let length = (scheduled.until - scheduled.at).min(longest);
        (scheduled.at, scheduled.until) = (scheduled.at + delay, scheduled.at + delay + length);
    }
    if rng.chance(0.1) {
        let fault = Fault::Split { ways: 2, salt: rng.next() };
        plan.faults.push(Scheduled { at: rng.between(WARM_UP, 10 * SECOND), until: plan.storm, fault });
    }
    if plan.faults.is_empty() && rng.chance(0.5) {
        // Pod 0 is cut off, and its links heal one at a time.
        let at = rng.between(WARM_UP, 15 * SECOND);
        for peer in 1..pods {
            let until = at + rng.between(2 * SECOND, 3_900_000);
            let cuts = [(0, peer), (peer, 0)].map(|(from, to)| Fault::OneWay { from, to });
            plan.faults.extend(cuts.map(|fault| Scheduled { at, until, fault }));
        }
    }
    with_slots(plan)
}

/// Returns a plan in which requests are always waiting, so that a central semaphore would have all slots in use.
fn saturated(seed: u64) -> Plan {
    const FLEETS: [(usize, u32); 6] = [(3, 4), (3, 1), (3, 8), (10, 1), (10, 64), (30, 16)];
    let rng = &mut Rng::stream(seed, "slots-saturated");
    let (pods, limit) = FLEETS[seed as usize % FLEETS.len()];
    let mut plan = fleet(seed, rng, pods, true);
    (plan.storm, plan.end) = (30 * SECOND, 40 * SECOND);
    match rng.below(3) {
        0 if pods <= 10 => {
            let fault = Fault::Rolling { pause: 2 * SECOND, same_slot: false };
            plan.faults.push(Scheduled { at: 8 * SECOND, until: 9 * SECOND, fault });
        }
        1 => plan.faults.push(Scheduled { at: WARM_UP, until: plan.storm, fault: Fault::Loss(0.2) }),
        _ => {}
    }
    let load = Load { limit, factor: 2.0, median: SECOND, hot: rng.pick(&[0.0, 0.9, 1.0]), until: 36 * SECOND };
    let calls = load.draw(rng, WARM_UP, None).into_iter();
    // A backlog from the start keeps the queue from running empty by chance.
    let backlog = (0..4 * limit as usize + 4).map(|pod| Call { at: WARM_UP, pod, hold: SECOND, ..Call::default() });
    let requests = backlog.chain(calls).map(|call| Call { wait: Some(8 * SECOND), patience: None, ..call }).collect();
    let measured = Some(5 * SECOND..32 * SECOND);
    plan.in_flight = Some(InFlight { limit, caller_limit: 1, requests, probe_at: plan.end + 1, measured });
    plan
}

/// Adds limits on requests in flight, and their requests, unless the plan removes the deployment at times.
pub(super) fn with_slots(mut plan: Plan) -> Plan {
    if plan.unknown || !plan.sets.is_empty() {
        return plan;
    }
    let rng = &mut Rng::stream(plan.seed, "requests in flight");
    // A plan that checks recovery may kill one more pod in its last 3 s.
    let probe_at = plan.end - PROBE - if plan.recovers { 3 * SECOND } else { 100_000 };
    let until = (probe_at - SECOND).min(plan.storm + 4 * SECOND);
    let (limit, caller_limit) = (rng.pick(&[1, 2, 4, 4, 9, 16]), rng.pick(&[1, 1, 2, 3]));
    let mut requests = Vec::new();
    for caller in [None].into_iter().chain((0..CALLERS).map(Some)) {
        let load = Load {
            limit: if caller.is_some() { caller_limit } else { limit },
            factor: rng.pick(&[0.3, 1.0, 2.0, 2.0, 4.0]),
            median: rng.pick(&[300_000, SECOND, SECOND, 4 * SECOND]),
            hot: rng.pick(&[0.0, 0.0, 0.9]),
            until,
        };
        requests.extend(load.draw(rng, 0, caller));
    }
    // Every request ends before the final check.
    for call in &mut requests {
        call.patience = Some(call.patience.unwrap_or(Micros::MAX).min(probe_at - SECOND / 2 - call.at));
    }
    plan.in_flight = Some(InFlight { limit, caller_limit, requests, probe_at, measured: None });
    plan
}

/// The requests for one semaphore.
struct Load {
    limit: u32,
    /// The offered load, as a multiple of the capacity.
    factor: f64,
    median: Micros,
    /// The fraction of the requests that all go to the same pod.
    hot: f64,
    until: Micros,
}

impl Load {
    fn draw(&self, rng: &mut Rng, mut at: Micros, caller: Option<usize>) -> Vec<Call> {
        // The mean of these response times is 1.65 times their median.
        let gap = 1.65 * self.median as f64 / (f64::from(self.limit) * self.factor);
        let waits = [None, Some(0), Some(20_000), Some(5 * SECOND), Some(5 * SECOND), Some(30 * SECOND)];
        let usual = rng.pick(&waits[1..]);
        let mut calls = Vec::new();
        while at < self.until {
            calls.push(Call {
                at,
                caller,
                pod: if rng.chance(self.hot) { 0 } else { rng.index(1_000) },
                wait: if rng.chance(0.8) { usual } else { rng.pick(&waits) },
                patience: rng.chance(0.1).then(|| rng.pick(&[1_000, 2 * SECOND])).map(|max| rng.below(max)),
                hold: rng.lognormal(self.median as f64, 1.0) as Micros,
            });
            at += rng.exponential(gap) as Micros + 1;
        }
        calls
    }
}
