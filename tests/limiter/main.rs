//! Tests of the limiter and the ledger through the public API. `fleet` runs replicas on a manual clock, without
//! sockets.

mod fleet;

mod azure;
mod blockers;
mod budgets;
mod calendar;
mod callers_restart;
mod classes;
mod clocks;
mod flood;
mod kinds;
mod laws;
mod modes;
mod permits;
mod queueing;
mod reload;
#[cfg(feature = "tower")]
mod reserve;
mod roster;
mod slots;
mod small_limits;
mod state;
mod usage_log;
#[cfg(feature = "tower")]
mod waits;
mod windows;
