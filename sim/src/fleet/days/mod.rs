//! The clients and the oracle of the scenario `days`.
//!
//! Invariant: usage and its bounds come from clients' permits and from the faults. Of the replicas, the oracle knows
//! only when they join, give up on a peer or confirm a death, and what a pod that was declared dead holds when it
//! leaves.

mod bursts;
mod oracle;

use std::collections::{BTreeMap, BTreeSet};

use crate::Micros;

#[derive(Debug, Default)]
pub(super) struct DayRun {
    /// By the number of the day since the Unix epoch.
    days: BTreeMap<u64, Day>,
    /// By the number of the replica.
    pods: Vec<Pod>,
    /// The last time at which the network had a fault.
    disturbed: Option<Micros>,
    /// The last time at which a link between running pods was cut.
    cut: Option<Micros>,
    /// The last time at which a pod was joining, leaving, dead without confirmation, or running although declared dead.
    unsettled: Micros,
    crashed: Option<Micros>,
    /// The last time at which a burst ran that had begun during a takeover. Its transfers delay that takeover.
    delayed: Micros,
    /// Whether a new pod has given up on a peer during the current cut.
    gave_up: bool,
    burst: Option<Burst>,
}

#[derive(Debug, Default)]
struct Day {
    reserved: u64,
    refunded: u64,
    /// The largest amount that any pod had configured.
    largest: u64,
    /// With `first_window: admit`, the usage that was known only to pods which have ended.
    forgotten: u64,
    /// The release steps that both sides of a cut may have taken, because a new pod gave up on its peers.
    doubled: BTreeSet<u64>,
}

#[derive(Debug, Default)]
struct Pod {
    joined: Option<Micros>,
    /// It must know all usage of the days that start at this time or later.
    since: Option<Micros>,
    /// Whether a peer declared it dead while it was cut off.
    is_written_off: bool,
    /// The charges that its peers need not know yet.
    unheard: Vec<Charge>,
}

#[derive(Clone, Copy, Debug)]
struct Charge {
    at: Micros,
    day: u64,
    reserved: u64,
    refunded: u64,
}

/// A client that asks the pods in turn, and halves its requests whenever all have rejected one.
#[derive(Clone, Copy, Debug)]
struct Burst {
    /// Whether it began before the day's amount was promised.
    is_early: bool,
    started: Micros,
    /// What must be usable, if anything.
    rest: Option<u64>,
    reserved_before: u64,
    /// The day's reservations before the latest request.
    reserved: u64,
    size: u64,
    smallest: u64,
    rejections: usize,
    turn: usize,
}
