//! The part of a plan that describes days in the life of a fleet with every kind of limit.

use std::collections::VecDeque;

use crate::Micros;

#[derive(Clone, Debug)]
pub(crate) struct Life {
    pub(crate) day: Micros,
    /// The mean time between requests.
    pub(crate) pause: Micros,
    /// How long a stopping pod keeps serving after it has announced its departure.
    pub(crate) linger: Micros,
    /// Each begins when the one before it has ended. The run ends with the last.
    pub(crate) actions: VecDeque<Action>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Action {
    /// Starts a pod at the next address number.
    Start,
    /// Stops the pod at an address number gracefully.
    Stop(usize),
    /// Kills a pod, which DNS still lists for a while.
    LoseNode {
        slot: usize,
        listed_for: Micros,
    },
    /// Kills the pods of site 1, which DNS lists for good. After a while, an operator forgets them.
    LoseSite {
        forgotten_after: Micros,
    },
    Wait(Micros),
    AwaitReady,
    /// Waits until all lost pods must have been confirmed dead.
    AwaitRecovery,
    /// Records the size of the pods' state.
    MeasureTables,
    /// Checks that it has not grown since, and that the rosters list only running pods.
    CheckTables,
    /// Ends the traffic, and waits for a new window.
    EndTraffic,
    /// Takes all that is left of every limit.
    Exhaust,
    /// Waits until the lost pods' shares of rate limits must have been taken over.
    AwaitTakeover,
    /// Takes all that is left of the limits with short windows.
    ExhaustRates,
}

/// Returns how soon a silent pod's share is taken over: 15 s, unless the gossip interval lengthens the two waits.
pub(crate) fn takeover_time(interval: Micros) -> Micros {
    9_000_000 + 2 * (9 * interval).max(3_000_000)
}
