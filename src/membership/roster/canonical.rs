//! Canonical form of a roster, which reduces the state space for model checking.
//!
//! Invariant: for any input, a roster and its canonical form take the same shares and send the same messages, apart
//! from revision numbers. This holds as long as `absent_for` does not expire, no departed replica is removed, and no
//! ledger drives the roster, which would watch for silent members.

use std::collections::{BTreeMap, BTreeSet};

use super::settings::Directory;
use super::watch::Watch;
use super::{Entry, Placeholder, Roster};
use crate::quota::Timestamp;

impl Roster {
    /// Returns a copy with all state reset that cannot affect future decisions: revisions, acknowledged revisions,
    /// contact times, events, counters and, after joining, the state of the join protocol.
    ///
    /// A model checker can then treat rosters that differ only in that state as one.
    #[must_use]
    pub fn canonical(&self) -> Self {
        // The state of the join protocol still matters while a reply is missing or a sponsor's lease is running.
        let joined = self.has_joined()
            && self.given_up_ids.is_empty()
            && self.placeholders.is_empty()
            && self.has_looked()
            && !self.members.values().any(|entry| entry.grants_lease);

        // `announced_gone` is kept only for a sponsor, where it decides whether this replica must join again.
        let entry = |entry: &Entry| Entry {
            // A peer's acknowledgement of our join no longer matters once we have joined and all awaited replies have
            // arrived.
            ack: if joined { None } else { entry.ack },
            alive_after_lookup: joined || entry.alive_after_lookup,
            floor: if joined { Timestamp::ZERO } else { entry.floor },
            ack_too_far_ahead: false,
            duplicate_node_reported: false,
            first: None,
            announced_gone: entry.announced_gone
                && (entry.grants_lease || (entry.sponsor.is_some() && !self.has_looked())),
            received_revision: 0,
            acked_revision: 0,
            digest_revision: 0,
            changed_in: 0,
            last_seen: self.started,
            absent_since: None,
            awaited_since: self.started,
            // `echo` (when the peer was last known to be alive) matters only if this replica joins through that peer
            // before discovery lists this replica. It may then take shares only while the peer keeps replying.
            // Otherwise reset `echo`, so that equivalent states compare equal.
            echo: if entry.grants_lease || !self.has_looked() { entry.echo } else { Timestamp::ZERO },
            sponsor: if joined { None } else { entry.sponsor },
            reported_gone: entry.reported_gone && !joined && entry.ack.is_none(),
            watch: Watch::default(),
            ..entry.clone()
        };

        Self {
            members: self.members.iter().map(|(id, known)| (*id, entry(known))).collect(),
            placeholders: self
                .placeholders
                .iter()
                .map(|(address, silent)| {
                    (*address, Placeholder { awaited_since: self.started, gone: silent.gone, ..Placeholder::default() })
                })
                .collect(),
            first_lookup: if joined { Some(self.started) } else { self.first_lookup },
            listed: if self.settings.directory == Directory::Static { self.listed.clone() } else { BTreeSet::new() },
            stale: self.stale.keys().map(|address| (*address, self.started)).collect(),
            confirmed: self.started,
            future_answers: 0,
            probe_revision: None,
            revision: 1,
            own_revision: 1,
            digest: None,
            digest_cutoff: Timestamp::ZERO,
            changes: BTreeMap::new(),
            latest_gone: Timestamp::ZERO,
            message: None,
            notes: Vec::new(),
            ..self.clone()
        }
    }
}
