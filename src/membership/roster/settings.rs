//! Operator settings for fleet membership.

use std::time::Duration;

/// Maximum number of replicas in the member list. A dead replica stays in it for the longest window plus an hour.
pub const MAX_MEMBERS: usize = 4_096;

/// How replicas discover each other (docs/internals/algorithm.md section 1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Directory {
    /// No discovery. This replica runs alone.
    #[default]
    Alone,
    /// A static list, which must name every replica, including this one.
    Static,
    /// A DNS name, such as a headless Service. A response is accepted only if it contains this replica's address.
    Name,
}

/// Policy of a new replica when a listed replica never replies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum OnSilence {
    /// Join the fleet without the silent replica after the timeout `patience`. If that replica is alive after all,
    /// usage can exceed the limit by one share (limit / replicas).
    #[default]
    FairShare,
    /// Wait indefinitely, and report that the unreachable replica is blocking the join.
    Closed,
}

/// What happens to the share of a pod that has gone silent, until it is confirmed dead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum LostPods {
    /// The share stays unused. A partition cannot exceed a limit.
    #[default]
    Keep,
    /// A majority of the pods takes over the share after a few seconds, and declares the pod dead after `absent_for`. If the
    /// pod is only cut off, the limit is exceeded by what it spends of its own share.
    Reclaim,
    /// Like `Reclaim`, but the pod is never declared dead for its silence. With several DNS names, a majority of one
    /// site is enough. If sites are only cut off from each other, each of them can use the whole of a rate limit.
    Failover,
}

impl LostPods {
    /// Returns the value of a pod that does not set one. A fleet that waits for its first window must never spend it twice.
    pub(crate) fn default_for(is_whole_limit: bool, first_window: FirstWindow) -> Self {
        if is_whole_limit && first_window != FirstWindow::Wait { Self::Failover } else { Self::Keep }
    }
}

/// Whether replicas take a share of the window that is already in progress when the whole fleet starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum FirstWindow {
    /// Take a share of the window in progress once all replicas listed by discovery have replied. A new fleet serves
    /// immediately, but if all replicas restart within one window, that window's limit may be spent again.
    #[default]
    Admit,
    /// Wait for the next window. A restart then never exceeds the limit, but requests are rejected for up to one
    /// window.
    Wait,
}

/// Settings for fleet membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RosterSettings {
    /// How replicas discover each other.
    pub directory: Directory,
    /// How long a replica must be missing from the headless Service to be declared dead.
    pub absent_for: Duration,
    /// What to do about replicas that discovery lists but that never reply.
    pub on_silence: OnSilence,
    /// How long to wait for a replica's reply before giving up on it, counted from when it was first contacted,
    /// or from when the running members last heard it.
    pub patience: Duration,
    /// Whether a fleet that has just started may spend the window already in progress, or waits for the next.
    pub first_window: FirstWindow,
}

impl Default for RosterSettings {
    fn default() -> Self {
        Self {
            directory: Directory::Alone,
            absent_for: Duration::from_secs(300),
            on_silence: OnSilence::FairShare,
            patience: Duration::from_secs(30),
            first_window: FirstWindow::Admit,
        }
    }
}
