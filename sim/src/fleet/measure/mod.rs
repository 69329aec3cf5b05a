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
    /// The amounts admitted during the partition, whose baseline is one central counter for each side.
    during_partition: Option<Admitted>,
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

/// The amounts that the fleet and its baseline admitted.
#[derive(Clone, Copy, Debug)]
struct Admitted {
    by_fleet: i64,
    by_central: i64,
}

impl Admitted {
    fn ratio(self) -> Option<f64> {
        (self.by_central > 0).then(|| self.by_fleet as f64 / self.by_central as f64)
    }
}

/// The amount that the fleet admitted, as a fraction of each baseline.
#[derive(Clone, Copy, Debug)]
pub(super) struct Efficiency {
    pub(super) overall: Option<f64>,
    pub(super) of_components: Option<f64>,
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
    pub(super) fn results(mut self, oracle: &Oracle, plan: &Plan, end: Micros) -> Efficiency {
        self.central.settle_until(end);

        let ms = |at: Micros| EPOCH_MS + (plan.phase + at) / 1_000;
        // With a daily limit, only the middle day of the run is complete.
        let (from_ms, to_ms) = match plan.midnights[..] {
            [_, midnight, next, ..] => (midnight, next),
            _ => (ms(self.from), ms(end)),
        };
        if let Some(by_fleet) = oracle.logged(from_ms, to_ms)
            && let Some(by_central) = self.central.logged(from_ms, to_ms)
        {
            return Efficiency { overall: Admitted { by_fleet, by_central }.ratio(), of_components: None };
        }

        let length = plan.quotas[0].window().ms().get();
        let start = |window: u64| (window * length).saturating_sub(EPOCH_MS) * 1_000;
        let counts =
            |window: u64| start(window) >= plan.phase + self.from && start(window) + length * 1_000 <= plan.phase + end;
        let by_fleet = oracle.first_quota().filter(|(window, _)| counts(*window)).map(|(_, sum)| sum).sum();
        let by_central = self.central.admitted.iter().filter(|(window, _)| counts(**window)).map(|(_, sum)| *sum).sum();

        Efficiency {
            overall: Admitted { by_fleet, by_central }.ratio(),
            of_components: self.during_partition.and_then(Admitted::ratio),
        }
    }
}
