//! Parameter studies: how one varied parameter affects each counting strategy.
//!
//! Invariant: the plans of one seed differ only in the strategy and the varied parameter, so their clients send the
//! same requests.

use quotum::{Margin, Mode, Portion};

use super::efficiency::measured;
use super::{SECOND, base_plan, set_load};
use crate::Micros;
use crate::fault::{Fault, Scheduled};
use crate::rng::Rng;
use crate::scenario::{Network, Plan};

/// A strategy for counting usage across the fleet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Strategy {
    /// Each replica counts alone, like proxies without a shared store. It is simulated by cutting all links in mode
    /// `sum`, so that each replica admits the whole limit.
    Isolated,
    Sum,
    Elastic,
    Strict,
}

impl Strategy {
    pub(crate) const ALL: [Self; 4] = [Self::Isolated, Self::Sum, Self::Elastic, Self::Strict];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Isolated => "isolated",
            Self::Sum => "sum, margin 5%",
            Self::Elastic => "elastic, beta 5%",
            Self::Strict => "strict",
        }
    }

    const fn mode(self) -> Mode {
        match self {
            Self::Isolated => Mode::Sum { margin: Margin::Fixed(Portion::percent(0)) },
            Self::Sum => Mode::Sum { margin: Margin::Fixed(Portion::percent(5)) },
            Self::Elastic => Mode::Elastic { beta: Portion::percent(5) },
            Self::Strict => Mode::Strict,
        }
    }
}

/// An experiment that varies one parameter, such as the network delay, and measures overshoot and efficiency.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Study {
    pub(crate) name: &'static str,
    pub(crate) axis: &'static str,
    pub(crate) values: &'static [f64],
    /// Applies a value of the parameter to a plan.
    vary: fn(&mut Plan, f64, &mut Rng),
}

impl Study {
    /// Returns the plan for one counting strategy, parameter value and seed.
    pub(crate) fn draw(&self, way: Strategy, value: f64, seed: u64) -> Plan {
        let mut rng = Rng::stream(seed, self.name);
        let mut plan = base_plan(seed, &mut rng, SLOTS, WINDOW_S);
        set_load(&mut plan, 20.0, 3.0);
        let mut plan = measured(plan);
        plan.end = 130 * SECOND;
        plan.storm = plan.end;
        plan.mode = way.mode();
        (self.vary)(&mut plan, value, &mut rng);
        if way == Strategy::Isolated {
            let cut = |slot| Scheduled { at: 0, until: plan.end, fault: Fault::Flap { slot, period: 0 } };
            plan.faults = (0..SLOTS).map(cut).collect();
        }
        plan
    }
}

/// The studies in the HTML report.
pub(crate) const STUDIES: &[Study] = &[
    Study {
        name: "staleness",
        axis: "one-way delay in ms (gossip adds up to 100 ms)",
        values: &[1.0, 50.0, 100.0, 200.0, 400.0, 700.0, 1_000.0],
        vary: |plan, milliseconds, _| {
            let delay = (milliseconds * 1e3) as Micros;
            plan.network = Network { delay: (delay, delay), tail: 0.0, loss: 0.0 };
        },
    },
    Study {
        name: "partition",
        axis: "time for which all replicas are isolated, in windows of 20 s",
        values: &[0.0, 0.25, 0.5, 1.0, 1.5, 2.0],
        vary: |plan, windows, rng| {
            let at = 40 * SECOND + rng.below(20 * SECOND);
            let until = at + (windows * (WINDOW_S * SECOND) as f64) as Micros;
            let cut = |slot| Scheduled { at, until: until.max(at + 1), fault: Fault::Flap { slot, period: 0 } };
            if windows > 0.0 {
                plan.faults = (0..SLOTS).map(cut).collect();
            }
        },
    },
];

/// Number of replicas in a study. If isolated, they together admit this many times the limit.
pub(crate) const SLOTS: usize = 5;
const WINDOW_S: u64 = 20;
