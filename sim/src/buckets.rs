//! The part of a plan that describes the life of a fleet with one token bucket.

use std::collections::VecDeque;

use crate::Micros;

#[derive(Clone, Debug)]
pub(crate) struct Script {
    /// Each action begins when the one before it has ended.
    pub(crate) actions: VecDeque<Action>,
    /// How long a stopping pod keeps running before it leaves.
    pub(crate) linger: Micros,
    /// The longest time from a crash until the pod is replaced and confirmed dead.
    pub(crate) recovery: Micros,
    /// Whether the network duplicates and replays datagrams.
    pub(crate) replays: bool,
}

/// An action of the operator or the client. Pods are named by the numbers of their addresses.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Action {
    Wait(Micros),
    Start(usize),
    Stop(usize),
    Crash(usize),
    /// Waits until the stopped pods have exited, and the others are ready.
    AwaitPods,
    /// Pods that start or reload from now on get this entry of `Plan::sets`.
    Configure(usize),
    Reload(usize),
    /// One request for this percentage of the burst.
    Request(u64),
    /// One request for what the fleet must have, up to half of the burst.
    Probe,
    /// Requests for this percentage of the burst, until one is rejected.
    Drain(u64),
}
