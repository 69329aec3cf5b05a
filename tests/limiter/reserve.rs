//! What goes over a limit where `reserve: auto` reserves what requests are known to use, and how
//! much of the limit it makes usable.
//!
//! A thousand windows at five times the load, with the real meter and limiter and a clock of the
//! test. Three pods learn each for itself; their rights travel at once. See the figures with
//!
//! ```console
//! cargo test --release --test limiter -- --include-ignored --nocapture reserve::
//! ```

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;

use quotum::layer::parts::{Charge, Meter, Prompts};
use quotum::layer::{Metering, Reserve};
use quotum::{Handle, Limiter, Quota};

use crate::fleet::ManualClock;
use crate::fleet::asked::{Asked, Chance, agent, chat, counted, duration_ms, even, seldom_long};

const WINDOW_MS: u64 = 60_000;
const WINDOWS: u64 = 1_000;
const LOAD: f64 = 5.0;
const PODS: usize = 3;

/// Who asks: what its requests are like.
struct Workload {
    name: &'static str,
    limit: u64,
    asks: fn(&mut Chance) -> Asked,
}

const WORKLOADS: [Workload; 7] = [
    // That of `bindings/python/bench/compare.py`, with a name that is not one of OpenAI's models.
    Workload { name: "even answers", limit: 10_000, asks: even },
    Workload { name: "even answers", limit: 4_000, asks: even },
    Workload {
        name: "short chats without a cap",
        limit: 4_000,
        asks: |chance| Asked { cap: None, ..chat(chance, 30.0) },
    },
    Workload { name: "chats", limit: 10_000, asks: |chance| chat(chance, 400.0) },
    Workload { name: "chats", limit: 60_000, asks: |chance| chat(chance, 400.0) },
    Workload { name: "coding agents", limit: 100_000, asks: agent },
    Workload { name: "one in twelve long", limit: 60_000, asks: seldom_long },
];

struct Fleet {
    clock: ManualClock,
    handle: Handle,
    meters: Vec<Arc<Meter>>,
}

impl Fleet {
    fn new(limit: u64, reserve: Reserve) -> Self {
        let clock = ManualClock::default();
        clock.set(WINDOW_MS);
        let limiter = Limiter::builder().clock(clock.clone()).deployment("d", [Quota::tokens(limit).per_minute()]);
        let handle = limiter.build().unwrap().handle("d").unwrap();
        let metering = Metering { reserve, ..Metering::default() };
        let meters = (0..PODS).map(|_| Arc::new(Meter::of(&handle, metering))).collect();
        Self { clock, handle, meters }
    }

    fn admit(&self, pod: usize, asked: &Asked) -> Option<Charge> {
        let (call, meter) = (asked.call(), &self.meters[pod]);
        let permit = self.handle.probe(meter.claim(&call, &Prompts::new(&call))).ok()?;
        let mut charge = Charge::new(permit.into_owned(), meter.clone(), Arc::new(()), (&call, &Prompts::new(&call)));
        charge.start();
        Some(charge)
    }
}

fn settle(mut charge: Charge, asked: &Asked) {
    charge.told(asked.usage().into());
    charge.settle();
}

/// What became of a thousand windows, in parts of the limit.
#[derive(Debug)]
struct Outcome {
    over: f64,
    worst: f64,
    used: f64,
}

fn run(workload: &Workload, reserve: Reserve, windows: u64) -> Outcome {
    let mut chance = Chance(1);
    let mean = (0..10_000).map(|_| (workload.asks)(&mut chance).usage().total).sum::<u64>() as f64 / 10_000.0;
    let between = mean / (LOAD * workload.limit as f64) * WINDOW_MS as f64;
    let fleet = Fleet::new(workload.limit, reserve);
    let (mut used, mut open, mut ends) = (BTreeMap::<u64, u64>::new(), BTreeMap::new(), BinaryHeap::new());
    let (mut now, end) = (WINDOW_MS as f64, ((windows + 1) * WINDOW_MS) as f64);
    for number in 0_u64.. {
        now -= between * chance.share().max(f64::MIN_POSITIVE).ln();
        while let Some(Reverse((at, ended))) = ends.peek().copied().filter(|Reverse((at, _))| *at <= now as u64) {
            ends.pop();
            fleet.clock.set(at);
            let (charge, asked) = open.remove(&ended).unwrap();
            settle(charge, &asked);
        }
        if now >= end {
            break;
        }
        fleet.clock.set(now as u64);
        let asked = (workload.asks)(&mut chance);
        let Some(charge) = fleet.admit(number as usize % PODS, &asked) else { continue };
        *used.entry(now as u64 / WINDOW_MS).or_default() += asked.usage().total;
        ends.push(Reverse(((now + duration_ms(&asked)) as u64, number)));
        open.insert(number, (charge, asked));
    }
    let used = used.into_values().map(|used| used as f64 / workload.limit as f64);
    let outcome = Outcome { over: 0.0, worst: 0.0, used: 0.0 };
    used.fold(outcome, |sum, used| Outcome {
        over: sum.over + (used - 1.0).max(0.0) / windows as f64,
        worst: sum.worst.max(used - 1.0),
        used: sum.used + used / windows as f64,
    })
}

/// Returns the part of a limit that a burst uses at once.
fn burst(fleet: &Fleet, workload: &Workload) -> f64 {
    let mut chance = Chance(2);
    let asked: Vec<Asked> = (0..2_000).map(|_| (workload.asks)(&mut chance)).collect();
    let admitted: Vec<_> =
        asked.iter().enumerate().filter_map(|(at, asked)| Some((fleet.admit(at % PODS, asked)?, *asked))).collect();
    let used: u64 = admitted.iter().map(|(_, asked)| asked.usage().total).sum();
    admitted.into_iter().for_each(|(charge, asked)| settle(charge, &asked));
    used as f64 / workload.limit as f64
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn less_than_a_hundredth_of_a_limit_goes_over() {
    println!("{:28} {:>8} {:>10} {:>10} {:>7}   bound: used", "", "limit", "over, mean", "worst", "used");
    for workload in &WORKLOADS {
        let Outcome { over, worst, used } = run(workload, Reserve::Auto, WINDOWS);
        let bound = run(workload, Reserve::Bound, WINDOWS / 10);
        println!(
            "{:28} {:>8} {:>9.2}% {:>9.1}% {:>6.1}%   {:>10.1}%",
            workload.name,
            workload.limit,
            over * 100.0,
            worst * 100.0,
            used * 100.0,
            bound.used * 100.0
        );
        assert!(over < 0.01, "{}: {over}", workload.name);
        assert!(bound.worst <= 0.0 || workload.name.contains("without a cap"), "{}: {}", workload.name, bound.worst);
    }
}

#[test]
fn a_burst_uses_most_of_a_limit_before_anything_is_learned() {
    let workload = &WORKLOADS[0];
    let fleet = Fleet::new(workload.limit, Reserve::Auto);
    // The second one comes when the first is over, and finds what that has left.
    let (first, second) = (burst(&fleet, workload), burst(&fleet, workload));
    println!("a burst uses {first:.2} of the limit, a second one {second:.2}");
    assert!(first >= 0.7 && first + second <= 1.0, "{first}, {second}");
}

#[test]
fn a_burst_of_small_requests_uses_most_of_a_limit_if_its_callers_wait_for_the_first_answers() {
    // By its bound each is under a twentieth of the limit.
    let workload = Workload { name: "", limit: 10_000, asks: counted };
    let fleet = Fleet::new(workload.limit, Reserve::Auto);
    // Who waits comes in turn when answers give back what they did not use.
    let used = [(); 4].map(|()| burst(&fleet, &workload));
    println!(
        "a burst of small requests uses {used:.2?} of the limit, those who wait for one, two and three answers after it"
    );
    // 27 fit whose answers may all take their cap, and they take two thirds of it.
    assert!((0.5..0.6).contains(&used[0]), "{used:?}");
    assert!((0.85..=1.0).contains(&used.iter().sum::<f64>()), "{used:?}");
}

#[test]
fn thirty_callers_without_a_cap_are_served_at_once_by_a_small_limit() {
    let fleet = Fleet::new(4_000, Reserve::Auto);
    let asked = Asked { bytes: 16.0, cap: None, prompt: 10.0, output: 40.0 };
    let served: Vec<_> = (0..30).map_while(|at| fleet.admit(at % PODS, &asked)).collect();
    assert_eq!(served.len(), 30);
    served.into_iter().for_each(|charge| settle(charge, &asked));
    assert_eq!(fleet.handle.standings()[0].used, 1_500);
}
