//! Deterministic simulation of whole quotum fleets.
//!
//! A scenario generates a plan from a seed, and a simulator runs it. An independent checker, the oracle, counts what
//! the fleet admitted and compares that with the limits. The seed determines everything, so one command reproduces any
//! failure.
//!
//! Each scenario uses one of two simulators, called layers:
//!
//! - The event layer (`fleet/events`) calls the production limiter, ledger and codec directly, without I/O. It is fast
//!   enough for thousands of seeds.
//! - The turmoil layer (`fleet/pods`) runs whole pods in the network simulator turmoil, with the cluster loop, the
//!   gossip library chitchat, encryption and fragmentation. `fleet/pods/http` adds their proxies, between callers and
//!   upstreams on simulated TCP.
//!
//! Both layers share the faults, clients, network and checks in `fleet`. The modules `scenario`, `fault`, `workload`,
//! `oracle`, `canary` and `report` do not depend on the layer.

mod agree;
mod buckets;
mod budgets;
mod canary;
mod catalogue;
mod central;
mod changes;
mod classes;
mod cli;
mod corpus;
mod days;
#[cfg(target_os = "linux")]
mod entropy;
mod fault;
mod fleet;
mod in_flight;
mod jobs;
mod judge;
mod known_waste;
mod life;
mod lost_pods;
mod oracle;
mod overruns;
mod page;
mod panics;
mod preset;
mod process;
mod promise;
mod provider_bucket;
mod report;
mod requirements;
mod resume;
mod rng;
mod runner;
mod scenario;
#[cfg(test)]
#[path = "../../tests/support/size.rs"]
mod size;
mod tenants;
mod together;
mod trace;
mod traffic;
mod verdict;
mod waste;
mod workload;

pub use self::cli::main;

/// Virtual time in a run: microseconds since its start.
pub(crate) type Micros = u64;

#[cfg(test)]
mod tests;
