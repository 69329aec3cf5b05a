//! The states, events and bounds of the model.

/// The number of replicas. A lower index is an older replica, which may still join later.
pub(super) const PODS: usize = 3;

/// The most polls in one schedule.
pub(super) const POLLS: usize = 3;

/// One number for each replica.
pub(super) type Counts = [i8; PODS];

/// Returns the replicas in a bit set.
pub(super) fn each(set: u8) -> impl Iterator<Item = usize> {
    const SETS: [&[usize]; 1 << PODS] = [&[], &[0], &[1], &[0, 1], &[2], &[0, 2], &[1, 2], &[0, 1, 2]];
    SETS[usize::from(set) % SETS.len()].iter().copied()
}

pub(super) const fn has(set: u8, pod: usize) -> bool {
    set >> pod & 1 == 1
}

/// A part of the rule that can be switched off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Guard {
    OnlyOldestPolls,
    KnowsAllAddresses,
    WaitsForLeavers,
    SamePollNumber,
    UnchangedRoster,
    SameMembers,
    SameSteps,
    SameDepartedUsage,
    StakeCountsTransfers,
    DeductsDebts,
    FreezesSteps,
    CoversWindow,
    ReadsHistoryFirst,
    HistoryWithoutQuota,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Start {
    /// The founders joined before the window, and have shares of it.
    Sharing,
    /// They cover the window, but have no shares of its first step.
    Added,
    /// They have not even heard from each other.
    Apart,
}

/// How often each event may still happen. Deliveries and changes of a roster are unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Budget {
    pub(super) polls: u8,
    pub(super) spends: u8,
    pub(super) gives: u8,
    pub(super) crashes: u8,
    pub(super) leaves: u8,
    pub(super) joins: u8,
    pub(super) reloads: u8,
    pub(super) cuts: u8,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Scenario {
    pub(super) founders: u8,
    pub(super) start: Start,
    pub(super) amount: i8,
    /// The amounts that a reload or a new replica can have. With 0, it lacks the quota.
    pub(super) amounts: &'static [i8],
    pub(super) steps: i8,
    pub(super) has_files: bool,
    pub(super) budget: Budget,
    pub(super) without: Option<Guard>,
}

impl Scenario {
    pub(super) fn has(&self, guard: Guard) -> bool {
        self.without != Some(guard)
    }

    pub(super) const fn released(&self, amount: i8, steps: i8) -> i8 {
        amount * steps / self.steps
    }
}

/// Something that happens at the replica in the first field. A second replica is its peer.
#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    Spend(usize),
    /// Debits one unit, or all of a leaving replica's. This also stands for the repayment of a debt.
    Give(usize, usize),
    /// Receives one more unit of the peer's transfers.
    Credit(usize, usize),
    /// Learns of the peer's quota, and of one more unit of its usage.
    Hear(usize, usize),
    Fetch(usize, usize),
    Poll(usize),
    /// Answers the peer's poll with this number.
    Answer(usize, usize, u8),
    /// Receives the peer's reply, which stays in the network.
    Count(usize, usize),
    Release(usize),
    Reload(usize, i8),
    /// Starts with this amount, and perhaps a dead replica's state file.
    Join(usize, i8, Option<usize>),
    Meet(usize, usize),
    DeclareGone(usize, usize),
    Leave(usize),
    /// Crashes, or ends after leaving.
    Stop(usize),
    /// Separates the oldest replica from the others for good.
    Cut,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Reply {
    pub(super) members: u8,
    pub(super) steps: i8,
    pub(super) departed: Counts,
    pub(super) amount: i8,
    pub(super) configured: i8,
    pub(super) stake: i8,
    pub(super) used: i8,
    pub(super) debt: i8,
    /// Only for the price: the replicas that were declared dead, and the usage and transfers that had arrived.
    pub(super) gone: u8,
    pub(super) heard: Counts,
    pub(super) received: Counts,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Pod {
    pub(super) known: u8,
    pub(super) gone: u8,
    pub(super) configured: i8,
    /// The amount in force, or 0 without an account.
    pub(super) amount: i8,
    /// The steps that are due by its clock, those it has processed, and the first of which it takes a share.
    pub(super) due: i8,
    pub(super) steps: i8,
    pub(super) first: i8,
    pub(super) rights: i8,
    pub(super) used: i8,
    pub(super) given: Counts,
    pub(super) received: Counts,
    pub(super) history: Counts,
    pub(super) covers: bool,
    /// Only for the price: what `history` and `covers` are with all guards.
    pub(super) heard: Counts,
    pub(super) is_informed: bool,
    /// The rights in its state file, and the replica that has restored them.
    pub(super) saved: i8,
    pub(super) successor: u8,
    /// The amounts in all its polls, which stay in the network.
    pub(super) polled: [i8; POLLS],
    pub(super) number: u8,
    pub(super) is_polling: bool,
    pub(super) in_transit: [Option<Reply>; PODS],
    pub(super) replies: [Option<Reply>; PODS],
}

impl Pod {
    pub(super) const fn members(&self) -> u8 {
        self.known & !self.gone
    }

    pub(super) const fn oldest(&self) -> usize {
        self.members().trailing_zeros() as usize
    }

    pub(super) const fn owned(&self) -> i8 {
        self.rights - self.used
    }
}
