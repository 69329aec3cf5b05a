//! Reading usage from a response, and settling the reservation with it.

mod amounts;
pub(super) mod attempt;
#[cfg(feature = "server")]
mod aws_events;
pub(super) mod background;
pub(super) mod body;
pub(super) mod caller_charge;
pub(super) mod caller_debt;
pub(super) mod caller_rejection;
pub(super) mod caller_reservation;
mod caller_slow_start;
pub(super) mod charge;
pub(super) mod charged_window;
mod choice_usage;
pub(super) mod error_body;
pub(super) mod format;
pub(super) mod framing;
pub(super) mod generated;
mod held_slots;
pub(super) mod late_usage;
pub(super) mod memory_limit;
pub(super) mod observation;
pub(super) mod payer;
pub(super) mod reader;
pub(super) mod settle;
pub(super) mod settlement;
pub(super) mod sse;
#[cfg(feature = "server")]
pub(super) mod stored;
pub(super) mod tap;

#[cfg(test)]
mod tests;
