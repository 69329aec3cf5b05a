//! The public API of limits on requests in flight. [`crate::protocols::slots`] has the protocol.

mod acquire;
mod error;
mod handles;
mod registry;

pub use self::acquire::{AcquireSlot, Slot};
pub use self::error::{MAX_PARALLEL_REQUESTS, SlotDenied, SlotReason, SlotsError};
pub use self::handles::{CallerSlots, Slots};
pub use self::registry::SlotStatus;
