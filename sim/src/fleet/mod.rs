//! A simulated fleet in virtual time: replicas, clients, faults, clocks, discovery and network.
//!
//! A plan, the description of one run, uses one of two layers. `events` calls each replica's quota and membership logic
//! (its ledger) directly, and `pods` runs complete production pods. Clients, faults, network and checks are the same on
//! both.
//!
//! Invariant: every random choice comes from a stream derived from the seed.

mod budgets;
mod caller_load;
mod checks;
mod clients;
mod directory;
mod events;
mod faults;
mod in_flight;
mod kubernetes;
mod lifecycle;
mod limits;
mod measure;
mod metered;
mod network;
mod pods;
mod queue;
mod replica;
mod state;
mod utilization;
mod world;

pub(crate) use self::world::{Outcome, RunOptions, run};

/// The fleet's gossip key and cluster name.
const KEY: [u8; 32] = [7; 32];
const CLUSTER: &str = "sim";
