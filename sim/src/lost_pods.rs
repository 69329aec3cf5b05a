//! What a plan with lost pods promises. It follows from the plan's faults, never from what the replicas report.

use std::ops::Range;

use quotum::ledger::LostPods;

use crate::Micros;

#[derive(Clone, Debug, Default)]
pub(crate) struct Losses {
    /// The setting of all pods in a plan without a preset.
    pub(crate) lost_pods: LostPods,
    /// How many halves of its limit a caller may get extra.
    pub(crate) extra_halves: u64,
    /// Whether every new pod can reach its peers, and so must be ready after `patience` and the lead time.
    pub(crate) is_connected: bool,
    pub(crate) usable: Vec<Usable>,
    /// No window that starts at this time or later may exceed the limit.
    pub(crate) healed: Option<Micros>,
    pub(crate) sites: Option<Sites>,
}

/// A fleet with one DNS name for each site.
#[derive(Clone, Debug)]
pub(crate) struct Sites {
    /// The site of each address number, including those of pods that start later.
    pub(crate) of_slot: Vec<usize>,
    /// The delay between sites, in one direction.
    pub(crate) delay: Micros,
    /// While it lasts, site 0 and the others see each other's names as `remote_name` says.
    pub(crate) outage: Range<Micros>,
    pub(crate) remote_name: RemoteName,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum RemoteName {
    Current,
    Empty,
    /// The last answer from before the outage.
    Frozen,
}

/// The fractions of their limits that the deployment and each busy caller must get, in windows that start in a period.
#[derive(Clone, Debug)]
pub(crate) struct Usable {
    pub(crate) starts: Range<Micros>,
    pub(crate) deployment: f64,
    pub(crate) callers: f64,
}
