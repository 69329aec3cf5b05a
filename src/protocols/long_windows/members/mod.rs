//! Which pods divide the accounts, and when this pod may start to spend its share.
//!
//! A pod counts a peer as a member as soon as it knows of it. The members *agree* when all are reachable and count the
//! same members. Only then is usage proposed, and only then are the accounts divided anew:
//!
//! 1. Each pod reduces its share to at most an equal part, and fits its pending usage into that. It is then *settled*.
//! 2. When all others are settled, a pod takes its equal part. One that had no share first pulls from all of them.
//!
//! A pod removes a member once it has that member's last rows. It pulls them from a leaving member itself. For a dead
//! one it pulls from all other members, after they have stopped accepting its messages.

mod succession;

use std::collections::{BTreeMap, BTreeSet};

use super::key::{AccountKey, PodId, Writer, fold};
use super::loans::Loans;
use super::message::{Status, Succession};
use super::pull::Pull;
use super::rule::Place;
use super::share::Share;
use super::stream::Cursor;
use super::view::View;
use crate::quota::mix;

/// The writer of rows that belong to no pod.
pub(super) const NO_WRITER: Writer = 0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Staying,
    Leaving,
    Dead,
    /// No longer a member, but it still borrows for its last requests and settles them.
    Draining,
}

/// All that this pod keeps about one peer.
#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub(super) state: State,
    pub(super) is_reachable: bool,
    pub(super) status: Option<Status>,
    pub(super) needs_status: bool,
    pub(super) cursor: Cursor,
    pub(super) pull: Pull,
    pub(super) loans: Loans,
    /// The peer's rows that have unproposed usage.
    pub(super) unproposed: BTreeSet<(AccountKey, Writer)>,
    /// This pod may take the peer's share when it leaves.
    may_hand_over: bool,
    /// The peer may take this pod's share. It was a member when this pod retired, so whoever learns of that counts it.
    is_candidate: bool,
}

impl Peer {
    pub(super) fn is_member(&self) -> bool {
        self.state != State::Draining
    }

    pub(super) fn is_staying(&self) -> bool {
        self.state == State::Staying
    }

    /// Returns whether the peer is reachable and is not leaving.
    pub(super) fn stays(&self) -> bool {
        self.is_staying() && self.is_reachable
    }

    pub(super) fn is_active(&self) -> bool {
        self.status.is_some_and(|status| status.is_active)
    }

    pub(super) fn succession(&self) -> Succession {
        self.status.map(|status| status.succession).unwrap_or_default()
    }

    /// Returns whether the peer has listed the same running members since this pod's view last changed.
    fn agrees(&self, view: u64, digest: u64) -> bool {
        self.status.is_some_and(|status| status.echo >= view && status.digest == digest)
    }
}

/// This pod's peers, and its own state among them.
#[derive(Clone, Debug)]
pub(super) struct Members {
    pub(super) me: PodId,
    pub(super) peers: BTreeMap<PodId, Peer>,
    pub(super) view: View,
    /// A retired pod keeps it for a successor.
    pub(super) share: Option<Share>,
    /// The pods whose shares this one has taken.
    predecessors: BTreeSet<PodId>,
    /// The dead members that have been removed since the members last agreed.
    removed: Vec<PodId>,
    /// The peers that were staying after this pod had retired.
    survivors: BTreeSet<PodId>,
    /// The latest `view_version` at which the members have agreed.
    agreed_version: u64,
    /// This pod's status, without the fields that depend on the receiver.
    own: Status,
    /// The version of `own` at which the running members or this pod's writer last changed.
    view_version: u64,
    /// The writer id that was made for this pod. It uses this one unless it takes over that of a pod that is gone.
    fresh_writer: Writer,
    /// This pod has written a row, or has looked for a writer id to take over.
    is_writer_chosen: bool,
    has_written: bool,
    /// Usage can be proposed.
    pub(super) is_healthy: bool,
}

impl Members {
    pub(super) fn new(me: PodId) -> Self {
        // The id 0 is reserved for `NO_WRITER`.
        let fresh_writer = fold(me).max(1);
        Self {
            me,
            peers: BTreeMap::new(),
            view: View::default(),
            share: None,
            predecessors: BTreeSet::new(),
            removed: Vec::new(),
            survivors: BTreeSet::new(),
            agreed_version: 0,
            own: Status { version: 1, digest: fold(me), writer: fresh_writer, ..Status::default() },
            view_version: 1,
            fresh_writer,
            is_writer_chosen: false,
            has_written: false,
            is_healthy: false,
        }
    }

    pub(super) const fn writer(&self) -> Writer {
        self.own.writer
    }

    pub(super) const fn is_active(&self) -> bool {
        self.own.is_active
    }

    /// Returns whether this pod has reduced its share for the current members, and has yet to report that it is settled.
    pub(super) const fn is_settling(&self) -> bool {
        self.agreed_version == self.view_version && !self.own.is_settled
    }

    /// Returns whether no other pod can have a share.
    pub(super) fn is_alone(&self) -> bool {
        self.others().next().is_none() && !self.is_stalled() && !self.view.is_retired
    }

    pub(super) const fn view_version(&self) -> u64 {
        self.view_version
    }

    /// Returns the other members.
    pub(super) fn others(&self) -> impl Iterator<Item = &Peer> + Clone {
        self.peers.values().filter(|peer| peer.is_member())
    }

    /// Returns whether some shares are out of reach for longer than a moment: a member is unreachable, or no pod has
    /// a share or is about to get one.
    pub(super) fn is_held_back(&self) -> bool {
        // Some pod will get a share once all listed pods are known, provided that one of them stays.
        let has_prospect = self.may_know_all() && (!self.view.is_retired || self.others().any(Peer::stays));
        let has_shares = self.own.is_active || self.others().any(|peer| peer.stays() && peer.is_active());
        self.is_stalled() || !(has_shares || has_prospect)
    }

    /// Returns whether the members cannot agree, because a pod that may have a share is unreachable.
    pub(super) fn is_stalled(&self) -> bool {
        let is_missing = |peer: &Peer| match peer.state {
            // A dead member's successor may run with its share at an address that has never replied.
            State::Dead => self.view.has_unknown_pods,
            _ => peer.is_staying() && !peer.is_reachable,
        };
        self.succession().lacks_members || self.others().any(is_missing)
    }

    /// Returns whether this pod may accept a peer's proposal. Whoever gets a share from this pod must see it too.
    pub(super) fn accepts_proposals_of(&self, id: PodId) -> bool {
        let status = self.peers.get(&id).and_then(|peer| peer.status);
        // A retired pod that still has its share keeps it for a successor, which might not see the proposal.
        let is_offering = self.view.is_retired && self.share.is_some();
        // A peer that no longer counts this pod as a member does not need its acceptance, and is never refused.
        status.is_some_and(|status| !status.counts_you || (status.digest == self.own.digest && !is_offering))
    }

    /// Returns this pod's place among the members for an account.
    pub(super) fn place(&self, key: &AccountKey) -> Place {
        let writer = self.own.writer;
        match &self.share {
            Some(share) if self.own.is_active => share.place(key, writer),
            _ => Place { writer, rank: None, parts: 0 },
        }
    }

    /// Like [`Members::place`], but without a share while this pod may not spend it.
    pub(super) fn spending_place(&self, key: &AccountKey) -> Place {
        let place = self.place(key);
        if self.view.is_suspended { Place { rank: None, ..place } } else { place }
    }

    /// Returns the writer id for a change of this pod's row. An id that the peers have not confirmed is given up.
    pub(super) fn begin_write(&mut self) -> Writer {
        // A pod takes its share only after the peers have confirmed a reused id. Before that, only its own is safe.
        if !self.own.is_active && !self.has_written {
            self.set_writer(self.fresh_writer);
        }
        self.is_writer_chosen = true;
        self.has_written = true;
        self.own.writer
    }

    /// Applies the roster's view. A new peer's cursor starts at `position`, and `next_id` is the id of this pod's next
    /// request.
    pub(super) fn apply(&mut self, view: View, position: u64, next_id: u64) {
        // The members that were missing before this view.
        let missing = self.missing();

        for seen in &view.peers {
            let peer = self.peers.entry(seen.id).or_insert_with(|| Peer {
                state: State::Staying,
                is_reachable: false,
                status: None,
                needs_status: true,
                cursor: Cursor::at(position),
                pull: Pull::new(None),
                loans: Loans::after(next_id),
                unproposed: BTreeSet::new(),
                may_hand_over: !seen.is_leaving,
                is_candidate: !self.view.is_retired,
            });
            peer.is_reachable = seen.is_reachable;
            let state = if seen.is_leaving { State::Leaving } else { State::Staying };
            // A draining peer never becomes a member again. Any other change restarts the pull, because a leaving
            // member is removed when its pull is done, and an earlier pull may lack its last rows.
            if peer.state != state && peer.state != State::Draining {
                peer.state = state;
                peer.pull = Pull::new(None);
            }
        }

        // A member that the view no longer lists is dead, and stays until `remove_gone` has its last rows. A draining
        // peer is dropped at once.
        self.peers.retain(|id, peer| {
            let is_listed = view.peers.binary_search_by_key(id, |seen| seen.id).is_ok();
            if !is_listed && peer.is_member() {
                peer.state = State::Dead;
                peer.is_reachable = false;
                // Loans in reply to earlier requests are no longer credited, because their rows may be lost.
                peer.loans.first_ask = next_id;
            }
            is_listed || peer.is_member()
        });

        self.view = view;
        if self.missing() != missing && !self.missing().is_empty() {
            // A missing member may have crashed. Its last rows may be on only one peer, which could crash too.
            for peer in self.peers.values_mut().filter(|peer| peer.stays() && peer.pull.is_done()) {
                peer.pull = Pull::new(peer.pull.view);
            }
        }
    }

    /// Returns the writer ids of the members that `view` is the first to show as dead. If one of them never sent its
    /// id, it may have had any of `writers` that no other pod claims.
    pub(super) fn writers_of_dead(&self, view: &View, writers: &BTreeSet<Writer>) -> Vec<Writer> {
        let is_listed = |id: &PodId| view.peers.binary_search_by_key(id, |seen| seen.id).is_ok();
        let is_claimed = |writer: &Writer| {
            let claims = self.peers.iter().filter(|(id, _)| is_listed(id)).filter_map(|(_, peer)| peer.status);
            claims.map(|status| status.writer).chain([self.own.writer, NO_WRITER]).any(|other| other == *writer)
        };

        let running = self.peers.iter().filter(|(_, peer)| matches!(peer.state, State::Staying | State::Leaving));
        let possible = running.filter(|(id, _)| !is_listed(id)).flat_map(|(_, peer)| match peer.status {
            Some(status) => vec![status.writer],
            None => writers.iter().copied().collect(),
        });
        possible.filter(|writer| !is_claimed(writer)).collect()
    }

    /// Returns those of `writers` whose pods have left in order, and that `view` is the first not to list.
    pub(super) fn writers_of_departed(&self, view: &View, writers: &BTreeSet<Writer>) -> Vec<Writer> {
        let is_listed = |id: &PodId| view.peers.binary_search_by_key(id, |seen| seen.id).is_ok();
        let departed = self.peers.iter().filter(|(id, peer)| peer.state == State::Draining && !is_listed(id));
        departed.filter_map(|(_, peer)| Some(peer.status?.writer)).filter(|writer| writers.contains(writer)).collect()
    }

    /// Returns the members that were reachable once, and are not now.
    fn missing(&self) -> Vec<PodId> {
        let is_missing = |peer: &Peer| peer.is_member() && !peer.is_reachable && peer.status.is_some();
        self.peers.iter().filter(|(_, peer)| is_missing(peer)).map(|(id, _)| *id).collect()
    }

    /// Stores a peer's status, unless it is out of date. Returns whether the peer's writer id has changed.
    pub(super) fn receive(&mut self, from: PodId, status: Status) -> bool {
        let Some(peer) = self.peers.get_mut(&from) else { return false };
        peer.needs_status |= status.wants_reply;
        // `echo` can grow without a new version, so it orders the statuses of one version.
        if peer.status.is_some_and(|known| (known.version, known.echo) > (status.version, status.echo)) {
            return false;
        }

        let previous = peer.status.replace(status);
        // A pod without a share may change its id while it joins, which needs no new pull.
        let has_switched = previous.is_some_and(|old| old.is_active && old.writer != status.writer);
        if has_switched {
            peer.pull = Pull::new(None); // It no longer sends its changes under the old id.
        }
        has_switched
    }

    /// Removes the members whose last rows this pod has. Returns their rows that have unproposed usage.
    pub(super) fn remove_gone(&mut self) -> Vec<(AccountKey, Writer)> {
        let mut rows = Vec::new();
        for peer in self.peers.values_mut().filter(|peer| peer.state == State::Leaving && peer.pull.is_done()) {
            peer.state = State::Draining;
            rows.extend(std::mem::take(&mut peer.unproposed));
        }

        self.update_digest();
        // A dead member's last rows may be on any other member, so all must have been pulled from. It also stays while
        // an address has never replied, because its successor may run there.
        if !self.view.has_unknown_pods && self.others().all(|peer| peer.state == State::Dead || self.is_pulled(peer)) {
            rows.extend(self.others().filter(|peer| peer.state == State::Dead).flat_map(|peer| &peer.unproposed));
            self.removed.extend(self.peers.iter().filter(|(_, peer)| peer.state == State::Dead).map(|(id, _)| id));
            self.peers.retain(|_, peer| peer.state != State::Dead);
        }
        rows
    }

    /// Returns the dead members that have been removed since the last call.
    pub(super) fn take_removed(&mut self) -> Vec<PodId> {
        std::mem::take(&mut self.removed)
    }

    /// Returns whether another pod has the better claim to this pod's writer id. A pod with a share wins, and
    /// otherwise the lower pod id.
    pub(super) fn has_lost_writer(&self) -> bool {
        self.peers.iter().filter(|(_, peer)| peer.state == State::Staying).any(|(id, peer)| {
            let same = peer.status.filter(|status| status.writer == self.own.writer);
            same.is_some_and(|theirs| (!theirs.is_active, *id) < (!self.own.is_active, self.me))
        })
    }

    /// Gives up this pod's writer id and its share, so that it joins again.
    pub(super) fn drop_writer(&mut self) {
        // The old id may already have rows, so derive another. The id 0 is reserved for `NO_WRITER`.
        self.fresh_writer = mix(self.fresh_writer).max(1);
        self.is_writer_chosen = false;
        self.has_written = false;
        self.share = None;

        self.update(Status { is_active: false, ..self.own });
        self.set_writer(self.fresh_writer);
    }

    /// Updates this pod's status, and reduces its share if the members have just come to agree. Returns whether they
    /// have and the share is now smaller or absent. `claim` is the share in the log, if this pod may still resume it.
    pub(super) fn review(&mut self, claim: Option<&Share>) -> bool {
        if self.view.is_retired {
            self.review_offer();
        }

        // After a restart, a pod with a share may be unknown here. A pod without a share suspects that if its log has
        // one, or if a peer suspects it. The suspicion lasts until all members are known.
        let has_seen_lack = self.peers.values().any(|peer| peer.succession().lacks_members);
        let may_lack = self.succession().lacks_members || (self.share.is_none() && (claim.is_some() || has_seen_lack));
        self.update_succession(Succession { lacks_members: may_lack && !self.knows_all(), ..self.succession() });

        let is_active = self.own.is_active && !self.view.is_retired;
        // Proposals must wait while this pod may lack rows or members, or keeps its share for a successor.
        let is_blocking =
            self.lacks_rows() || self.succession().lacks_members || (self.view.is_retired && self.share.is_some());
        self.update(Status { is_active, is_blocking, ..self.own });

        self.is_healthy = !is_blocking && self.all_agree();
        if !self.is_healthy || self.agreed_version == self.view_version {
            return false;
        }

        // The members agree for the first time in this view. The new division includes the shares of departed pods,
        // so inheriting one from now on would count it twice.
        self.agreed_version = self.view_version;
        self.decline_shares();
        let equal = self.equal_share();
        self.share.as_mut().is_none_or(|share| share.restrict(&equal))
    }

    /// Takes an equal share when this pod may, and starts the pulls that are needed. `fits` says whether its pending
    /// usage fits its share. `claim` is the share in the log, if this pod may still resume it. `writers` are the ids
    /// that have rows and may be reused.
    pub(super) fn advance(&mut self, fits: bool, claim: Option<&Share>, writers: impl Iterator<Item = Writer>) {
        if self.may_take_share() {
            if !self.is_writer_chosen {
                self.is_writer_chosen = true;
                self.set_writer(self.free_writer(&writers.collect()));
            }
            // The peers must first confirm a new writer id.
            self.is_healthy = self.agreed_version == self.view_version || self.others().next().is_none();
            if self.is_healthy {
                self.share = Some(self.equal_share());
                // The equal share replaces any inherited one, so this pod has no predecessor (0) any more.
                self.update_succession(Succession { predecessor: 0, ..self.succession() });
                self.update(Status { is_active: true, ..self.own });
            }
        }

        // The epoch names the division that a share comes from. It is 0 without a share.
        let epoch = self.share.as_ref().or(claim).map_or(0, |share| share.epoch);
        self.update_succession(Succession { epoch, ..self.succession() });
        self.update(Status { is_settled: fits && self.agreed_version == self.view_version, ..self.own });

        // A pull counts only if it started after the peer had confirmed the same members. By then the peer accepts no
        // more rows from a dead one.
        let view = self.view_version;
        let digest = self.own.digest;
        // A pod without a share needs all rows before it may take one.
        let needs_rows = self.lacks_rows() || !self.own.is_active;
        let stale = self.peers.values_mut().filter(|peer| peer.state == State::Staying && peer.pull.view != Some(view));
        for peer in stale.filter(|peer| needs_rows && peer.agrees(view, digest)) {
            peer.pull = Pull::new(Some(view));
        }
    }

    /// Returns the status messages that are due, and marks them as sent. With `resends`, that includes those that have
    /// had no reply.
    pub(super) fn take_statuses(&mut self, resends: bool) -> Vec<(PodId, Status)> {
        let own = self.own;

        let mut due = Vec::new();
        for (id, peer) in self.peers.iter_mut().filter(|(_, peer)| peer.state != State::Dead) {
            // `echo` is the latest version of this pod's status that the peer has seen.
            let wants_reply = peer.status.is_none_or(|status| status.echo < own.version);
            if std::mem::take(&mut peer.needs_status) || (resends && wants_reply && peer.is_reachable) {
                let echo = peer.status.map_or(0, |status| status.version);
                let would_inherit = peer.may_hand_over;
                let has_your_share = self.predecessors.contains(id);
                let succession = Succession { would_inherit, has_your_share, ..own.succession };
                due.push((*id, Status { echo, wants_reply, counts_you: peer.is_member(), succession, ..own }));
            }
        }
        due
    }

    /// Returns whether all other members are staying and reachable, count the same members, and block no proposals.
    fn all_agree(&self) -> bool {
        let counts_same = |peer: &Peer| peer.status.is_some_and(|status| !status.is_blocking);
        let agrees = |peer: &Peer| peer.stays() && peer.agrees(self.view_version, self.own.digest) && counts_same(peer);
        !self.view.is_retired && self.others().all(agrees)
    }

    /// Returns whether this pod has pulled from a peer since the two have had the same running members.
    pub(super) fn is_pulled(&self, peer: &Peer) -> bool {
        peer.state == State::Staying && peer.pull.view == Some(self.view_version) && peer.pull.is_done()
    }

    /// Returns whether some pod's last rows may be only on other members.
    fn lacks_rows(&self) -> bool {
        // After a pod has inherited a share, all members pull from each other, so that they count the predecessor's
        // rows.
        let mut successions = self.others().map(Peer::succession).chain([self.succession()]);
        let has_heirs = successions.any(|succession| succession.predecessor != 0);
        self.others().any(|peer| peer.state == State::Dead || (has_heirs && !self.is_pulled(peer)))
    }

    /// Returns whether this pod counts every pod that has a share. Those count each other, so one that agrees proves it.
    fn knows_all(&self) -> bool {
        let proves = |peer: &Peer| peer.is_active() && !peer.succession().lacks_members;
        self.view.is_complete
            || self.others().any(|peer| proves(peer) && peer.agrees(self.view_version, self.own.digest))
    }

    /// Returns whether discovery lists no pod to wait for. A silent one is waited for as long as a log shows that it may
    /// have a share.
    fn may_know_all(&self) -> bool {
        self.view.is_complete || (self.view.has_given_up && !self.succession().lacks_members)
    }

    /// Returns whether this pod may take an equal part. All others must have shrunk to theirs, and a pod without a
    /// share must first have all their rows.
    fn may_take_share(&self) -> bool {
        let is_settled = |peer: &Peer| peer.status.is_some_and(|status| status.is_settled);
        let is_informed = || {
            self.own.is_active
                || ((self.knows_all() || self.may_know_all()) && self.others().all(|peer| self.is_pulled(peer)))
        };
        self.is_healthy && self.others().all(is_settled) && is_informed()
    }

    fn equal_share(&self) -> Share {
        let members = self.peers.iter().filter(|(_, peer)| peer.is_member()).map(|(id, _)| *id).chain([self.me]);
        Share::equal(self.me, members.collect(), self.own.digest)
    }

    /// Returns the id of a writer that has left, or else the fresh one. Reusing ids keeps the number of rows in an
    /// account near the number of pods, however often they are replaced.
    fn free_writer(&self, writers: &BTreeSet<Writer>) -> Writer {
        let statuses = self.peers.iter().filter_map(|(id, peer)| Some((*id, peer.status?)));
        let taken: BTreeSet<Writer> = statuses.clone().map(|(_, status)| status.writer).chain([NO_WRITER]).collect();

        // Leave the first ids to the other new pods with lower ids, which are choosing at the same time.
        let choosing =
            statuses.filter(|(id, status)| *id < self.me && !status.is_active && !writers.contains(&status.writer));
        writers.difference(&taken).nth(choosing.count()).copied().unwrap_or(self.fresh_writer)
    }

    /// Recomputes the hash of the running members. A change starts a new view, on which the members must agree again.
    fn update_digest(&mut self) {
        let running = self.peers.iter().filter(|(_, peer)| matches!(peer.state, State::Staying | State::Leaving));
        let digest = running.fold(fold(self.me), |sum, (id, _)| sum.wrapping_add(fold(*id)));
        if digest != self.own.digest {
            self.update(Status { digest, is_settled: false, ..self.own });
            self.view_version = self.own.version;
        }
    }

    fn set_writer(&mut self, writer: Writer) {
        if self.update(Status { writer, ..self.own }) {
            self.view_version = self.own.version;
        }
    }

    /// Replaces this pod's status. Returns whether it has changed.
    fn update(&mut self, own: Status) -> bool {
        let has_changed = own != self.own;
        if has_changed {
            self.own = own;
            self.announce();
        }
        has_changed
    }

    /// Gives this pod's status a new version, and makes it due for all reachable peers.
    fn announce(&mut self) {
        self.own.version += 1;
        for peer in self.peers.values_mut() {
            peer.needs_status |= peer.is_reachable;
        }
    }
}
