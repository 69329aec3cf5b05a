//! Support code for the benchmarks that compare quotum with other rate limiters in the same run.
//!
//! This package uses only quotum's public API, and is the only one that depends on the other limiters.
//!
//! To cancel out machine noise, contenders alternate in batches of 0.2 ms, each timed in its thread's CPU time. A
//! reported ratio is the median of the ratios *within* each round, so a slow moment affects both sides equally.
//!
//! Servers are compared as separate processes instead, in turns of about a second. See `benches/proxy/`.

mod callers;
#[cfg(feature = "rivals")]
mod contender;
mod measure;
mod process;

pub use callers::{Ask, Begun, Callers, Failure, open_loop};
#[cfg(feature = "rivals")]
pub use contender::contenders;
pub use measure::{Contender, Figures, Times, median, race};
pub use process::{CpuTimes, Folder, Process, Signal, free_addrs, quotum};
