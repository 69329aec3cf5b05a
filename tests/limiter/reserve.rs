//! Overshoot and utilization with `reserve: auto`, which sizes reservations from observed usage.
//!
//! The study runs 1,000 windows at five times the limit, with the real token estimator and limiter on a manual clock.
//! Three pods learn usage independently and share quota without delay. Print the figures with:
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
use crate::fleet::requests::{Request, Rng, agent, chat, counted, duration_ms, even, rarely_long};

const WINDOW_MS: u64 = 60_000;
const WINDOWS: u64 = 1_000;
const LOAD: f64 = 5.0;
const PODS: usize = 3;

/// A token limit and a generator of requests to send against it.
struct Workload {
    name: &'static str,
    limit: u64,
    generate: fn(&mut Rng) -> Request,
}

const WORKLOADS: [Workload; 7] = [
    // The workload of `bindings/python/bench/compare.py`, with a non-OpenAI model name.
    Workload { name: "uniform outputs", limit: 10_000, generate: even },
    Workload { name: "uniform outputs", limit: 4_000, generate: even },
    Workload {
        name: "short chats, no max_tokens",
        limit: 4_000,
        generate: |rng| Request { max_tokens: None, ..chat(rng, 30.0) },
    },
    Workload { name: "chats", limit: 10_000, generate: |rng| chat(rng, 400.0) },
    Workload { name: "chats", limit: 60_000, generate: |rng| chat(rng, 400.0) },
    Workload { name: "coding agents", limit: 100_000, generate: agent },
    Workload { name: "one in twelve long", limit: 60_000, generate: rarely_long },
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

    fn admit(&self, pod: usize, request: &Request) -> Option<Charge> {
        let (call, meter) = (request.call(), &self.meters[pod]);
        let permit = self.handle.probe(meter.claim(&call, &Prompts::new(&call))).ok()?;
        let mut charge = Charge::new(permit.into_owned(), meter.clone(), Arc::new(()), (&call, &Prompts::new(&call)));
        charge.start();
        Some(charge)
    }
}

fn settle(mut charge: Charge, request: &Request) {
    charge.told(request.usage().into());
    charge.settle();
}

/// Mean overshoot, worst overshoot and mean usage per window, as fractions of the limit.
#[derive(Debug)]
struct Outcome {
    over: f64,
    worst: f64,
    used: f64,
}

fn run(workload: &Workload, reserve: Reserve, windows: u64) -> Outcome {
    let mut rng = Rng(1);
    let mean = (0..10_000).map(|_| (workload.generate)(&mut rng).usage().total).sum::<u64>() as f64 / 10_000.0;
    let between = mean / (LOAD * workload.limit as f64) * WINDOW_MS as f64;
    let fleet = Fleet::new(workload.limit, reserve);
    let (mut used, mut open, mut ends) = (BTreeMap::<u64, u64>::new(), BTreeMap::new(), BinaryHeap::new());
    let (mut now, end) = (WINDOW_MS as f64, ((windows + 1) * WINDOW_MS) as f64);
    for number in 0_u64.. {
        now -= between * rng.fraction().max(f64::MIN_POSITIVE).ln();
        while let Some(Reverse((at, ended))) = ends.peek().copied().filter(|Reverse((at, _))| *at <= now as u64) {
            ends.pop();
            fleet.clock.set(at);
            let (charge, request) = open.remove(&ended).unwrap();
            settle(charge, &request);
        }
        if now >= end {
            break;
        }
        fleet.clock.set(now as u64);
        let request = (workload.generate)(&mut rng);
        let Some(charge) = fleet.admit(number as usize % PODS, &request) else { continue };
        *used.entry(now as u64 / WINDOW_MS).or_default() += request.usage().total;
        ends.push(Reverse(((now + duration_ms(&request)) as u64, number)));
        open.insert(number, (charge, request));
    }
    let used = used.into_values().map(|used| used as f64 / workload.limit as f64);
    let outcome = Outcome { over: 0.0, worst: 0.0, used: 0.0 };
    used.fold(outcome, |sum, used| Outcome {
        over: sum.over + (used - 1.0).max(0.0) / windows as f64,
        worst: sum.worst.max(used - 1.0),
        used: sum.used + used / windows as f64,
    })
}

/// Returns the fraction of the limit that a burst uses without waiting.
fn burst(fleet: &Fleet, workload: &Workload) -> f64 {
    let mut rng = Rng(2);
    let request: Vec<Request> = (0..2_000).map(|_| (workload.generate)(&mut rng)).collect();
    let admitted: Vec<_> = request
        .iter()
        .enumerate()
        .filter_map(|(at, request)| Some((fleet.admit(at % PODS, request)?, *request)))
        .collect();
    let used: u64 = admitted.iter().map(|(_, request)| request.usage().total).sum();
    admitted.into_iter().for_each(|(charge, request)| settle(charge, &request));
    used as f64 / workload.limit as f64
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn mean_overshoot_is_below_one_percent() {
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
        assert!(bound.worst <= 0.0 || workload.name.contains("no max_tokens"), "{}: {}", workload.name, bound.worst);
    }
}

#[test]
fn a_burst_uses_most_of_a_limit_before_anything_is_learned() {
    let workload = &WORKLOADS[0];
    let fleet = Fleet::new(workload.limit, Reserve::Auto);
    // The second burst arrives after the first has settled, and gets what is left.
    let (first, second) = (burst(&fleet, workload), burst(&fleet, workload));
    println!("a burst uses {first:.2} of the limit, a second one {second:.2}");
    assert!(first >= 0.7 && first + second <= 1.0, "{first}, {second}");
}

#[test]
fn burst_of_small_requests_uses_most_of_a_limit_by_waiting_for_refunds() {
    // Each request's upper bound is under 5% of the limit.
    let workload = Workload { name: "", limit: 10_000, generate: counted };
    let fleet = Fleet::new(workload.limit, Reserve::Auto);
    // Each further round stands for waiting requests that are admitted after responses refund their unused tokens.
    let used = [(); 4].map(|()| burst(&fleet, &workload));
    println!(
        "a burst of small requests uses {used:.2?} of the limit: immediately, then after one, two and three \
         rounds of responses"
    );
    // 27 requests fit when each reserves its full `max_tokens`, and they use two thirds of their reservations.
    assert!((0.5..0.6).contains(&used[0]), "{used:?}");
    assert!((0.85..=1.0).contains(&used.iter().sum::<f64>()), "{used:?}");
}

#[test]
fn small_limit_admits_thirty_concurrent_requests_without_max_tokens() {
    let fleet = Fleet::new(4_000, Reserve::Auto);
    let request = Request { bytes: 16.0, max_tokens: None, prompt: 10.0, output: 40.0 };
    let served: Vec<_> = (0..30).map_while(|at| fleet.admit(at % PODS, &request)).collect();
    assert_eq!(served.len(), 30);
    served.into_iter().for_each(|charge| settle(charge, &request));
    assert_eq!(fleet.handle.standings()[0].used, 1_500);
}
