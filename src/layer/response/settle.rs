//! Interface through which a response parser settles a reservation.

use super::observation::{Ending, Observation};
use crate::layer::dialect::Report;

/// A sink for a response's usage and ending: a charge, or a receipt for a charge in another process.
pub trait Settle {
    /// Returns what the response has shown so far. Changes after the settlement have no effect.
    fn observation(&mut self) -> &mut Observation;

    /// Records what a response or an event says about its price. `report` is the usage in it.
    fn read_details(&mut self, _json: &[u8], _report: Report) {}

    /// Records the id in a response or an event, if the response runs in the background.
    fn read_background_id(&mut self, _json: &[u8]) {}

    /// Records how many choices end in an event. `report` is the usage in it.
    fn choices_finished(&mut self, _count: u64, _report: Report) {}

    /// Records that an event of a stream has generated text.
    fn generating(&mut self) {}

    /// Corrects the prompt's reservation once a running stream has reported it. The final charge is not affected.
    fn settle_prompt(&mut self) {}

    /// Settles the reservation. Only the first call has an effect.
    fn finish(&mut self, ending: Ending);

    /// Returns whether the reservation is settled.
    fn is_settled(&self) -> bool;
}
