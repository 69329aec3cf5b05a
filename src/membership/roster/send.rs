//! Outgoing messages that carry the roster (the member list). A small roster is sent whole, and a large one
//! incrementally. The roster's revision is a counter that grows with each change.
//!
//! Invariants:
//!
//! - A message is labelled with a revision only if, after reading it, the receiver knows all changes up to that
//!   revision.
//! - A joining peer that has not yet been told of all departed replicas is told to take no share before the latest
//!   departure, because those replicas had shares of earlier windows.

use std::sync::Arc;
use std::time::Duration;

use super::{Entry, Roster};
use crate::message::{Member, ReplicaId, RosterMessage};
use crate::quota::{StableHash, Timestamp};

/// Maximum number of members in one message, besides the sender and the receiver: about five datagrams. A smaller
/// roster is always sent whole.
const MAX_MEMBERS_PER_MESSAGE: usize = 64;

/// Up to this many changes to the member list are sent to all peers immediately. Larger updates go to the peers in
/// turns, because most peers will learn them from another replica in the meantime.
const MAX_BROADCAST_CHANGES: usize = 8;

/// How long a departed replica stays in the roster hash (digest) that peers compare. It drops out well before it is
/// removed from the roster, which happens at a different moment on each peer and would make the hashes differ.
const DIGEST_RETENTION: Duration = Duration::from_secs(1_800);

impl Roster {
    /// Returns whether `id` has yet to acknowledge this replica or its latest roster changes.
    pub(crate) fn owes_ack(&self, id: ReplicaId) -> bool {
        self.members
            .get(&id)
            .is_some_and(|entry| entry.gone.is_none() && (entry.ack.is_none() || !self.is_read_by(entry)))
    }

    /// Returns whether a peer has all of our roster. An equal digest proves that for the other members' entries, but
    /// changes to this replica's own state must still be acknowledged.
    fn is_read_by(&self, entry: &Entry) -> bool {
        entry.acked_revision >= self.revision
            || (entry.acked_revision >= self.own_revision && entry.digest_revision >= self.revision)
    }

    /// Returns the latest roster revision received from `id`.
    pub(crate) fn received_revision_of(&self, id: ReplicaId) -> Option<u64> {
        self.members.get(&id).map(|entry| entry.received_revision)
    }

    /// Returns whether every reachable peer has received our latest roster changes.
    pub(crate) fn all_acked(&self, reachable: impl Fn(ReplicaId) -> bool) -> bool {
        self.members.iter().all(|(id, entry)| entry.gone.is_some() || !reachable(*id) || self.is_read_by(entry))
    }

    /// Returns the whole roster as one message.
    pub fn message(&mut self) -> Arc<RosterMessage> {
        if let Some(message) = &self.message {
            return Arc::clone(message);
        }

        let members = self.members.iter().map(|(id, entry)| member(*id, entry)).collect();
        let message = self.build_message(self.revision, members);
        self.message = Some(Arc::clone(&message));
        message
    }

    /// Returns the next roster (member list) message for the peer `to`.
    ///
    /// A small roster is sent whole. Of a large one, only the changes that `to` lacks are sent, limited by the message
    /// size and by `budget`, the number of entries that may still be sent in this tick. A large update is sent only if
    /// `turn` is true, because peers take turns to receive those. An unknown peer gets only our own entry.
    pub(crate) fn message_to(&mut self, to: Option<ReplicaId>, turn: bool, budget: &mut usize) -> Arc<RosterMessage> {
        if self.members.len() <= MAX_MEMBERS_PER_MESSAGE {
            return self.message();
        }
        let Some((to, entry)) = to.and_then(|to| self.members.get_key_value(&to)) else {
            // Revision 0 marks an excerpt, which the receiver does not count as any revision of the roster.
            return self.build_message(0, Vec::new());
        };

        let max = self.max_changes_for(*to, entry, turn, *budget);
        let news = self.changes_for(*to, entry).take(max);
        let mut members: Vec<Member> = news.filter_map(|(_, id)| Some(member(id, self.members.get(&id)?))).collect();
        let revision = self.revision_after(*to, entry, max);
        *budget -= members.len();

        // The receiver's own entry acknowledges its join, so it is always included and is exempt from the budget.
        members.push(self.ack_entry(*to, entry, revision));
        members.sort_unstable_by_key(|member| member.id);
        self.build_message(revision, members)
    }

    /// Returns whether [`Roster::message_to`] would contain any membership change that `to` has not acknowledged.
    /// Always true if `to` is unknown or the roster is small enough to be sent whole.
    pub(crate) fn has_changes_for(&self, to: ReplicaId, turn: bool, budget: usize) -> bool {
        if self.members.len() <= MAX_MEMBERS_PER_MESSAGE {
            return true;
        }
        let Some(entry) = self.members.get(&to) else { return true };

        self.revision_after(to, entry, self.max_changes_for(to, entry, turn, budget)) > entry.acked_revision
    }

    /// Returns the revision (change counter) of our roster up to which peer `to` will know all changes, once it
    /// receives the next `max` that it lacks.
    fn revision_after(&self, to: ReplicaId, entry: &Entry, max: usize) -> u64 {
        self.changes_for(to, entry).nth(max).map_or(self.revision, |(next, _)| next - 1)
    }

    /// Returns the changed members that a peer has not received, oldest change first.
    fn changes_for(&self, to: ReplicaId, entry: &Entry) -> impl Iterator<Item = (u64, ReplicaId)> + use<'_> {
        let since = entry.acked_revision.max(entry.digest_revision);
        self.changes.range(since + 1..).map(|(revision, id)| (*revision, *id)).filter(move |(_, id)| *id != to)
    }

    /// Returns the maximum number of changed members to send to a peer now.
    fn max_changes_for(&self, to: ReplicaId, entry: &Entry, turn: bool, budget: usize) -> usize {
        // Send nothing to a peer that has left or died. Replicas take turns to send a peer large updates, so delay one
        // until it is our turn.
        let waits = entry.gone.is_some() || (!turn && self.changes_for(to, entry).nth(MAX_BROADCAST_CHANGES).is_some());
        if waits { 0 } else { MAX_MEMBERS_PER_MESSAGE.min(budget) }
    }

    /// Returns the member list (roster) that the `chitchat` gossip library spreads to all peers. A small list is sent
    /// whole. Of a large one, at most `max` entries are sent: those of peers that have not acknowledged us or our
    /// latest changes, and of replicas that were declared gone without announcing it themselves.
    #[cfg(feature = "cluster")]
    pub(crate) fn message_for_all(&mut self, max: usize) -> Arc<RosterMessage> {
        if self.members.len() <= MAX_MEMBERS_PER_MESSAGE {
            return self.message();
        }

        let waiting = self.members.iter().filter(|(id, entry)| match entry.gone {
            Some(_) => !entry.announced_gone,
            None => self.owes_ack(**id),
        });
        // Revision 0 marks an excerpt, which the receivers do not count as any revision of the roster.
        let members = waiting.take(max).map(|(id, entry)| self.ack_entry(*id, entry, 0)).collect();
        self.build_message(0, members)
    }

    /// Returns a hash of all current and recent members and their `gone` times. Replicas with the same knowledge get
    /// the same hash. `None` for a small roster, which is always sent whole.
    pub(crate) fn digest(&mut self) -> Option<u64> {
        if self.members.len() <= MAX_MEMBERS_PER_MESSAGE {
            return None;
        }

        // A replica that left without a share has a `gone` of zero, so its start time counts if that is later.
        let lately = |(id, gone): &(ReplicaId, Option<Timestamp>)| {
            gone.is_none_or(|gone| gone.max(id.started()) >= self.digest_cutoff)
        };
        let everybody = self.members.iter().map(|(id, entry)| (*id, entry.gone)).chain([(self.me, self.own_gone)]);
        // The cached digest is cleared on every change. XOR makes it independent of the order of the members.
        let digest = self.digest.unwrap_or_else(|| {
            everybody.filter(lately).fold(0, |digest, (id, gone)| {
                let mut hash = StableHash::new();
                hash.write_u64(id.bits() as u64);
                hash.write_u64((id.bits() >> 64) as u64);
                hash.write_u64(gone.map_or(u64::MAX, Timestamp::unix_ms));
                digest ^ hash.finish()
            })
        });
        self.digest = Some(digest);
        Some(digest)
    }

    /// Handles a peer's roster digest. If it matches ours, the peer needs no updates about other members.
    pub(crate) fn handle_digest(&mut self, from: ReplicaId, digest: u64) {
        if self.digest() == Some(digest)
            && let Some(entry) = self.members.get_mut(&from)
        {
            entry.digest_revision = self.revision;
        }
    }

    /// Advances the cutoff time for the hash of the member list (the digest), which omits replicas that were gone
    /// before then. The cutoff moves in whole minutes, so that replicas with slightly different clocks compute the same
    /// hash.
    pub(super) fn advance_digest_cutoff(&mut self, now: Timestamp) {
        let minute = Timestamp::from_unix_ms(now.unix_ms() / 60_000 * 60_000).minus(DIGEST_RETENTION);
        if minute != self.digest_cutoff {
            self.digest_cutoff = minute;
            self.digest = None;
        }
    }

    /// Records a change in this replica's own state, which must be sent to all peers.
    pub(super) fn changed(&mut self) {
        self.revised();
        self.own_revision = self.revision;
    }

    fn revised(&mut self) {
        self.revision += 1;
        self.message = None;
        self.digest = None;
    }

    /// Records a change in a member's entry, which must be sent to all peers.
    pub(super) fn member_changed(&mut self, id: ReplicaId) {
        self.revised();
        if let Some(entry) = self.members.get_mut(&id) {
            self.changes.remove(&entry.changed_in);
            entry.changed_in = self.revision;
            self.changes.insert(self.revision, id);
        }
    }

    /// Returns the entry that describes peer `id` in a roster message to that same peer. It acknowledges the peer's
    /// join by naming the first window in which we count it as a member. `revision` is the last roster revision that
    /// the message covers.
    fn ack_entry(&self, id: ReplicaId, entry: &Entry, revision: u64) -> Member {
        let mut answer = member(id, entry);
        if revision < self.revision && !entry.has_joined() {
            // The joining peer has not been sent the whole roster yet, so it might not know of departed replicas that
            // had shares of earlier windows. Make it take no share before the latest departure.
            answer.counts = answer.counts.max(self.latest_gone);
        }
        answer
    }

    /// Builds a message from `members`, which must be sorted by id, plus this replica's own entry. A `revision` of 0 is
    /// for an excerpt, which the receiver merges without counting any revision as read.
    fn build_message(&self, revision: u64, mut members: Vec<Member>) -> Arc<RosterMessage> {
        // In the sender's own entry, `counts` is its first window, or zero before it has joined. If it took a share
        // under an earlier join, peers must keep counting it from that join's window, `held_from`.
        let me = Member {
            id: self.me,
            slot: self.endpoint.clone(),
            counts: self.first.map_or(Timestamp::ZERO, |first| self.held_from.unwrap_or(first)),
            gone: self.own_gone,
            // A replica that has joined twice does not know who took shares in between, so no newcomer may join through
            // it. Every release that joins through a peer first waits for the revision in this field.
            seen: self.revision + u64::from(self.held_from.is_some()),
        };

        let index = members.partition_point(|member| member.id < self.me);
        members.insert(index, me);
        Arc::new(RosterMessage { from: self.me, revision, floor: self.floor, watermark: self.watermark, members })
    }
}

fn member(id: ReplicaId, entry: &Entry) -> Member {
    Member {
        id,
        slot: entry.endpoint.clone(),
        counts: entry.counted_from,
        gone: entry.gone,
        seen: entry.received_revision,
    }
}
