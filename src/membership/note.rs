//! Log events of the ledger, and counters of ignored messages.
//!
//! A note's text states what happened and what to do about it.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use super::roster::{Blocked, RosterNote};
use crate::message::ReplicaId;
use crate::quota::{Quota, Unit, Window};

/// Counts of gossip messages that were ignored, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ignored {
    /// Messages for a window that has already closed on this replica.
    pub closed_window: u64,
    /// Messages for a window that starts too far in the future by this replica's clock.
    pub future_window: u64,
    /// Messages for a limit or quota that this replica does not have.
    pub unknown_key: u64,
    /// Ignored replies to this replica's join, in which the peer would start counting it as a member only from a window
    /// too far in the future by this replica's clock.
    pub future_answer: u64,
    /// Requests for quota that are duplicates, or whose sender has not confirmed that it receives this replica's
    /// messages. A transfer to such a sender could be lost.
    pub stale_request: u64,
    /// Messages about a new replica that arrived after the ledger had used up its 16-bit replica indices.
    pub too_many_replicas: u64,
    /// Messages for an unknown limit that arrived when this replica already tracked the maximum number of quotas that
    /// only peers have configured.
    pub too_many_keys: u64,
    /// Transfers that would leave this replica owning more than the whole limit, so the sender must be faulty. The
    /// excess was not credited.
    pub impossible_gift: u64,
}

/// Maximum number of unread log events (notes). Beyond it, the oldest are dropped.
const MAX_NOTES: usize = 1_024;

/// The ledger's unread log events and its counters of ignored messages.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    unread: VecDeque<Note>,
    pub(crate) ignored: Ignored,
}

impl Notes {
    pub(crate) fn add(&mut self, note: Note) {
        if self.unread.len() >= MAX_NOTES {
            self.unread.pop_front();
        }
        self.unread.push_back(note);
    }

    /// Removes and returns the oldest unread note.
    pub(crate) fn next(&mut self) -> Option<Note> {
        self.unread.pop_front()
    }
}

/// An event that should be logged for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Note {
    /// A membership event.
    Roster(RosterNote),
    /// A peer enforces a different quota for the same limit. Each replica applies its own version.
    Mismatch {
        /// The name of the limit for which the peer has a different quota.
        limit: Arc<str>,
        /// The peer's id.
        peer: ReplicaId,
        /// The peer's quota.
        theirs: Quota,
    },
    /// The state file cannot be written, so it lacks recent changes.
    #[non_exhaustive]
    StateFailing {
        /// The cause.
        error: String,
    },
    /// The state file has all changes again.
    StateSaved,
    /// Responses used more than they reserved, and no replica had quota left to cover the excess.
    Uncovered {
        /// The limit's name.
        limit: Arc<str>,
        /// The unit of `amount`.
        unit: Unit,
        /// The amount by which usage exceeded the limit.
        amount: u64,
        /// The window in which usage exceeded the limit.
        window: Window,
    },
    /// The state file was damaged or outdated. This replica takes no share of started windows that are missing from the
    /// file, because the previous process may have spent it.
    StateDamaged,
    /// The state file was so damaged that some of the fleet's usage may be missing from it.
    UsageLost,
    /// The fleet has started without any stored usage, so all per-caller windows longer than a minute count from zero.
    /// The fields describe one of them.
    #[non_exhaustive]
    CallersRecounted {
        /// The name of the per-caller limit.
        limit: Arc<str>,
        /// The unit that the per-caller limit counts, such as tokens.
        unit: Unit,
        /// The window in which the callers' usage restarts from zero.
        window: Window,
    },
    /// A long per-caller window or a budget has new boundaries, so its usage counts from zero.
    #[non_exhaustive]
    WindowMoved {
        /// The name of the per-caller limit or budget.
        limit: Arc<str>,
    },
    /// No replica has a share of a window of over a minute, because it began before the fleet did.
    #[non_exhaustive]
    WindowClosed {
        /// The limit, for how long it is closed, and how to open it.
        problem: Blocked,
    },
    /// Part of a deployment's window of over a minute cannot be used, or its changed amount has to wait.
    #[non_exhaustive]
    QuotaUnusable {
        /// How much, why and for how long, and what prevents it.
        problem: Blocked,
    },
    /// This replica has issued quota that was neither known to be used, nor held by a pod that still counts.
    #[non_exhaustive]
    QuotaTakenOver {
        /// How much of which limit, why, and whether the operator needs to act.
        takeover: Blocked,
    },
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Roster(note) => note.fmt(f),
            Self::Mismatch { limit, peer, theirs } => {
                write!(
                    f,
                    "replica {peer} enforces a different quota for {limit}: {theirs}. Each pod applies its own \
                     quota. Configure the same limits on all pods"
                )
            }
            Self::WindowClosed { problem } => write!(f, "{}. To open it now, {}", problem.why, problem.resolve),
            Self::QuotaUnusable { problem } => write!(f, "{}. To fix: {}", problem.why, problem.resolve),
            Self::QuotaTakenOver { takeover } => write!(f, "{}; {}", takeover.why, takeover.resolve),
            Self::StateFailing { error } => write!(
                f,
                "quotum.state cannot be written: {error}. Limits are still enforced, but recent usage is lost if all \
                 pods stop. Check whether the state directory is full. Writing resumes by itself"
            ),
            Self::StateSaved => f.write_str("quotum.state is up to date again"),
            Self::StateDamaged => f.write_str(
                "quotum.state is damaged or outdated. The usage in it still counts, and the pods take over what is left \
                 of the running windows. With lost_pods: keep, this pod's part of them can stay unused instead",
            ),
            Self::UsageLost => f.write_str(
                "quotum.state is damaged, and some of its usage is lost. Unless another pod has that usage, the running \
                 windows of over a minute that the file lacks stay closed. quotum status then says how to open them",
            ),
            Self::CallersRecounted { .. } => f.write_str(
                "no pod has any stored usage, so every budget and per-caller window longer than a minute counts from \
                 zero. This is expected at the first start. To keep usage when all pods restart, put node.state_dir on \
                 a persistent volume",
            ),
            Self::WindowMoved { limit } => write!(
                f,
                "the limit {limit:?} has a window with another time_zone or kind than its usage so far, so that \
                 window counts from zero. Undo the change to get the usage back"
            ),
            Self::Uncovered { limit, unit, amount, window } => write!(
                f,
                "responses used {amount} {unit} more than the quota left for {limit} in the window that starts \
                 at Unix time {:?}. They used more than they had reserved",
                window.start()
            ),
        }
    }
}
