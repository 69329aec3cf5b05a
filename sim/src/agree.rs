//! Cross-check of the two simulators: given the same plan, the fast event layer and the turmoil layer, which runs whole
//! pods, must admit about the same number of requests.
//!
//! Invariant: both layers get the same arrivals, faults and times.
//!
//! The layers still differ. On the turmoil layer a step is a millisecond, DNS lookups happen every 1 to 5 s instead of
//! every 0.1 to 1 s, and the gossip library chitchat also carries usage counters. Each layer draws its own delays. They
//! therefore admit different requests, but nearly the same number.

use std::fmt;

use crate::fleet::RunOptions;
use crate::oracle::Violation;
use crate::runner::{in_parallel, run_plan};
use crate::scenario::{Layer, Plan, Scenario};

/// Comparison of the two simulators (event layer and turmoil layer) over a range of seeds.
#[derive(Clone, Debug, Default)]
pub(crate) struct Agreement {
    seeds: u64,
    /// Total requests admitted by the event layer and by the turmoil layer.
    on_events: u64,
    on_turmoil: u64,
    /// The largest difference in admitted requests between the two simulators, as a fraction of the event layer's
    /// count, and the seed that produced it. Seeds that admitted few requests are ignored.
    worst: f64,
    worst_seed: u64,
}

impl Agreement {
    /// Returns whether both simulators admitted the same number of requests, within the tolerance of `noise`.
    pub(crate) fn agrees(&self) -> bool {
        (self.ratio() - 1.0).abs() <= self.noise()
    }

    /// Returns the tolerated relative difference between the simulators' totals. `NOISE` covers the slightly later
    /// restarts of whole pods, which delay their first shares. The second term is statistical: two random counts differ
    /// by a few times their square root.
    fn noise(&self) -> f64 {
        NOISE + 3.0 / (self.on_events.max(1) as f64).sqrt()
    }

    fn ratio(&self) -> f64 {
        self.on_turmoil as f64 / self.on_events.max(1) as f64
    }
}

impl fmt::Display for Agreement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { on_events, on_turmoil, worst, worst_seed, .. } = *self;
        let verdict = if self.agrees() { "agree" } else { "DISAGREE" };
        write!(
            f,
            "{} seeds: admitted {on_events} (events) and {on_turmoil} (turmoil), ratio {:.4}: {verdict} within {:.3}; \
             worst seed {worst_seed}: {worst:+.3}",
            self.seeds,
            self.ratio(),
            self.noise()
        )
    }
}

/// Runs each seed's plan on both simulators (layers) and compares how many requests they admit.
pub(crate) fn compare(scenario: &Scenario, start_seed: u64, seeds: u64) -> Result<Agreement, Violation> {
    let work = |number: usize| -> Result<(u64, u64), Violation> {
        let plan = scenario.plan(start_seed + number as u64);
        let on = |layer| {
            let outcome = run_plan(&Plan { layer, ..plan.clone() }, RunOptions::default())?;
            match outcome.violation {
                Some(violation) => Err(violation),
                None => Ok(outcome.figures.admitted),
            }
        };
        Ok((on(Layer::Events)?, on(Layer::Turmoil)?))
    };

    let mut agreement = Agreement { seeds, ..Agreement::default() };
    let mut first_violation = None;
    in_parallel(seeds as usize, work, |number, found| match found {
        Ok((events, pods)) => {
            agreement.on_events += events;
            agreement.on_turmoil += pods;

            let difference = (pods as f64 - events as f64) / events.max(1) as f64;
            if events.max(pods) >= MIN_ADMITTED && difference.abs() >= agreement.worst.abs() {
                agreement.worst = difference;
                agreement.worst_seed = start_seed + number as u64;
            }
        }
        Err(violation) => {
            let seed = start_seed + number as u64;
            let text = format!("seed {seed}: {}", violation.text);
            first_violation.get_or_insert(Violation { text, ..violation });
        }
    });
    first_violation.map_or(Ok(agreement), Err)
}

/// Tolerated relative difference between the two simulators' admitted requests, summed over all seeds.
const NOISE: f64 = 0.08;

/// Seeds that admit fewer requests than this are too noisy to be reported as the worst seed.
const MIN_ADMITTED: u64 = 100;
