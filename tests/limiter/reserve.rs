//! Bursts that cannot wait, at new pods with `reserve: auto`.

use std::sync::Arc;

use quotum::layer::Metering;
use quotum::layer::parts::{Charge, Meter, Prompts};
use quotum::{Handle, Limiter, Quota};

use crate::fleet::ManualClock;
use crate::fleet::requests::{Request, Rng, counted};

const WINDOW_MS: u64 = 60_000;
const PODS: usize = 3;

/// A token limit and a generator of requests to send against it.
struct Workload {
    limit: u64,
    generate: fn(&mut Rng) -> Request,
}

struct Fleet {
    handle: Handle,
    meters: Vec<Arc<Meter>>,
}

impl Fleet {
    fn new(limit: u64) -> Self {
        let clock = ManualClock::default();
        clock.set(WINDOW_MS);
        let limiter = Limiter::builder().clock(clock).deployment("d", [Quota::tokens(limit).per_minute()]);
        let handle = limiter.build().unwrap().handle("d").unwrap();
        let meters = (0..PODS).map(|_| Arc::new(Meter::of(&handle, Metering::default()))).collect();
        Self { handle, meters }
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
fn burst_of_small_requests_uses_most_of_a_limit_by_waiting_for_refunds() {
    // Each request's upper bound is under 5% of the limit.
    let workload = Workload { limit: 10_000, generate: counted };
    let fleet = Fleet::new(workload.limit);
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
    let fleet = Fleet::new(4_000);
    let request = Request { bytes: 16.0, max_tokens: None, prompt: 10.0, output: 40.0 };
    let served: Vec<_> = (0..30).map_while(|at| fleet.admit(at % PODS, &request)).collect();
    assert_eq!(served.len(), 30);
    served.into_iter().for_each(|charge| settle(charge, &request));
    assert_eq!(fleet.handle.standings()[0].used, 1_500);
}
