//! Efficiency measurement: compares what the fleet admitted with what an ideal central counter admits for the same
//! requests.
//!
//! Invariant: the fleet and the counter are measured over the same windows, by their final charges after settlement.

mod steps;

use std::collections::BTreeMap;

use crate::Micros;
use crate::catalogue::EPOCH_MS;
use crate::central::Central;
use crate::oracle::Oracle;
use crate::scenario::Plan;

/// The ideal central rate limiters that get the same requests as the fleet, as the baseline for its efficiency.
#[derive(Debug)]
pub(super) struct Measure {
    /// Only windows that start after this time are measured.
    from: Micros,
    central: Central,
    partition: Option<Partition>,
    /// The amounts admitted during the partition: by the fleet, and by one central counter for each side.
    during_partition: Option<(i64, i64)>,
    offered: u64,
    wrongful: u64,
}

#[derive(Debug)]
struct Partition {
    central: Central,
    /// The amount charged in each window when the partition began.
    before: BTreeMap<u64, i64>,
    first_window: u64,
}

impl Measure {
    pub(super) fn new(plan: &Plan, from: Micros) -> Self {
        let central = Central::new(&plan.quotas, &plan.midnights, plan.edge.as_millis() as u64);
        Self { from, central, partition: None, during_partition: None, offered: 0, wrongful: 0 }
    }

    /// Returns, for each window, the amounts admitted by the fleet and by the fleet-wide central counter.
    pub(super) fn windows(&self, oracle: &Oracle) -> Vec<(u64, i64, i64)> {
        let central = |window| self.central.admitted.get(&window).copied().unwrap_or(0);
        oracle.first_quota().map(|(window, sum)| (window, sum, central(window))).collect()
    }

    /// Returns the amount that the fleet admitted as a fraction of two baselines: one ideal central counter, and,
    /// during a partition, one such counter for each side.
    pub(super) fn results(mut self, oracle: &Oracle, plan: &Plan, end: Micros) -> (Option<f64>, Option<f64>) {
        self.central.settle_until(end);
        let ms = |at: Micros| EPOCH_MS + (plan.phase + at) / 1_000;
        // With a daily limit, only the middle day of the run is complete.
        let (from_ms, to_ms) = match plan.midnights[..] {
            [_, midnight, next, ..] => (midnight, next),
            _ => (ms(self.from), ms(end)),
        };
        if let (Some(mine), Some(theirs)) = (oracle.logged(from_ms, to_ms), self.central.logged(from_ms, to_ms)) {
            return ((theirs > 0).then(|| mine as f64 / theirs as f64), None);
        }
        let length = plan.quotas[0].window().ms().get();
        let start = |window: u64| (window * length).saturating_sub(EPOCH_MS) * 1_000;
        let counts =
            |window: u64| start(window) >= plan.phase + self.from && start(window) + length * 1_000 <= plan.phase + end;
        let admitted: i64 = oracle.first_quota().filter(|(window, _)| counts(*window)).map(|(_, sum)| sum).sum();
        let central: i64 =
            self.central.admitted.iter().filter(|(window, _)| counts(**window)).map(|(_, sum)| *sum).sum();
        let ratio = |(mine, theirs): (i64, i64)| (theirs > 0).then(|| mine as f64 / theirs as f64);
        (ratio((admitted, central)), self.during_partition.and_then(ratio))
    }
}
