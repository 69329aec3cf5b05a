//! What a ledger has to say: what it ignored, and what an operator may want to read.
//!
//! A note says what happened and what to do about it.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use super::message::ReplicaId;
use super::roster::RosterNote;
use crate::quota::{Quota, Unit, Window};

/// Rows and requests that changed nothing, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ignored {
    /// For a window that has closed here.
    pub closed_window: u64,
    /// For a window that starts later than this clock allows.
    pub future_window: u64,
    /// For a limit or quota this replica does not have.
    pub unknown_key: u64,
    /// Answers of peers that name a window later than this clock allows.
    pub future_answer: u64,
    /// Requests for rights that were answered before, or whose sender does not echo us.
    pub stale_request: u64,
    /// More distinct replicas than a ledger can name.
    pub too_many_replicas: u64,
    /// For a limit this replica does not have, when it holds as many for peers as it may.
    pub too_many_keys: u64,
    /// Gifts that would make this replica's rights more than the whole limit: the sender
    /// does not speak the truth. What is beyond was not credited.
    pub impossible_gift: u64,
}

/// How many notes are kept for a reader. If nobody reads them, the oldest are dropped.
const MAX_NOTES: usize = 1_024;

/// All that a ledger has to say.
#[derive(Debug, Default)]
pub(super) struct Notes {
    unread: VecDeque<Note>,
    pub(super) ignored: Ignored,
}

impl Notes {
    /// Adds a note.
    pub(super) fn add(&mut self, note: Note) {
        if self.unread.len() >= MAX_NOTES {
            self.unread.pop_front();
        }
        self.unread.push_back(note);
    }

    /// Returns the oldest note that was not read yet.
    pub(super) fn next(&mut self) -> Option<Note> {
        self.unread.pop_front()
    }
}

/// What happened that an operator may want to read in a log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Note {
    /// About the roster.
    Roster(RosterNote),
    /// A peer enforces another quota for the same limit; each spends only its own version.
    Mismatch {
        /// Which limit.
        limit: Arc<str>,
        /// Who.
        peer: ReplicaId,
        /// What it enforces.
        theirs: Quota,
    },
    /// What a later process in this one's place would go on with cannot be written down any more.
    StateLost,
    /// Responses used more than they reserved, and nobody had rights left to cover it.
    Uncovered {
        /// Which limit.
        limit: Arc<str>,
        /// Of what.
        unit: Unit,
        /// How much.
        amount: u64,
        /// In which window.
        window: Window,
    },
    /// The state file was damaged. Windows whose remainder it does not show are not allocated again.
    StateDamaged,
    /// No running replica had a share of a long window of callers, so it counts from zero.
    #[non_exhaustive]
    CallersRecounted {
        /// The name of the per-caller limit.
        limit: Arc<str>,
        /// Its unit.
        unit: Unit,
        /// The window.
        window: Window,
    },
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Roster(note) => note.fmt(f),
            Self::Mismatch { limit, peer, theirs } => {
                write!(
                    f,
                    "replica {peer} enforces {theirs} for {limit}: each spends only its own version; make them equal"
                )
            }
            Self::StateLost => f.write_str(
                "the state file could not be written, so a restart of this pod loses the rest of the running windows. \
                Check whether its directory is full",
            ),
            Self::StateDamaged => f.write_str(
                "the state file is damaged or of an unknown version, so this pod takes no new share of the windows \
                that have begun. Wait for the next windows, or delete quotum.state and restart to count them from zero",
            ),
            Self::CallersRecounted { limit, unit, window } => write!(
                f,
                "no running pod has a share of the current {} s window of {unit} for each {limit:?}, so it counts \
                from zero. Callers that used it before a restart can use their limit again in this window",
                window.length().as_secs()
            ),
            Self::Uncovered { limit, unit, amount, window } => write!(
                f,
                "{amount} {unit} of {limit} were used beyond all rights left in the window at {:?}",
                window.start()
            ),
        }
    }
}
