//! Logging of *notes*, the membership and quota events that the ledger queues for operators. Each has an event name and
//! a level.
//!
//! Invariant: event names never change, because log alerts rely on them. A test checks that the manual lists them all.

use tracing::{debug, info, warn};

use crate::ledger::{Note, ReplicaId, RosterNote, Timestamp};

/// Logs a membership or quota event as one line, with its name, the replica it concerns, and its message.
pub(crate) fn log_note(note: &Note, now: Timestamp) {
    // These two conditions recur while they last, and the `share_blocked` event already reports them once.
    if let Note::Roster(RosterNote::NotListed | RosterNote::Full) = note {
        debug!("{note}");
        return;
    }

    let event = name(note);
    let replica = related_peer(note).map(|replica| replica.to_string());
    match note {
        Note::Roster(RosterNote::Joined { first }) => {
            let from = first.since(now).as_secs_f64();
            let when = if from < 0.05 { "from now on".to_owned() } else { format!("in {from:.1} s or later") };
            info!(event, replica, "joined the cluster; this pod gets a share of every window that starts {when}");
        }
        Note::Roster(RosterNote::Gone { .. } | RosterNote::ClockRight | RosterNote::Restored { .. })
        | Note::QuotaTakenOver { .. }
        | Note::StateSaved => {
            info!(event, replica, "{note}");
        }
        _ => warn!(event, replica, "{note}"),
    }
}

/// Returns the value of the `event` log field for a membership or quota event. Alerts match on it.
fn name(note: &Note) -> &'static str {
    match note {
        Note::Roster(RosterNote::Joined { .. }) => "joined",
        Note::Roster(RosterNote::GaveUp { .. }) => "gave_up",
        Note::Roster(RosterNote::Gone { .. }) => "peer_gone",
        Note::Roster(RosterNote::DeclaredGone) => "declared_gone",
        Note::Roster(RosterNote::ClockOff { .. }) => "clock_off",
        Note::Roster(RosterNote::ClockRight) => "clock_right",
        Note::Roster(RosterNote::DuplicateNode { .. }) => "duplicate_node",
        Note::Roster(RosterNote::NotListed) => "not_listed",
        Note::Roster(RosterNote::Full) => "roster_full",
        Note::Roster(RosterNote::Reclaimed { .. }) => "share_reclaimed",
        Note::Roster(RosterNote::Restored { .. }) => "share_restored",
        Note::Roster(RosterNote::MutualTakeover { .. }) => "mutual_takeover",
        Note::QuotaTakenOver { .. } => "quota_taken_over",
        Note::Mismatch { .. } => "limit_mismatch",
        Note::WindowClosed { .. } => "window_closed",
        Note::QuotaUnusable { .. } => "quota_unusable",
        Note::StateFailing { .. } => "state_lost",
        Note::StateSaved => "state_saved",
        Note::StateDamaged | Note::UsageLost => "state_damaged",
        Note::CallersRecounted { .. } | Note::WindowMoved { .. } => "callers_recounted",
        Note::Uncovered { .. } => "uncovered",
    }
}

/// Returns the peer that the note concerns, if any.
fn related_peer(note: &Note) -> Option<ReplicaId> {
    match note {
        Note::Roster(RosterNote::Gone { replica, .. } | RosterNote::DuplicateNode { replica, .. }) => Some(*replica),
        Note::Mismatch { peer, .. } => Some(*peer),
        _ => None,
    }
}
