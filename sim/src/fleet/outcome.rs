//! The options and the result of a run.

use std::collections::BTreeSet;

use super::metered::Served;
use crate::Micros;
use crate::canary::Canary;
use crate::oracle::{Figures, Violation};
use crate::trace::Line;

/// Options for a run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RunOptions {
    /// Whether to record a trace line for every event.
    pub(crate) trace: bool,
    pub(crate) canary: Option<Canary>,
    /// Selects other random numbers for the network, as if the run were not deterministic.
    pub(crate) entropy: Option<u64>,
}

/// The result of a run.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) hash: u64,
    pub(crate) violation: Option<Violation>,
    pub(crate) figures: Figures,
    pub(crate) reached: BTreeSet<&'static str>,
    /// The amount that the fleet admitted, as a fraction of what an ideal central counter admits. The next field
    /// compares it with one such counter for each side of a partition.
    pub(crate) efficiency: Option<f64>,
    pub(crate) efficiency_of_components: Option<f64>,
    /// The wait times of requests that were admitted after queueing.
    pub(crate) waits: Vec<Micros>,
    pub(crate) served: Served,
    pub(crate) lines: Vec<Line>,
}
