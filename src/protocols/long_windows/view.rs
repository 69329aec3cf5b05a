//! The roster's input to the protocol.

use std::time::Duration;

use super::key::PodId;
use crate::membership::view::PeerView;

/// The fleet, as the roster describes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct View {
    /// The peers that are not known to be dead, sorted by id.
    pub(crate) peers: Vec<PeerView>,
    /// This pod has heard from every pod that discovery lists.
    pub(crate) is_complete: bool,
    /// It has heard from a majority, and has stopped waiting for the others. That suffices only if no pod has had a share.
    pub(crate) has_given_up: bool,
    /// The peers that discovery did not list yet when the members last agreed. Every pod with a share waits for them.
    pub(crate) newcomers: Vec<PodId>,
    /// Discovery lists a new address from which no pod has replied. A dead member's successor may run there.
    pub(crate) has_unknown_pods: bool,
    /// This pod has announced its departure or was declared dead, so it may no longer spend its share.
    pub(crate) is_retired: bool,
    pub(crate) is_declared_dead: bool,
    /// This pod is retired, and its reachable peers know of every pod that it knows of.
    pub(crate) is_roster_acked: bool,
    pub(crate) resume: Resume,
    /// This pod may not spend its share at the moment, for example because its clock is wrong.
    pub(crate) is_suspended: bool,
    /// The longest round-trip time to a reachable peer.
    pub(crate) round_trip: Duration,
}

/// Whether this pod may take the share that its log records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Resume {
    /// This pod may still find more peers, or another process runs under its node name.
    #[default]
    Never,
    /// The previous process may have been confirmed dead, so a peer must show that nobody took over.
    WithWitness,
    /// Only this process can confirm that the previous one is dead, or it is part of a majority that takes over.
    WithoutWitness,
}
