//! The part of a plan that describes whole days of one deployment's limit. A day is a window of that limit.

use std::ops::Range;

use crate::Micros;

#[derive(Clone, Debug)]
pub(crate) struct Days {
    /// The times at which a client takes all that it can get, whatever the state of the fleet.
    pub(crate) bursts: Vec<Micros>,
    /// The times after which a client does so as soon as the rest of the day must be usable.
    pub(crate) probes: Vec<Micros>,
    /// Processes that start in this period neither send nor read the messages about the history, as with `keep`.
    pub(crate) without_history: Range<Micros>,
}
