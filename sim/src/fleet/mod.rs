//! A simulated fleet in virtual time: replicas, clients, faults, clocks, discovery and network.
//!
//! A plan, the description of one run, uses one of two layers. `events` calls each replica's quota and membership logic
//! (its ledger) directly, and `pods` runs complete production pods. Clients, faults, network and checks are the same on
//! both.
//!
//! `World` holds all state. Each part has its own state in `mod.rs`, and its steps on the world in `steps.rs`.
//!
//! Invariant: every random choice comes from a stream derived from the seed.

mod buckets;
mod budgets;
mod caller_load;
mod checks;
mod clients;
mod clock;
mod days;
mod directory;
mod events;
mod faults;
mod in_flight;
mod kubernetes;
mod life;
mod lifecycle;
mod limits;
mod lost_pods_oracle;
mod measure;
mod metered;
mod network;
mod outcome;
mod pods;
mod queue;
mod replica;
mod state;
mod utilization;
mod waker;
mod world;

pub(crate) use self::outcome::{Outcome, RunOptions};
pub(crate) use self::world::run;

/// The fleet's gossip key and cluster name.
const KEY: [u8; 32] = [7; 32];
const CLUSTER: &str = "sim";

/// The deployment that all clients use.
const DEPLOYMENT: &str = "gpt-4o";
