//! What a replica tells of its roster, and to whom: all of it, or in parts.
//!
//! Knows what each peer has read. Must not know how messages are carried. The invariant it
//! keeps: a message bears a revision only if its reader then knows everything up to it; and
//! nobody is given an answer that an end it has not been told of could still break.

use std::sync::Arc;
use std::time::Duration;

use super::{Entry, Roster};
use crate::ledger::message::{Member, ReplicaId, RosterMessage};
use crate::quota::{StableHash, Timestamp};

/// The most members that one message tells of, besides its sender and its reader: about five
/// datagrams. A smaller roster is told whole, every time.
const PART: usize = 64;

/// So many are told of to everybody at once; more in turns, as most readers learn them from
/// somebody else meanwhile.
const FEW: usize = 8;

/// How long before an end is forgotten it is left out of digests: replicas do not forget at once.
const FORGOTTEN_SOON: Duration = Duration::from_secs(1_800);

impl Roster {
    /// Returns whether `id` has not read my latest news, or not answered at all.
    pub(crate) fn owes_answer(&self, id: ReplicaId) -> bool {
        self.members
            .get(&id)
            .is_some_and(|entry| entry.gone.is_none() && (entry.ack.is_none() || !self.is_read_by(entry)))
    }

    fn is_read_by(&self, entry: &Entry) -> bool {
        entry.seen_of_mine >= self.revision || (entry.seen_of_mine >= self.own_news && entry.knows >= self.revision)
    }

    /// Returns the last revision that I have read of `id`.
    pub(in crate::ledger) fn read_of(&self, id: ReplicaId) -> Option<u64> {
        self.members.get(&id).map(|entry| entry.seen)
    }

    /// Says whether every peer that could has read my latest news.
    pub(crate) fn everybody_knows(&self, reachable: impl Fn(ReplicaId) -> bool) -> bool {
        self.members.iter().all(|(id, entry)| entry.gone.is_some() || !reachable(*id) || self.is_read_by(entry))
    }

    /// Returns the whole roster in one message, as it stands now.
    pub fn message(&mut self) -> Arc<RosterMessage> {
        if let Some(message) = &self.message {
            return Arc::clone(message);
        }
        let members = self.members.iter().map(|(id, entry)| member(*id, entry)).collect();
        let message = self.saying(self.revision, members);
        self.message = Some(Arc::clone(&message));
        message
    }

    /// Returns what `to` is told next: everything, or of a large roster as much as one message
    /// holds and `room` allows of what is news to it; much only in its `turn`. A peer that is not known
    /// is told who this is.
    pub(in crate::ledger) fn message_to(
        &mut self,
        to: Option<ReplicaId>,
        turn: bool,
        room: &mut usize,
    ) -> Arc<RosterMessage> {
        if self.members.len() <= PART {
            return self.message();
        }
        let Some((to, entry)) = to.and_then(|to| self.members.get_key_value(&to)) else {
            return self.saying(0, Vec::new());
        };
        let most = self.most_for(*to, entry, turn, *room);
        let news = self.news_for(*to, entry).take(most);
        let mut members: Vec<Member> = news.filter_map(|(_, id)| Some(member(id, self.members.get(&id)?))).collect();
        let revision = self.told_up_to(*to, entry, most);
        *room -= members.len();
        members.push(self.answer(*to, entry, revision));
        members.sort_unstable_by_key(|member| member.id);
        self.saying(revision, members)
    }

    /// Says whether [`Roster::message_to`] would tell a member anything that it has not confirmed.
    pub(in crate::ledger) fn has_news_for(&self, to: ReplicaId, turn: bool, room: usize) -> bool {
        let Some(entry) = self.members.get(&to).filter(|_| self.members.len() > PART) else { return true };
        self.told_up_to(to, entry, self.most_for(to, entry, turn, room)) > entry.seen_of_mine
    }

    /// Up to which revision a member knows everything once it was told of the next `most`.
    fn told_up_to(&self, to: ReplicaId, entry: &Entry, most: usize) -> u64 {
        self.news_for(to, entry).nth(most).map_or(self.revision, |(next, _)| next - 1)
    }

    /// What is news to a member, in the order in which it was.
    fn news_for(&self, to: ReplicaId, entry: &Entry) -> impl Iterator<Item = (u64, ReplicaId)> + use<'_> {
        let since = entry.seen_of_mine.max(entry.knows);
        self.news.range(since + 1..).map(|(revision, id)| (*revision, *id)).filter(move |(_, id)| *id != to)
    }

    /// How many members it is told of now.
    fn most_for(&self, to: ReplicaId, entry: &Entry, turn: bool, room: usize) -> usize {
        // A member that is gone has no use for it.
        let waits = entry.gone.is_some() || (!turn && self.news_for(to, entry).nth(FEW).is_some());
        if waits { 0 } else { PART.min(room) }
    }

    /// Returns what the slower way carries of a large roster: answers for those who have not read
    /// this replica's own messages, and no news. Of a small one, all of it.
    #[cfg(feature = "cluster")]
    pub(in crate::ledger) fn message_for_all(&mut self, most: usize) -> Arc<RosterMessage> {
        if self.members.len() <= PART {
            return self.message();
        }
        let waiting = self.members.iter().filter(|(id, entry)| match entry.gone {
            Some(_) => !entry.aware,
            None => self.owes_answer(**id),
        });
        let members = waiting.take(most).map(|(id, entry)| self.answer(*id, entry, 0)).collect();
        self.saying(0, members)
    }

    /// Returns a hash of everybody who counts or did lately, and of when they ended: the same
    /// wherever the same is known. `None` of a small roster, which is told whole.
    pub(in crate::ledger) fn digest(&mut self) -> Option<u64> {
        if self.members.len() <= PART {
            return None;
        }
        let lately =
            |(id, gone): &(ReplicaId, Option<Timestamp>)| gone.is_none_or(|gone| gone.max(id.started()) >= self.lately);
        let everybody = self.members.iter().map(|(id, entry)| (*id, entry.gone)).chain([(self.me, self.gone_me)]);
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

    /// Takes the digest of a peer: who knows the same is told nothing of others.
    pub(in crate::ledger) fn handle_digest(&mut self, from: ReplicaId, digest: u64) {
        if self.digest() == Some(digest)
            && let Some(entry) = self.members.get_mut(&from)
        {
            entry.knows = self.revision;
        }
    }

    /// Leaves out of digests who will be forgotten soon. In steps, as clocks differ a little.
    pub(super) fn digest_from(&mut self, now: Timestamp) {
        let minute = Timestamp::from_unix_ms(now.unix_ms() / 60_000 * 60_000).minus(FORGOTTEN_SOON);
        if minute != self.lately {
            (self.lately, self.digest) = (minute, None);
        }
    }

    /// Notes that everybody must learn something of this replica itself.
    pub(super) fn changed(&mut self) {
        self.revised();
        self.own_news = self.revision;
    }

    fn revised(&mut self) {
        self.revision += 1;
        (self.message, self.digest) = (None, None);
    }

    /// Notes that everybody must learn something of a member.
    pub(super) fn is_news(&mut self, id: ReplicaId) {
        self.revised();
        if let Some(entry) = self.members.get_mut(&id) {
            self.news.remove(&std::mem::replace(&mut entry.news, self.revision));
            self.news.insert(self.revision, id);
        }
    }

    /// What is said to a member of itself, in a message that tells the news up to a revision.
    fn answer(&self, id: ReplicaId, entry: &Entry, revision: u64) -> Member {
        let mut answer = member(id, entry);
        if revision < self.revision && !entry.joined {
            // It joins no earlier than all ends that it will still be told of.
            answer.counts = answer.counts.max(self.latest_gone);
        }
        answer
    }

    /// Returns a message about these members, by id, and this replica.
    fn saying(&self, revision: u64, mut members: Vec<Member>) -> Arc<RosterMessage> {
        let me = Member {
            id: self.me,
            slot: self.slot.clone(),
            counts: self.first.unwrap_or(Timestamp::ZERO),
            gone: self.gone_me,
            seen: self.revision,
        };
        let place = members.partition_point(|member| member.id < self.me);
        members.insert(place, me);
        Arc::new(RosterMessage { from: self.me, revision, floor: self.floor, watermark: self.watermark, members })
    }
}

fn member(id: ReplicaId, entry: &Entry) -> Member {
    Member { id, slot: entry.slot.clone(), counts: entry.counts, gone: entry.gone, seen: entry.seen }
}
