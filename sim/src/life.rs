//! The part of a plan that describes days in the life of a fleet with every kind of limit.

use std::collections::VecDeque;

use crate::Micros;

/// These regression seeds found their bugs without a preset or a sick pod.
pub(crate) const EARLIER_SEEDS: &[u64] = &[2, 13, 38, 39, 43, 6_091, 8_177, 9_153, 9_172, 10_194];

#[derive(Clone, Debug)]
pub(crate) struct Life {
    pub(crate) day: Micros,
    /// The mean time between requests.
    pub(crate) pause: Micros,
    /// How long a stopping pod keeps serving after it has announced its departure.
    pub(crate) linger: Micros,
    /// Whether one pod gets sick, and teams send requests meanwhile.
    pub(crate) has_sickness: bool,
    /// Set in the scenarios of the presets, whose results go to the judge.
    pub(crate) outages: Option<Outages>,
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
    /// Waits for a window that no earlier loss or new pod affects.
    AwaitCalm,
    /// Each team sends two requests. Half of the teams send them to the pod at this address number.
    Visit(usize),
    /// Makes a pod sick, while teams and callers with slots send requests to the others.
    Sicken {
        slot: usize,
        sickness: Sickness,
        lasts: Micros,
    },
    CorrectClock,
    /// Restarts the pod at an address number if it fails its liveness probe.
    Probe(usize),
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
    Outage(Outage),
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Outages {
    pub(crate) edit: Option<Edit>,
    /// Whether the provider reports half of the fixed window's limit.
    pub(crate) has_learned_limit: bool,
    /// Whether the day is released in steps.
    pub(crate) is_gradual: bool,
    /// Whether large requests run for up to 20 s, and use more or less than they have reserved.
    pub(crate) has_long_responses: bool,
    /// Whether the first pods run like those of 0.8.0 without a preset, until [`Outage::AddPreset`].
    pub(crate) adds_preset: bool,
    /// Whether clients also take callers' days and budgets, which the pods then store in `usage.log`.
    pub(crate) takes_budgets: bool,
    /// Whether some long responses refund nearly all of their reservations.
    pub(crate) has_large_refunds: bool,
}

/// The one edit of a run. It results in the limits of the scenario `life`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Edit {
    pub(crate) kind: EditKind,
    /// A bit for each limit, which is set if the edit applies to it.
    pub(crate) limits: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EditKind {
    /// The deployment had only a generous limit with a short window, and keeps it.
    Added,
    /// The same, but that limit is removed.
    Replaced,
    /// The amount is doubled.
    Raised,
    NewDeployment,
    /// The amount is halved.
    Lowered,
    /// The amount is raised tenfold, and a second edit takes that back.
    Reverted,
}

/// The actions of the scenarios of the presets. Pods are named by their address numbers.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Outage {
    Start(usize),
    /// Kills a pod, which discovery keeps listing.
    Crash(usize),
    Stall {
        slot: usize,
        lasts: Micros,
    },
    /// Blocks the gossip of a pod, which keeps serving.
    Cut {
        slot: usize,
    },
    /// Blocks the gossip between some pods and the others. It has a bit for each of their address numbers.
    CutGroup {
        slots: u128,
    },
    /// Blocks the gossip between two pods.
    BreakLink {
        slots: [usize; 2],
    },
    /// Ends a stall or a cut, or repairs a link.
    Heal,
    /// Pods that start or reload from now on get the edited limits.
    Edit,
    Reload(usize),
    /// Pods that start from now on have the preset.
    AddPreset,
    /// The machines reboot while no pod runs.
    Reboot,
    /// The disk at an address is full until [`Outage::ClearDisks`].
    FillDisk {
        slot: usize,
        full_disk: FullDisk,
    },
    ClearDisks,
    /// Damages the state file of a pod that does not run.
    DamageFile {
        slot: usize,
        damage: Damage,
    },
    AwaitExits,
    /// Waits until no event explains a rejection.
    AwaitCalm,
    /// Clients take this part of each rate limit and daily limit, or until they are rejected.
    Take {
        percent: u64,
    },
    /// A client at every pod takes all that it can get of each of those limits.
    Overload,
    /// Ends the light traffic, and takes all slots.
    TakeSlots,
    End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FullDisk {
    /// The file cannot grow.
    RejectsAppends,
    /// Nothing can be overwritten either, as on a file system that copies on write.
    RejectsWrites,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Damage {
    /// One bit of the header changes.
    Header,
    /// One bit of another record changes.
    Record,
    /// The file is emptied.
    Everything,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Sickness {
    /// The process does not run. Its timers fire and its datagrams arrive afterwards.
    Pause,
    WrongClock {
        ahead_ms: i64,
    },
    /// The process dies, and DNS keeps listing it.
    Crash,
}

/// Returns how soon a silent pod's share is taken over: 15 s, unless the gossip interval lengthens the two waits.
pub(crate) fn takeover_time(interval: Micros) -> Micros {
    9_000_000 + 2 * (9 * interval).max(3_000_000)
}

/// Returns for how long an event may cause rejections with `whole_limit`: 10 s at the default gossip interval.
pub(crate) fn outage_time(interval: Micros) -> Micros {
    4_000_000 + (9 * interval).max(3_000_000) + 30 * interval
}
