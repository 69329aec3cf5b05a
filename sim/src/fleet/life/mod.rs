//! The operator and the clients of the scenario `life`, with its oracle, and those of the scenarios of the presets.
//!
//! Invariant: recovery times follow from the actions and the guarantees, never from what the pods report.

mod actions;
mod clients;
mod judging;
mod limits;
mod oracle;
mod outage_clients;
mod outages;
mod planted;
mod record;
mod sickness;
mod teams;

use std::collections::{BTreeMap, BTreeSet};

use self::limits::{Call, Limit};
pub(super) use self::limits::{LifeLoad, add_deployments};
pub(super) use self::outages::report_provider_limit;
use self::record::Record;
use crate::Micros;
use crate::life::Sickness;
use crate::provider_bucket::Bucket;
use crate::rng::Rng;

#[derive(Debug)]
pub(super) enum Step {
    /// The plan's next action is due.
    Act,
    Forget,
    /// The pods exchange what real pods send through chitchat.
    Gossip,
    /// A stopping pod no longer lingers.
    Leave(usize),
    /// The pods of the cut with this index have noticed it.
    NoticeCut(usize),
    Arrive,
    Send(Call),
    /// The response to a pod's request ends.
    End(usize, u64),
}

/// The loss of a node or a site, and the times by which the fleet must have recovered.
#[derive(Clone, Copy, Debug)]
struct Loss {
    /// Rejections before this time are judged as those beside a sick pod, without a recovery time.
    excuses_from: Micros,
    /// No request waits for the lost pods any longer.
    noticed: Micros,
    /// Their shares of rate limits are usable in windows that start from now on.
    taken_over: Micros,
    confirmed: Micros,
}

#[derive(Debug)]
pub(super) struct LifeRun {
    rng: Rng,
    losses: Vec<Loss>,
    sick: Option<SickPod>,
    /// The pods that have been told to stop.
    stopped: BTreeSet<usize>,
    /// What light traffic has used, by limit, caller and the number of the window.
    used: BTreeMap<(Limit, u8, u64), u64>,
    provider_buckets: BTreeMap<Limit, Bucket>,
    has_traffic: bool,
    /// How many clients are still taking all that is left.
    exhausting: usize,
    table_size: usize,
    record: Record,
    planted_excess: PlantedExcess,
}

impl LifeRun {
    pub(super) fn new(seed: u64) -> Self {
        let rng = Rng::stream(seed, "life's clients");
        Self {
            rng,
            losses: Vec::new(),
            sick: None,
            stopped: BTreeSet::new(),
            used: BTreeMap::new(),
            provider_buckets: BTreeMap::new(),
            has_traffic: true,
            exhausting: 0,
            table_size: 0,
            record: Record::default(),
            planted_excess: PlantedExcess::default(),
        }
    }
}

/// The latest sickness of a run.
#[derive(Clone, Copy, Debug)]
struct SickPod {
    replica: usize,
    sickness: Sickness,
    since: Micros,
    until: Micros,
}

/// Tokens that a planted bug lets through although the limiter has rejected them.
#[derive(Debug, Default)]
struct PlantedExcess {
    granted: u64,
    spent: u64,
    /// The only address number that may spend them, while it is cut off.
    slot: Option<usize>,
}
