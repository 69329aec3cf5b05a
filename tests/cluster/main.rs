//! Tests of discovery and gossip between replicas in one process.

mod loopback;

mod budgets;
mod clocks;
mod dual_stack;
mod gossip;
#[cfg(feature = "kube")]
mod kube;
mod lifecycle;
#[path = "../support/size.rs"]
mod size;
mod slots;
#[cfg(feature = "tower")]
mod stalls;
#[cfg(feature = "pod")]
mod startup;
mod traffic;
